-- Finds the columns that a later migration may have converted, and adapts the changes to their types.

-- Some rows after the incident, without the values that it wrote, as sample.rs selects them.
CREATE TEMPORARY TABLE undo_samples (tab int, fields text[] COLLATE "C");
CREATE INDEX ON undo_samples (tab);

-- Compares a table's sample with the target. For each column, returns the number of its values, that of its distinct
-- values, and how many of those are still in one of their rows. A missing row counts only against its key.
-- Zeros and empty strings survive a conversion, so they do not count. `has_renamed` means that a common value has become
-- the same new one in all its rows.
CREATE FUNCTION pg_temp.undo_compare_sample(t undo_tables, OUT place int, OUT sampled int8, OUT different int8, OUT retained int8,
    OUT has_renamed bool)
RETURNS SETOF record LANGUAGE plpgsql AS $$
DECLARE
    key record := pg_temp.undo_key(t, 'c.fields', NULL);
    live text := (SELECT string_agg(CASE WHEN u.number IS NULL THEN 'NULL'
        ELSE format('CASE WHEN c.fields[%s] IS NOT NULL THEN concat(t.%I) COLLATE "C" END', u.place, u.name) END, ', ' ORDER BY u.place)
        FROM undo_columns u WHERE u.tab = t.tab AND u.place <= t.width);
BEGIN
    IF t.has_key AND key.is_indexed THEN
        RETURN QUERY EXECUTE format($sql$
            WITH earlier_values AS (
                SELECT place, earlier, count(*), bool_or(earlier = live) AS is_retained,
                    CASE WHEN min(live) = max(live) AND count(live) = count(*) THEN min(live) END AS successor
                FROM undo_samples c LEFT JOIN LATERAL (SELECT ARRAY[%s]::text[] FROM ONLY %s t WHERE %s LIMIT 1) l (fields) ON true,
                    unnest(c.fields, l.fields) WITH ORDINALITY v (earlier, live, place)
                WHERE c.tab = $1 AND earlier !~ '^[0.]*$' AND (l.fields IS NOT NULL OR place = ANY ($2)) GROUP BY place, earlier
            )
            SELECT place::int, sum(count)::int8, count(*), count(*) FILTER (WHERE is_retained), bool_or(count >= 10 AND successor !~ '^[0.]*$'
                AND NOT EXISTS (SELECT FROM earlier_values o WHERE o.place = e.place AND o.earlier = e.successor))
            FROM earlier_values e GROUP BY place
        $sql$, live, t.rel, key.matches) USING t.tab, ARRAY(SELECT u.place FROM undo_columns u WHERE u.tab = t.tab AND is_key);
    END IF;
EXCEPTION WHEN data_exception THEN
    -- The key has another type, which needs a decision anyway.
END $$;

-- Stops for a decision about the columns whose values may have another type, unit or meaning. `by_oid` is the table, if its
-- OID identified it.
CREATE FUNCTION pg_temp.undo_check_conversions(t undo_tables, by_oid regclass) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    d jsonb := t.description;
    label text := d->>'name';
    -- A stream does not record the table's file. Without a TOAST table, any rewrite may therefore be a later one.
    is_rewritten bool := (SELECT coalesce(relfilenode <> (d->>'file')::oid, reltoastrelid <> (d->>'toast')::oid, relfilenode <> oid)
        FROM pg_class WHERE oid = t.rel);
    -- Without a sample, only the log shows a conversion, and it does not name the columns of an update.
    lacks_sample bool := (SELECT count(*) < 10 FROM undo_samples WHERE tab = t.tab);
    is_any_suspect bool := lacks_sample AND (d->>'is_updated_since')::bool;
    cause text := 'a later migration or update has rewritten %s, and may have converted the values';
    problem text;
    arguments text[];
