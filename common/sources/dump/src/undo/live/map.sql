-- Finds the tables and columns on the target.

-- Finds a table and its columns on the target. They are identified by OIDs and column numbers, because a name may
-- have passed to another one. Only those that the incident dropped, or whose OID is unknown and therefore 0, have just a name.
CREATE FUNCTION pg_temp.undo_map(this int, d jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    label text := d->>'name';
    by_oid regclass := (SELECT oid FROM pg_class WHERE oid = (d->>'oid')::oid AND relkind = 'r');
    target regclass := coalesce(by_oid, to_regclass(label));
    is_replaced bool := by_oid IS NULL AND (d->>'oid')::oid <> 0;
    problem text;
    lock_timeout text := current_setting('lock_timeout');
    o undo_options := (SELECT u FROM undo_options u);
BEGIN
    -- The trigger of add.sql marks a column that is being filled. Under another name, it would be added a second time.
    PERFORM pg_temp.undo_refuse(label, format('an interrupted undo was filling the column %I; if that was renamed since, rename it back, '
        'and otherwise first finish that undo', attname))
    FROM pg_trigger JOIN pg_attribute ON attrelid = tgrelid AND tgname = 'holdfast_undo_' || attnum
    WHERE tgrelid = target AND NOT d->'columns' @> jsonb_build_array(jsonb_build_object('name', attname))
        AND jsonb_array_length(d->'columns') > (SELECT count(*) FROM jsonb_array_elements(d->'columns') c
            WHERE d->'last_columns' @> jsonb_build_array(jsonb_build_object('name', c->'name')));
    -- A preview cannot compare a table that the undo first recreates or completes, so it counts all changes.
    IF o.is_preview AND o.recreates_objects AND (target IS NULL OR EXISTS (
        SELECT c->>'name' FROM jsonb_array_elements(d->'columns') c EXCEPT SELECT c->>'name' FROM jsonb_array_elements(d->'last_columns') c
        EXCEPT SELECT attname FROM pg_attribute WHERE attrelid = target))
    THEN
        INSERT INTO undo_columns (tab, place, name, is_key) SELECT this, place, c->>'name', d->'key' ? (c->>'name') OR d->'key' = '[]'
        FROM jsonb_array_elements(d->'columns') WITH ORDINALITY e (c, place);
        INSERT INTO undo_work SELECT id, tab, CASE WHEN new IS NULL THEN 'restore' WHEN old IS NULL THEN 'remove' ELSE 'revert' END
        FROM undo_changes WHERE tab = this;
        RETURN;
    ELSIF target IS NULL THEN
        PERFORM pg_temp.undo_refuse(label, 'the table no longer exists on the target');
    ELSIF target <> to_regclass(label) OR EXISTS (SELECT FROM undo_tables WHERE rel = target) THEN
        PERFORM pg_temp.undo_refuse(label, format('the table was renamed to %s, and it is unclear which table is meant', target));
    ELSIF (SELECT relkind FROM pg_class WHERE oid = target) <> 'r' THEN
        PERFORM pg_temp.undo_refuse(label, 'it is no longer an ordinary table on the target');
    END IF;
    -- A long wait can cause no deadlock while no other lock is held.
    PERFORM set_config('lock_timeout', o.table_wait_ms::text, true)
    WHERE (o.choices->'lock_tables')::bool AND NOT o.recreates_objects AND NOT EXISTS (SELECT FROM undo_tables WHERE rel IS NOT NULL);
    EXECUTE format('LOCK TABLE ONLY %s IN %s MODE', target,
        CASE WHEN o.is_preview THEN 'ACCESS SHARE' WHEN (o.choices->'lock_tables')::bool THEN 'EXCLUSIVE' ELSE 'ROW EXCLUSIVE' END);
    PERFORM set_config('lock_timeout', lock_timeout, true);
    UPDATE undo_tables SET rel = target, width = jsonb_array_length(d->'columns'), has_key = d->'key' <> '[]',
        lineage = ARRAY(SELECT target::oid UNION SELECT relid::oid FROM pg_partition_ancestors(target))
    WHERE tab = this;

    WITH live AS (
        SELECT attname, attnum, atttypid, attgenerated, array_to_string(attmissingval, '') AS blank, l->>'name' AS last_name
        FROM pg_attribute LEFT JOIN jsonb_array_elements(d->'last_columns') l
            ON CASE WHEN d->'successors' ? (l->>'name') THEN d->'successors'->>(l->>'name') = attname
                WHEN by_oid IS NULL THEN l->>'name' = attname AND is_replaced IS NOT TRUE ELSE (l->>'number')::int2 = attnum END
        WHERE attrelid = target AND attnum > 0 AND NOT attisdropped
    ), earlier AS (
        SELECT place, c->>'name' AS name, is_lost, (SELECT attnum FROM live WHERE last_name = c->>'name'
            OR last_name IS NULL AND attname = coalesce(d->'successors'->>(c->>'name'), c->>'name') AND (is_lost OR d->>'oid' IS NULL)) AS attnum
        FROM jsonb_array_elements(d->'columns') WITH ORDINALITY e (c, place),
            LATERAL (SELECT NOT d->'last_columns' @> jsonb_build_array(jsonb_build_object('name', c->'name')) AND d->>'oid' IS NOT NULL) l (is_lost)
    )
    INSERT INTO undo_columns
    SELECT this, row_number() OVER (ORDER BY place, attnum), coalesce(attname, name), attnum, atttypid,
        pg_temp.undo_base(atttypid),
        CASE WHEN attnum IS NULL OR attgenerated <> '' THEN 'ignored'
            WHEN place IS NULL THEN CASE WHEN last_name IS NULL THEN 'newer' ELSE 'added' END
            WHEN is_lost THEN CASE WHEN (target, attnum) IN (TABLE undo_existing) THEN 'lost' ELSE 'fresh' END
            WHEN pg_temp.undo_base(atttypid) IN ('timestamp'::regtype, 'timestamptz'::regtype)
                AND (attname ~* '^(last_?|date_?)?(updated?|modified)(_?(at|on|date|time))?$' OR EXISTS (
                -- The bits select row triggers that run before an update.
                SELECT FROM pg_trigger JOIN pg_proc p ON p.oid = tgfoid
                WHERE tgrelid = target AND tgtype & 19 = 19 AND tgenabled <> 'D' AND attname ~ '^\w+$' AND (
                    prosrc ~* format('\mnew\."?%s"?\s*:?=\s*(now|current_timestamp|localtimestamp|timezone|\w+_timestamp)\M', attname)
                    OR proname = 'moddatetime' AND encode(tgargs, 'escape') = attname || '\000')
            )) THEN 'stamp'
            ELSE 'plain' END,
        blank, place IS NOT NULL AND (d->'key' ? name OR d->'key' = '[]')
    FROM earlier FULL JOIN live USING (attnum);

    IF is_replaced AND d->'successors' = '{}' THEN
        PERFORM pg_temp.undo_refuse(label, 'another table has taken its name since; if the columns of the same names have the same meaning, '
            'add --successor ''' || label || '.*''');
    END IF;
    SELECT CASE WHEN successor <> '' THEN format('the successor %I of the column %I does not exist', successor, earlier)
        WHEN number IS NOT NULL THEN format('the column %I was renamed to %I, and another column has its name; state which one gets the values '
            'with --successor %s.%s=NEW', earlier, name, label, earlier)
        WHEN is_key AND d->'key' <> '[]' OR is_key AND successor = '' THEN format('the column %I, which identifies its rows, no longer exists', earlier)
        ELSE format('the column %1$I was dropped or replaced since; if a column has the same meaning and unit, add --successor %2$s.%1$s=NEW; '
            'to discard the earlier values, add --successor %2$s.%1$s=', earlier, label) END
    INTO problem FROM undo_columns c, LATERAL (SELECT d->'columns'->(place - 1)->>'name') e (earlier), LATERAL (SELECT d->'successors'->>earlier) s (successor)
    WHERE tab = this AND CASE WHEN number IS NULL THEN is_key OR coalesce(successor <> '', d->'changed' ? earlier)
        ELSE successor IS NULL AND EXISTS (SELECT FROM undo_columns other WHERE other.tab = this AND other.name = earlier AND other.number <> c.number) END
    ORDER BY place;
    IF FOUND THEN
        PERFORM pg_temp.undo_refuse(label, problem);
    END IF;
    PERFORM pg_temp.undo_refuse(label, format('the column %I would be the successor of several columns', name))
    FROM undo_columns WHERE tab = this AND number IS NOT NULL GROUP BY name HAVING count(*) > 1;

    PERFORM pg_temp.undo_check_conversions(t, by_oid) FROM undo_tables t WHERE tab = this;
    INSERT INTO undo_notes SELECT format('the earlier values of the column %I of %s are discarded', name, target)
    FROM undo_columns WHERE tab = this AND number IS NULL AND d->'changed' ? name;
END $$;
