-- Finds the tables and columns on the target, and adapts the changes to their types.

-- Finds a table and its columns on the target. They are identified by OIDs and column numbers, because a name may
-- have passed to another one. Only those that the incident dropped, or whose OID is unknown and therefore 0, have just a name.
CREATE FUNCTION pg_temp.undo_map(this int, d jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    label text := d->>'name';
    by_oid regclass := (SELECT oid FROM pg_class WHERE oid = (d->>'oid')::oid AND relkind = 'r');
    target regclass := coalesce(by_oid, to_regclass(label));
    is_replaced bool := by_oid IS NULL AND (d->>'oid')::oid <> 0;
    problem text;
    arguments text[];
    lock_timeout text := current_setting('lock_timeout');
    o undo_options := (SELECT u FROM undo_options u);
BEGIN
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

    -- Within these groups of types, a change of type does not normally convert the values.
    SELECT string_agg(format('the type of the column %I has changed from %s to %s', name, c->>'type_name', type::regtype), '; ' ORDER BY place),
        array_agg(ARRAY['--convert', label || '.' || (c->>'name')] ORDER BY place)
    INTO problem, arguments FROM undo_columns, LATERAL (SELECT d->'columns'->(place - 1)) e (c)
    WHERE tab = this AND role <> 'ignored' AND type <> (c->>'type_oid')::oid AND NOT d->'converted' ? (c->>'name')
        AND format_type(type, -1) <> c->>'type_name'
        AND NOT ARRAY[base, (c->>'type_oid')::oid] <@ '{int2,int4,int8}'::regtype[]::oid[]
        AND NOT ARRAY[base, (c->>'type_oid')::oid] <@ '{text,varchar}'::regtype[]::oid[];
    IF problem IS NOT NULL THEN
        PERFORM pg_temp.undo_refuse(label, problem || '; the undo can cast the earlier values', ARRAY(SELECT unnest(arguments)));
    END IF;
    -- A change of type that rewrites the table may have a USING clause. One between integer types always rewrites it.
    -- Otherwise, the transaction that gave the table or its indexes their files has also altered the column.
    SELECT string_agg(quote_ident(name), ', ' ORDER BY place), array_agg(ARRAY['--convert', label || '.' || earlier] ORDER BY place)
    INTO problem, arguments FROM undo_columns JOIN pg_attribute a ON attrelid = by_oid AND attnum = number
    CROSS JOIN LATERAL (SELECT d->'columns'->(place - 1)->>'name') e (earlier)
    JOIN jsonb_array_elements(d->'last_columns') l ON l->>'name' = earlier
    WHERE tab = this AND role IN ('plain', 'stamp') AND (is_key OR d->'changed' ? earlier) AND NOT d->'converted' ? earlier
        AND (type <> (l->>'type_oid')::oid AND ARRAY[type, (l->>'type_oid')::oid] <@ '{int2,int4,int8}'::regtype[]::oid[]
            OR pg_relation_filenode(target) <> (d->>'file')::oid AND EXISTS (SELECT FROM pg_class r WHERE r.xmin = a.xmin
                AND (r.oid = target OR r.oid IN (SELECT indexrelid FROM pg_index WHERE indrelid = target))));
    IF problem IS NOT NULL THEN
        PERFORM pg_temp.undo_refuse(label, format('a later migration rewrote the table, and may have converted the values of %s; '
            'if they have kept their meaning and unit, the undo can use the earlier values', problem), ARRAY(SELECT unnest(arguments)));
    END IF;
    INSERT INTO undo_notes SELECT format('the earlier values of the column %I of %s are discarded', name, target)
    FROM undo_columns WHERE tab = this AND number IS NULL AND d->'changed' ? name;
END $$;

-- Gives the values of the columns that `--convert` names the text that they have in their current types.
CREATE FUNCTION pg_temp.undo_convert(t undo_tables) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    c record;
    template CONSTANT text := 'INSERT INTO pg_temp.undo_cast SELECT id, %1$I[%2$s]::%3$s::%4$s FROM pg_temp.undo_changes WHERE tab = %5$s AND %1$I[%2$s] IS NOT NULL';
    is_lossy bool;
BEGIN
    FOR c IN
        SELECT place, name, side, format_type(base, -1) AS goal, format_type(base, atttypmod) AS stored, coalesce(y.oid, 'text'::regtype) AS source,
            y.typcategory IN ('N', 'D') AND y.typcategory = (SELECT typcategory FROM pg_type WHERE oid = base) AS may_round
        FROM undo_columns JOIN pg_attribute ON attrelid = t.rel AND attnum = number
        CROSS JOIN LATERAL (SELECT t.description->'columns'->(place - 1)) e (earlier)
        CROSS JOIN LATERAL (SELECT 'old', earlier UNION ALL
            SELECT 'new', l FROM jsonb_array_elements(t.description->'last_columns') l WHERE l->'name' = earlier->'name') s (side, version)
        LEFT JOIN pg_type y ON y.oid = pg_temp.undo_base(to_regtype(version->>'type_name'))
        WHERE tab = t.tab AND role <> 'ignored' AND t.description->'converted' ? (earlier->>'name')
    LOOP
        -- The assignment applies the type's modifier. Unlike a cast, it truncates no string.
        EXECUTE format('CREATE TEMPORARY TABLE undo_cast (id int8, value %s)', c.stored);
        BEGIN
            PERFORM pg_temp.undo_execute(format(template, c.side, c.place, format_type(c.source, -1), c.goal, t.tab), NULL);
        EXCEPTION WHEN cannot_coerce THEN
            c.may_round := false;
            PERFORM pg_temp.undo_execute(format(template, c.side, c.place, 'pg_catalog.text', c.goal, t.tab), NULL);
        END;
        ANALYZE undo_cast (id);
        IF c.may_round AND c.side = 'old' THEN
            PERFORM pg_temp.undo_execute(format('CREATE TEMPORARY TABLE undo_rounded AS SELECT FROM pg_temp.undo_cast JOIN pg_temp.undo_changes USING (id)
                WHERE value::%1$s <> old[%2$s]::%1$s LIMIT 1', format_type(c.source, -1), c.place), NULL);
            EXECUTE 'SELECT EXISTS (TABLE undo_rounded)' INTO is_lossy;
            DROP TABLE undo_rounded;
            PERFORM pg_temp.undo_refuse(t.rel::text, format('the type %s of the column %I would round earlier values; first change the type back',
                c.stored, c.name)) WHERE is_lossy;
        END IF;
        EXECUTE format('UPDATE undo_changes c SET %I[%s] = concat(value) FROM undo_cast v WHERE v.id = c.id', c.side, c.place);
        DROP TABLE undo_cast;
    END LOOP;
EXCEPTION WHEN data_exception THEN
    -- The error would quote the value.
    PERFORM pg_temp.undo_refuse(t.rel::text, format('an earlier value of the column %I is not a valid %s', c.name, c.stored));
END $$;
