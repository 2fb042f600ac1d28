-- Finds the rows on the target, locks them, and decides what each change needs.

-- Pairs the two halves of a change of key. The scratch server linked the versions of a row within one table. A row that
-- moved between partitions is recognised by the rest of its key, or else by its other columns.
CREATE FUNCTION pg_temp.undo_pair() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    t record;
    places text;
BEGIN
    CREATE TEMPORARY TABLE undo_moves (id int8, root oid, is_old bool, likeness text[] COLLATE "C");
    FOR t IN SELECT *, pg_partition_root(rel) AS root FROM undo_tables WHERE pg_partition_root(rel) IN (
        SELECT pg_partition_root(rel) FROM undo_tables JOIN undo_changes USING (tab)
        GROUP BY 1 HAVING bool_or(old IS NULL) AND bool_or(new IS NULL))
    LOOP
        SELECT string_agg(format('(coalesce(old, new))[%s]', place), ', ' ORDER BY name) INTO places FROM undo_columns
        WHERE tab = t.tab AND place <= t.width AND role NOT IN ('stamp', 'ignored') AND name NOT IN (
            SELECT attname FROM pg_partitioned_table JOIN pg_attribute ON attrelid = partrelid AND attnum = ANY (partattrs)
            WHERE partrelid = ANY (t.lineage))
        GROUP BY is_key ORDER BY is_key DESC LIMIT 1;
        EXECUTE format('INSERT INTO undo_moves SELECT id, $1, new IS NULL, ARRAY[%s]::text[] FROM undo_changes
            WHERE tab = $2 AND (old IS NULL OR new IS NULL)', places) USING t.root, t.tab;
    END LOOP;
    WITH pairs (a, b) AS (
        SELECT min(id), max(id) FROM undo_moves GROUP BY root, likeness HAVING count(*) = 2 AND bool_or(is_old) <> bool_and(is_old)
        UNION ALL
        SELECT a.id, b.id FROM undo_changes a JOIN undo_changes b ON b.tab = a.tab AND b.new_place = a.old_place
        WHERE a.id <> b.id AND a.old_place LIKE '%:%'
    )
    INSERT INTO undo_pairs SELECT a, b FROM pairs UNION SELECT b, a FROM pairs;
    CREATE INDEX ON undo_pairs (id);
    ANALYZE undo_pairs;
END $$;

-- The condition that finds the row `t` by the key in an array, and the clauses that lock such rows in the key's order.
-- `places` lists the columns in the array, unless it is a whole row. The text decides; the operator only makes the search fast.
CREATE FUNCTION pg_temp.undo_key(t undo_tables, fields text, places int[], OUT matches text, OUT locking text, OUT is_indexed bool, OUT is_unique bool)
LANGUAGE sql AS $$
    SELECT string_agg(concat_ws(' AND ', format('concat(t.%I) COLLATE "C" = %s', name, value), equal), ' AND '),
        CASE WHEN (SELECT is_preview FROM undo_options) THEN 'OFFSET 0' ELSE
            concat('ORDER BY ' || string_agg(format('t.%I', name), ', ' ORDER BY rank) FILTER (WHERE equal IS NOT NULL), ' OFFSET 0 FOR NO KEY UPDATE OF t') END,
        every(equal IS NOT NULL),
        EXISTS (SELECT FROM pg_index WHERE indrelid = t.rel AND indisunique AND indisvalid AND indpred IS NULL
            AND indkey[0:indnkeyatts - 1] <@ ARRAY(SELECT number FROM undo_columns WHERE tab = t.tab AND is_key))
    FROM undo_columns, format('(%s)[%s]', fields, coalesce(array_position(places, place), place)) value LEFT JOIN LATERAL (
        SELECT pg_temp.undo_equal(amopopr, format('t.%I', name), value || '::' || format_type(base, -1), base, indcollation[i]), i
        FROM pg_index, generate_series(0, indnkeyatts - 1) i, pg_opclass o, pg_amop
        WHERE indrelid = t.rel AND indisunique AND indisvalid AND indpred IS NULL AND indkey[i] = number AND o.oid = indclass[i]
            AND (amopfamily, amoplefttype, amoprighttype, amopstrategy) = (opcfamily, opcintype, opcintype, 3)
            AND amopmethod = (SELECT oid FROM pg_am WHERE amname = 'btree')
        ORDER BY indisprimary DESC LIMIT 1) e (equal, rank) ON true
    WHERE tab = t.tab AND is_key;
$$;

-- Whether xmin identifies the rows that the incident inserted. A logical stream does not record it, and a rewrite or the
-- filling of a new column may have changed it.
CREATE FUNCTION pg_temp.undo_has_writers(t undo_tables) RETURNS bool LANGUAGE sql AS $$
    SELECT (pg_relation_filenode(t.rel) = (t.description->>'file')::oid) IS TRUE
        AND NOT EXISTS (SELECT FROM undo_columns WHERE tab = t.tab AND role = 'newer')
$$;

-- Locks the live rows of a table's changes in the order of their keys, and compares the three versions of each.
CREATE FUNCTION pg_temp.undo_compare(t undo_tables) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    matches text;
    is_indexed bool := false;
    locking text := (SELECT CASE WHEN NOT is_preview THEN 'FOR NO KEY UPDATE OF t' END FROM undo_options);
BEGIN
    IF t.has_key THEN
        SELECT format('SELECT c.id, t.ctid, %s, t.xmin::text::int8 <> c.new_xmin FROM undo_changes c JOIN ONLY %s t ON %s WHERE c.tab = $1 %s',
            pg_temp.undo_row(t.tab), t.rel, k.matches, k.locking), k.is_indexed
        INTO matches, is_indexed FROM pg_temp.undo_key(t, 'coalesce(c.new, c.old)', NULL) k;
    ELSE
        -- Identical rows are numbered, and the end of `identity` is the number that a change concerns. An inserted row is
        -- distinguished from later copies by its xmin instead, if that is known.
        matches := format($sql$
            WITH locked (tid, writer, live) AS MATERIALIZED (
                SELECT t.ctid, t.xmin::text::int8, %1$s FROM ONLY %2$s t
                WHERE %1$s[:%3$s] IN (SELECT coalesce(new, old) FROM undo_changes WHERE tab = $1) %5$s
            ), changes AS MATERIALIZED (
                SELECT c.*, old IS NULL AND p.id IS NULL AND %4$L AS has_xmin
                FROM undo_changes c LEFT JOIN (SELECT DISTINCT id FROM undo_pairs) p USING (id) WHERE tab = $1)
            SELECT id, tid, live, false AS is_touched FROM (SELECT *, row_number() OVER (PARTITION BY live[:%3$s] ORDER BY tid) AS copy FROM locked) l
            JOIN changes ON coalesce(new, old) = live[:%3$s] AND split_part(identity, ':', 2)::int8 = copy AND NOT has_xmin
            UNION ALL
            SELECT id, tid, live, false AS is_touched FROM (SELECT *, row_number() OVER (PARTITION BY live[:%3$s], writer) AS copy FROM locked) l
            JOIN (SELECT *, row_number() OVER (PARTITION BY new, new_xmin) AS copy FROM changes WHERE has_xmin) c
                ON new = live[:%3$s] AND new_xmin = writer AND c.copy = l.copy
        $sql$, pg_temp.undo_row(t.tab), t.rel, t.width, pg_temp.undo_has_writers(t), locking);
    END IF;
    PERFORM set_config('enable_nestloop', is_indexed::text, true);
    EXECUTE 'INSERT INTO undo_found ' || matches USING t.tab;
    SET LOCAL enable_nestloop = on;
    ANALYZE undo_found (id);
    -- A row that may have another key is marked with its last version. If that exists and was not found by the key, the
    -- key belongs to another row.
    IF pg_relation_filenode(t.rel) = (t.description->>'file')::oid
        AND EXISTS (SELECT FROM undo_changes WHERE tab = t.tab AND dispute LIKE '(%')
    THEN
        EXECUTE format($sql$
            WITH marked AS MATERIALIZED (
                SELECT c.id, f.tid AS holder, split_part(c.dispute, ':', 1)::tid AS place, split_part(c.dispute, ':', 2) AS writer
                FROM undo_changes c JOIN undo_found f USING (id) WHERE c.tab = $1 AND starts_with(c.dispute, '('))
            UPDATE undo_changes c SET dispute = 'd' FROM marked m
            WHERE c.id = m.id AND m.holder <> m.place
                AND EXISTS (SELECT FROM ONLY %s r WHERE r.ctid = m.place AND r.xmin::text = m.writer OFFSET 0)
        $sql$, t.rel) USING t.tab;
    END IF;
    EXECUTE $sql$
        INSERT INTO undo_work
        SELECT id, tab,
            CASE WHEN reason IS NOT NULL THEN 'conflict'
                WHEN live IS NULL THEN CASE WHEN new IS NULL THEN 'restore' WHEN old IS NULL THEN 'done' ELSE 'gone' END
                WHEN old IS NULL THEN 'remove' WHEN new IS NOT NULL AND reset IS NOT NULL THEN 'revert' ELSE 'done' END,
            tid, live, CASE WHEN live IS NULL THEN old ELSE wanted END, reset, reason, is_touched
        FROM (
            SELECT c.id, c.tab, c.old, c.new, f.tid, f.live, f.is_touched, v.*, CASE
                WHEN dispute = 't' THEN 'another transaction changed the row during the incident'
                WHEN copies > 1 THEN 'several rows have this key'
                WHEN live IS NULL THEN CASE WHEN old IS NOT NULL AND new IS NOT NULL AND pg_temp.undo_is_replaced($5, old_place, new_place)
                    THEN 'the incident replaced the row, and the replacement was deleted since' END
                WHEN new IS NULL THEN CASE WHEN differs THEN 'another row has this key' END
                -- The target may be a copy that lacks the deletion. Only WAL provides the xmin that shows this.
                WHEN dispute = 'd' AND (old IS NULL OR reset IS NOT NULL) AND (is_touched OR $6) THEN 'another row has this key'
                WHEN dispute = '?' AND reset IS NOT NULL AND is_unlike THEN 'changed since, or deleted and inserted again: ' || edited
                WHEN old IS NULL THEN 'changed since: ' || edited
                WHEN p.id IS NOT NULL AND differs THEN 'changed since: ' || edited
                ELSE 'changed since: ' || clashing END AS reason
            FROM undo_changes c LEFT JOIN (SELECT DISTINCT id FROM undo_pairs) p USING (id)
            LEFT JOIN (SELECT DISTINCT ON (id) *, count(*) OVER (PARTITION BY id) AS copies FROM undo_found) f USING (id),
            LATERAL (
                SELECT array_agg(place) FILTER (WHERE is_changed AND is_different AND NOT is_edited) AS reset,
                    array_agg(CASE WHEN is_changed AND NOT is_edited THEN o ELSE l END) AS wanted,
                    string_agg(name, ', ') FILTER (WHERE is_changed AND is_different AND is_edited AND role <> 'stamp') AS clashing,
                    string_agg(name, ', ') FILTER (WHERE is_edited) AS edited,
                    bool_or(is_different) AS differs, bool_or(is_edited AND role = 'plain') AS is_unlike
                FROM (
                    SELECT *, role IN ('lost', 'fresh') OR role IN ('plain', 'stamp') AND o IS DISTINCT FROM n AS is_changed,
                        role IN ('plain', 'stamp', 'lost', 'fresh') AND l IS DISTINCT FROM o AS is_different,
                        CASE WHEN role IN ('plain', 'stamp') THEN l IS DISTINCT FROM n
                            ELSE role IN ('lost', 'newer') AND l IS NOT NULL AND l IS DISTINCT FROM blank END AS is_edited
                    FROM (SELECT unnest(old) AS o, unnest(new) AS n, unnest(live) AS l, unnest($2) AS role, unnest($3) AS blank,
                        unnest($4) AS name, generate_series(1, cardinality($2)) AS place WHERE live IS NOT NULL) columns
                ) columns
            ) v
            WHERE c.tab = $1 OFFSET 0
        ) compared
    $sql$ USING t.tab, ARRAY(SELECT role FROM undo_columns WHERE tab = t.tab ORDER BY place),
        ARRAY(SELECT blank FROM undo_columns WHERE tab = t.tab ORDER BY place),
        ARRAY(SELECT quote_ident(name) COLLATE "C" FROM undo_columns WHERE tab = t.tab ORDER BY place),
        (t.description->>'is_rewritten')::bool, t.description->>'file' IS NULL;
    TRUNCATE undo_found;
END $$;