BEGIN
    -- Even a complete log shows no conversion of fewer than two rows.
    IF lacks_sample AND NOT is_any_suspect AND (d->>'has_gap')::bool AND EXISTS (SELECT FROM undo_changes WHERE tab = t.tab AND new IS NULL) THEN
        EXECUTE format('SELECT EXISTS (SELECT FROM ONLY %s OFFSET 1)', t.rel) INTO is_any_suspect;
        cause := CASE WHEN is_any_suspect THEN 'the backups lack some later changes of this table, which may have converted %s' ELSE cause END;
    END IF;

    -- Within these groups of types, a change of type does not normally convert the values.
    SELECT string_agg(format('the type of the column %I has changed from %s to %s', name, c->>'type_name', type::regtype), '; ' ORDER BY place),
        array_agg(ARRAY['--convert', label || '.' || (c->>'name')] ORDER BY place)
    INTO problem, arguments FROM undo_columns, LATERAL (SELECT d->'columns'->(place - 1)) e (c)
    WHERE tab = t.tab AND role <> 'ignored' AND type <> (c->>'type_oid')::oid AND NOT d->'converted' ? (c->>'name')
        AND format_type(type, -1) <> c->>'type_name'
        AND NOT ARRAY[base, (c->>'type_oid')::oid] <@ '{int2,int4,int8}'::regtype[]::oid[]
        AND NOT ARRAY[base, (c->>'type_oid')::oid] <@ '{text,varchar}'::regtype[]::oid[];
    IF problem IS NOT NULL THEN
        PERFORM pg_temp.undo_refuse(label, problem || '; the undo can cast the earlier values', ARRAY(SELECT unnest(arguments)));
    END IF;

    SELECT string_agg(quote_ident(name), ', ' ORDER BY place), array_agg(ARRAY['--convert', label || '.' || earlier] ORDER BY place)
    INTO problem, arguments FROM undo_columns LEFT JOIN pg_attribute a ON attrelid = by_oid AND attnum = number
    CROSS JOIN LATERAL (SELECT d->'columns'->(place - 1)->>'name') e (earlier)
    LEFT JOIN jsonb_array_elements(d->'last_columns') l ON l->>'name' = earlier
    LEFT JOIN pg_temp.undo_compare_sample(t) USING (place)
    WHERE tab = t.tab AND role IN ('plain', 'stamp') AND (is_key OR d->'changed' ? earlier) AND NOT d->'converted' ? earlier AND CASE
        -- A value was renamed, or less than a fifth are as they were. Rows disappear and timestamps change for other reasons.
        WHEN (has_renamed OR sampled >= 10 AND retained * 5 < different)
            AND NOT is_key AND role = 'plain' AND NOT d->'successors' ? earlier THEN true
        -- Nine tenths of several values are as they were.
        WHEN different >= 3 AND retained * 10 >= different * 9 THEN false
        WHEN is_any_suspect AND NOT (is_key AND t.has_key) AND role = 'plain' AND d->'changed' ? earlier
            AND NOT d->'successors' ? earlier THEN true
        -- A change of type that rewrites the table may have a USING clause. One between integer types always rewrites it.
        -- Otherwise, the transaction that gave the table or its indexes their files has also altered the column.
        ELSE a.attnum IS NOT NULL AND (
            type <> (l->>'type_oid')::oid AND ARRAY[type, (l->>'type_oid')::oid] <@ '{int2,int4,int8}'::regtype[]::oid[]
            OR is_rewritten AND EXISTS (SELECT FROM pg_class r WHERE r.xmin = a.xmin
                AND (r.oid = t.rel OR r.oid IN (SELECT indexrelid FROM pg_index WHERE indrelid = t.rel)))) END;
    IF is_any_suspect AND array_length(arguments, 1) > 1 THEN
        problem := 'some of ' || problem;
    END IF;
    IF problem IS NOT NULL THEN
        PERFORM pg_temp.undo_refuse(label, format(cause, problem) || '; if the values have kept their meaning and unit, '
            'the undo can use the earlier ones; otherwise, first reverse the conversion', ARRAY(SELECT unnest(arguments)));
    END IF;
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
