-- The course of the live transaction, and its report.

-- Runs before the first table is mapped.
CREATE PROCEDURE pg_temp.undo_note_existing() LANGUAGE sql AS $$
    INSERT INTO undo_existing SELECT attrelid, attnum FROM undo_tables
    JOIN pg_attribute ON attrelid IN ((description->>'oid')::oid, to_regclass(description->>'name'))
$$;

-- Takes the lock of VACUUM, which delays no query. Only a wait that outlasts `deadlock_timeout` cancels an autovacuum.
CREATE PROCEDURE pg_temp.undo_stop_vacuum(rel oid) LANGUAGE plpgsql AS $$
DECLARE
    lock_timeout text := current_setting('lock_timeout');
BEGIN
    IF EXISTS (SELECT FROM pg_class WHERE oid = rel AND relkind = 'r') THEN
        PERFORM set_config('lock_timeout', table_wait_ms::text, true) FROM undo_options;
        EXECUTE format('LOCK TABLE ONLY %s IN SHARE UPDATE EXCLUSIVE MODE', rel::regclass);
        PERFORM set_config('lock_timeout', lock_timeout, true);
    END IF;
END $$;

-- Runs after the changes have been copied, and before lost tables and columns are recreated.
CREATE PROCEDURE pg_temp.undo_prepare() LANGUAGE plpgsql AS $$
BEGIN
    CREATE UNIQUE INDEX ON undo_changes (id);
    CREATE INDEX ON undo_changes (tab);
    ANALYZE undo_tables (tab), undo_changes (id, tab, old_place, new_place);
END $$;

-- Extends the conflicts to the other halves of key changes, and to the rows of `undo_displace`. Otherwise a row
-- would be lost or duplicated.
CREATE FUNCTION pg_temp.undo_reject_partners() RETURNS void LANGUAGE sql AS $$
    SELECT pg_temp.undo_reject(ARRAY(SELECT id FROM undo_changes WHERE identity = '' AND tab IN (
        SELECT tab FROM undo_conflicts JOIN undo_changes USING (id) WHERE old IS NOT NULL)
    ), 'it has the unique value of an earlier row, but not all earlier rows can be restored');
    WITH RECURSIVE affected AS (
        SELECT id FROM undo_conflicts UNION SELECT partner FROM affected JOIN undo_pairs USING (id)
    )
    SELECT pg_temp.undo_reject(ARRAY(SELECT id FROM affected JOIN undo_work USING (id) WHERE action IN ('restore', 'revert', 'remove')),
        'the incident changed its key or, without a key, its values, and its other version is a conflict')
$$;

-- Compares and writes all rows.
CREATE FUNCTION pg_temp.undo_rows() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    -- Each pass follows the conflicts through at least one more foreign key.
    passes_max CONSTANT int := 100;
    is_preview bool := (SELECT o.is_preview FROM undo_options o);
    t undo_tables;
    toggle record;
    enables text[] := '{}';
    statement text;
    known int8;
    conflicts undo_conflicts[];
BEGIN
    FOR t IN SELECT * FROM undo_tables WHERE rel IS NULL ORDER BY tab LOOP
        PERFORM pg_temp.undo_map(t.tab, t.description);
    END LOOP;
    PERFORM pg_temp.undo_convert(u) FROM undo_tables u WHERE rel IS NOT NULL;
    PERFORM pg_temp.undo_pair();
    FOR t IN SELECT * FROM undo_tables WHERE rel IS NOT NULL ORDER BY tab LOOP
        PERFORM pg_temp.undo_displace(t) WHERE t.has_key AND NOT EXISTS (TABLE undo_retried) AND pg_temp.undo_is_chosen('prefer_old', t);
        PERFORM pg_temp.undo_compare(t);
        PERFORM pg_temp.undo_prefer_old(t) WHERE t.has_key AND pg_temp.undo_is_chosen('prefer_old', t);
    END LOOP;
    IF EXISTS (TABLE undo_retried) THEN
        ANALYZE undo_retried;
        CREATE TEMPORARY TABLE undo_tokens AS
            SELECT id, pg_temp.undo_token(description->>'name', identity, old, new) COLLATE "default" AS token
            FROM undo_changes JOIN undo_tables USING (tab);
        ANALYZE undo_tokens, undo_work (id);
        IF EXISTS (SELECT token FROM undo_retried WHERE token IS NOT NULL EXCEPT SELECT token FROM undo_tokens) THEN
            PERFORM pg_temp.undo_refuse('--retry', 'the file lists changes that are not part of this undo');
        END IF;
        DELETE FROM undo_tokens n USING undo_retried r WHERE r.token = n.token;
        -- The listed rows no longer conflict only because their later values were lost too.
        PERFORM pg_temp.undo_refuse(description->>'name', 'nearly all that the earlier undo restored was lost again; first undo that later event')
        FROM undo_tokens JOIN undo_work USING (id) JOIN undo_tables u USING (tab) GROUP BY u.tab
        HAVING count(*) FILTER (WHERE action IN ('restore', 'revert')) >= greatest(10, count(*) * 0.9);
        UPDATE undo_work SET action = 'done' WHERE id IN (SELECT id FROM undo_tokens);
    END IF;
    FOR t IN SELECT * FROM undo_tables u WHERE (description->>'is_repeat')::bool AND NOT has_key AND NOT pg_temp.undo_has_writers(u) LOOP
        UPDATE undo_work w SET action = 'done', tid = NULL, live = NULL
        WHERE tab = t.tab AND action = 'remove' AND NOT EXISTS (SELECT FROM undo_pairs p WHERE p.id = w.id);
        IF FOUND THEN
            INSERT INTO undo_notes VALUES (format('%s has no key, and has rows that equal those that the incident inserted; '
                '--again and --retry do not delete them, because they may be later work; delete any unwanted ones with SQL', t.rel));
        END IF;
    END LOOP;
    CREATE UNIQUE INDEX ON undo_work (id);
    CREATE INDEX ON undo_work (tab, action);
    ANALYZE undo_work (id, tab, action);
    PERFORM pg_temp.undo_review(u) FROM undo_tables u WHERE rel IS NOT NULL;
    INSERT INTO undo_conflicts SELECT id, reason FROM undo_work WHERE action = 'conflict';
    -- If the new version of a row is missing, the row was changed or deleted since, and its old version must not return.
    INSERT INTO undo_conflicts SELECT DISTINCT p.id, 'the incident changed its key or, without a key, its values, and it was changed or deleted since'
    FROM undo_pairs p JOIN undo_work w USING (id) JOIN undo_work o ON o.id = partner
    WHERE w.action IN ('restore', 'revert') AND o.action IN ('done', 'gone') AND o.live IS NULL;
    PERFORM pg_temp.undo_reject(ARRAY(
        SELECT p.id FROM undo_pairs p JOIN undo_work w USING (id) JOIN undo_tables USING (tab) JOIN undo_work o ON o.id = partner
        WHERE NOT has_key AND w.action = 'remove' AND o.action = 'done'
    ), 'both its old and its new version exist');
    -- If only some copies of a row without a key are present, they may belong to the incident or to later work.
    PERFORM pg_temp.undo_reject(ARRAY(
        SELECT unnest(array_agg(id) FILTER (WHERE live IS NOT NULL)) FROM undo_changes JOIN undo_work USING (id, tab)
        WHERE tab IN (SELECT tab FROM undo_tables WHERE NOT has_key) AND NOT EXISTS (TABLE undo_retried)
        GROUP BY tab, split_part(identity, ':', 1) HAVING bool_or(live IS NULL)
    ), 'identical rows were inserted or deleted since');
    FOR t IN SELECT * FROM undo_tables WHERE tab IN (SELECT tab FROM undo_work WHERE action = 'restore') LOOP
        -- Without a key or a pair, a missing row may be the new version of any restored row.
        IF NOT t.has_key AND NOT EXISTS (TABLE undo_retried) THEN
            PERFORM pg_temp.undo_reject(pg_temp.undo_filter(pg_temp.undo_pending(t.tab, 'done'),
                'WHERE live IS NULL AND NOT EXISTS (SELECT FROM undo_pairs p WHERE p.id = w.id)'), 'changed or deleted since');
        END IF;
        PERFORM pg_temp.undo_refuse(t.rel::text, format('the newer column %I is NOT NULL and has no default for restored rows; '
            'first run ALTER TABLE %s ALTER %1$I SET DEFAULT with a suitable value', name, t.rel))
        FROM undo_columns JOIN pg_attribute ON attrelid = t.rel AND attnum = number JOIN pg_type y ON y.oid = type
        WHERE tab = t.tab AND place > t.width AND attnotnull AND NOT atthasdef AND attidentity = '' AND typdefaultbin IS NULL;
        INSERT INTO undo_notes SELECT format('restored rows of %s get the default of the newer column %I', t.rel, name)
        FROM undo_columns WHERE tab = t.tab AND role IN ('added', 'newer');
    END LOOP;

    FOR t IN SELECT * FROM undo_tables WHERE pg_relation_filenode(rel) = (description->>'file')::oid
        AND tab NOT IN (SELECT tab FROM undo_columns WHERE role IN ('lost', 'fresh'))
    LOOP
        INSERT INTO undo_notes SELECT format('%s: %s of the reverted rows were updated since; other columns keep their values, '
            'but if such an update set the same value as the incident, that value is reverted too', t.rel, count)
        FROM (SELECT count(*) + t.bulk_touched AS count FROM undo_work WHERE tab = t.tab AND action = 'revert' AND is_touched) touched WHERE count > 0;
    END LOOP;

    -- The replica role suppresses ordinary triggers and rules. The effects of the others are among the changes too, so they
    -- are disabled. It also suppresses the triggers that check deferrable unique constraints, so these are enabled.
    PERFORM pg_temp.undo_refuse(rel::text, 'only a superuser can make the undo check its deferrable unique constraint')
    FROM undo_tables JOIN pg_trigger ON tgrelid = rel AND tgfoid = 'unique_key_recheck'::regproc AND tgenabled NOT IN ('A', 'R')
    WHERE NOT current_setting('is_superuser')::bool;
    FOR toggle IN
        SELECT rel, kind, name, is_check, CASE mode WHEN 'A' THEN 'ENABLE ALWAYS' WHEN 'R' THEN 'ENABLE REPLICA' WHEN 'O' THEN 'ENABLE' ELSE 'DISABLE' END AS mode
        FROM undo_tables JOIN (
            SELECT tgrelid, 'TRIGGER', tgname, tgenabled, tgfoid = 'unique_key_recheck'::regproc FROM pg_trigger
            UNION ALL SELECT ev_class, 'RULE', rulename, ev_enabled, false FROM pg_rewrite
        ) actions (relation, kind, name, mode, is_check) ON relation = rel
        WHERE NOT is_preview AND is_check <> (mode IN ('A', 'R')) ORDER BY tab, name
    LOOP
        statement := format('ALTER TABLE ONLY %s ', toggle.rel);
        EXECUTE statement || format('%s %s %I', CASE WHEN toggle.is_check THEN 'ENABLE ALWAYS' ELSE 'DISABLE' END, toggle.kind, toggle.name);
        enables := enables || (statement || format('%s %s %I', toggle.mode, toggle.kind, toggle.name));
    END LOOP;
    SET CONSTRAINTS ALL IMMEDIATE;

    FOR pass IN 1..passes_max LOOP
        ANALYZE undo_conflicts (id);
        PERFORM pg_temp.undo_reject_partners();
        EXIT WHEN is_preview;
        known := (SELECT count(*) FROM undo_conflicts);
        BEGIN
            FOR t IN SELECT * FROM undo_tables ORDER BY tab LOOP
                PERFORM pg_temp.undo_write(t);
            END LOOP;
            -- A failed write may have left a row missing, so references are checked only after a pass without one.
            IF known = (SELECT count(*) FROM undo_conflicts) THEN
                FOR t IN SELECT * FROM undo_tables ORDER BY tab LOOP
                    PERFORM pg_temp.undo_check_references(t);
                END LOOP;
            END IF;
            EXIT WHEN known = (SELECT count(*) FROM undo_conflicts);
            conflicts := ARRAY(SELECT c FROM undo_conflicts c);
            RAISE SQLSTATE 'HF002';
        EXCEPTION WHEN SQLSTATE 'HF002' THEN
            -- The writes are rolled back, and are repeated without the new conflicts.
            INSERT INTO undo_conflicts SELECT * FROM unnest(conflicts) ON CONFLICT DO NOTHING;
        END;
        IF pass = passes_max THEN
            PERFORM pg_temp.undo_refuse(rel::text, format('a conflict spreads through more than %s levels of foreign keys', passes_max))
            FROM undo_tables JOIN undo_work USING (tab) WHERE id = (conflicts[cardinality(conflicts)]).id;
        END IF;
    END LOOP;
    FOREACH statement IN ARRAY enables LOOP
        EXECUTE statement;
    END LOOP;

    INSERT INTO undo_notes SELECT format('%s: %s of the updated rows were deleted or got another key since; they count as already undone', rel, count(*))
    FROM undo_work JOIN undo_tables USING (tab) WHERE action = 'gone' GROUP BY rel;
    INSERT INTO undo_notes SELECT format('changes to unlogged tables are not in the WAL and are not undone; the database has %s', count(*))
    FROM pg_class WHERE relkind = 'r' AND relpersistence = 'u' HAVING count(*) > 0;
    INSERT INTO undo_notes SELECT format('locks on %s: %s', string_agg(rel::text, ', ' ORDER BY tab),
        CASE WHEN blocks_writes THEN 'writes wait until the commit' ELSE 'only the changed rows are locked' END)
    FROM undo_tables, LATERAL (SELECT (SELECT (choices->'lock_tables')::bool FROM undo_options)
        OR EXISTS (SELECT FROM pg_trigger WHERE tgrelid = rel AND (tgfoid = 'unique_key_recheck'::regproc) <> (tgenabled IN ('A', 'R')))) l (blocks_writes)
    WHERE is_preview AND rel IS NOT NULL GROUP BY blocks_writes;
    INSERT INTO undo_notes SELECT format('locks on %s: all access waits until the commit, because a rule is disabled', rel)
    FROM undo_tables WHERE is_preview AND EXISTS (SELECT FROM pg_rewrite WHERE ev_class = rel AND ev_enabled IN ('A', 'R'));
    INSERT INTO undo_notes SELECT 'a preview writes nothing, so constraints and foreign keys were not tried'
        || CASE WHEN recreates_objects THEN ', nor were the recreated objects and their rows' ELSE '' END FROM undo_options o WHERE o.is_preview;
END $$;

-- Returns a refusal in the format of `Report` in live.rs, or NULL.
CREATE FUNCTION pg_temp.undo_run() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_temp.undo_rows();
    RETURN NULL;
EXCEPTION WHEN SQLSTATE 'HF001' THEN
    RETURN SQLERRM;
END $$;

-- Drops the triggers of add.sql, and their functions. That blocks readers, so it follows all writes.
CREATE PROCEDURE pg_temp.undo_remove_guards() LANGUAGE plpgsql AS $$
DECLARE
    guard regprocedure;
BEGIN
    FOR guard IN SELECT tgfoid FROM undo_options, undo_tables JOIN undo_columns USING (tab)
        JOIN pg_trigger ON tgrelid = rel AND tgname = 'holdfast_undo_' || number
        WHERE NOT is_preview AND role = 'lost' AND description->'changed' ? name
    LOOP
        EXECUTE format('DROP FUNCTION %s CASCADE', guard);
    END LOOP;
END $$;

-- Describes a change for people: the key, and the values that are reverted.
CREATE FUNCTION pg_temp.undo_example(change int8) RETURNS text LANGUAGE sql AS $$
    SELECT concat_ws(': ',
        string_agg(format('%I = %s', name, shown[1]), ', ' ORDER BY place) FILTER (WHERE is_key),
        coalesce(min(k.reason), string_agg(format('%I %s -> %s', name, shown[2], shown[3]), ', ' ORDER BY place)
            FILTER (WHERE action = 'revert' AND place = ANY (reset))))
    FROM undo_changes c JOIN undo_work w USING (id, tab) JOIN undo_columns USING (tab) LEFT JOIN undo_conflicts k USING (id), LATERAL (
        SELECT array_agg(coalesce('''' || left(v, 40) || CASE WHEN length(v) > 40 THEN '...' ELSE '' END || '''', 'NULL'))
        FROM unnest(ARRAY[(coalesce(old, new))[place], live[place], wanted[place]]) v) s (shown)
    WHERE id = change
$$;

-- The later rows that `--prefer-old` overwrites or removes.
CREATE TEMPORARY VIEW undo_overwritten AS
    (SELECT id FROM undo_work WHERE reason = 'overwritten' AND action = 'revert' UNION SELECT id FROM undo_changes WHERE identity = '')
    EXCEPT SELECT id FROM undo_conflicts;

-- The lines of the conflicts file.
CREATE TEMPORARY VIEW undo_conflict_lines AS
    SELECT json_build_object('table', rel::text, 'reason', k.reason, 'old', json_object(names[:width], old),
        'incident', json_object(names[:width], new), 'live', json_object(names, live),
        'change', CASE WHEN k.reason <> 'overwritten' AND identity <> '' THEN pg_temp.undo_token(description->>'name', identity, old, new) END) AS line
    FROM (TABLE undo_conflicts UNION ALL SELECT id, 'overwritten' FROM undo_overwritten) k
    JOIN undo_changes USING (id) JOIN undo_work USING (id, tab) JOIN undo_tables USING (tab)
    JOIN (SELECT tab, array_agg(name::text ORDER BY place) AS names FROM undo_columns GROUP BY tab) columns USING (tab)
    UNION ALL
    SELECT json_build_object('object', name, 'reason', reason, 'statement', statement) FROM undo_object_conflicts;

-- Returns JSON in the format of `Report` in live.rs.
CREATE FUNCTION pg_temp.undo_report(examples_max int) RETURNS json LANGUAGE sql AS $$
    WITH groups AS (
        SELECT tab, CASE WHEN k.id IS NOT NULL THEN 'conflict' WHEN action = 'gone' THEN 'done' ELSE action END AS action,
            count(*), (array_agg(id))[:examples_max] AS ids
        FROM undo_work LEFT JOIN undo_conflicts k USING (id) GROUP BY 1, 2
    ), items AS (
        SELECT coalesce(rel::text, description->>'name') AS name,
            coalesce(sum(count) FILTER (WHERE action = 'restore'), 0) AS restored,
            coalesce(sum(count) FILTER (WHERE action = 'revert'), 0) + bulk + (description->>'filled')::int8 AS reverted,
            coalesce(sum(count) FILTER (WHERE action = 'remove'), 0) AS removed,
            coalesce(sum(count) FILTER (WHERE action = 'done'), 0) AS already_undone,
            coalesce(sum(count) FILTER (WHERE action = 'conflict'), 0) AS conflicts,
            ARRAY(SELECT action || ' ' || pg_temp.undo_example(id) FROM groups g, unnest(ids) WITH ORDINALITY u (id, number)
                WHERE g.tab = t.tab AND action NOT IN ('done', 'conflict') ORDER BY number, action LIMIT examples_max) AS examples,
            ARRAY(SELECT pg_temp.undo_example(id) FROM groups g, unnest(ids) id WHERE g.tab = t.tab AND action = 'conflict') AS conflict_examples
        FROM undo_tables t LEFT JOIN groups USING (tab) WHERE count > 0 OR (description->>'filled')::int8 > 0 GROUP BY t.tab, rel
        UNION ALL
        SELECT name, 0, 0, 0, 0, count(*), '{}', (array_agg(reason))[:examples_max] FROM undo_object_conflicts GROUP BY name
    )
    SELECT json_build_object('items', ARRAY(SELECT to_json(i) FROM items i ORDER BY name), 'notes', ARRAY(TABLE undo_notes),
        'overwritten', (SELECT count(*) FROM undo_overwritten))
$$;
