-- The cases that need a decision by the user, and the effects of those decisions.

-- Whether a list in `Choices` names a table, or a partitioned table above it.
CREATE FUNCTION pg_temp.undo_is_chosen(list text, t undo_tables) RETURNS bool LANGUAGE sql AS $$
    SELECT EXISTS (SELECT FROM undo_options, jsonb_array_elements_text(choices->list) given, unnest(t.lineage) id
        WHERE given = '*' OR id::regclass::text IN (given, 'public.' || given))
$$;

-- Adds the later rows that have a unique value of an earlier row to the changes, so that they are removed.
CREATE FUNCTION pg_temp.undo_displace(t undo_tables) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    key text := (SELECT string_agg(format('r[%s]', place), ', ') FROM undo_columns WHERE tab = t.tab AND is_key);
    value text;
BEGIN
    SET LOCAL enable_nestloop = off;
    FOR value IN SELECT string_agg(format('r[%s]', place), ', ') FROM pg_index JOIN undo_columns ON number = ANY (indkey[0:indnkeyatts - 1])
        WHERE tab = t.tab AND indrelid = t.rel AND indisunique AND indpred IS NULL AND indexprs IS NULL
        GROUP BY indexrelid HAVING NOT every(is_key)
    LOOP
        EXECUTE format($sql$
            INSERT INTO undo_changes (tab, identity, dispute, new) SELECT $1, '', 'f', r
            FROM (SELECT r, ARRAY[%4$s] AS key FROM (SELECT %1$s[:%2$s] FROM ONLY %3$s t OFFSET 0) t (r)) live
            WHERE (%5$s) IN (SELECT %5$s FROM (SELECT old FROM undo_changes WHERE tab = $1 AND new IS NULL) c (r))
                AND NOT EXISTS (SELECT FROM (SELECT coalesce(new, old) FROM undo_changes WHERE tab = $1) c (r) WHERE ARRAY[%4$s] = live.key)
        $sql$, pg_temp.undo_row(t.tab), t.width, t.rel, key, value) USING t.tab;
    END LOOP;
    SET LOCAL enable_nestloop = on;
END $$;

-- Resolves a table's conflicts in favour of the earlier rows. Of an updated row, only the incident's columns are reverted.
CREATE FUNCTION pg_temp.undo_prefer_old(t undo_tables) RETURNS void LANGUAGE sql AS $$
    WITH resolved AS (
        UPDATE undo_work w SET action = 'revert', reason = 'overwritten', (wanted, reset) = (
            SELECT array_agg(CASE WHEN is_reset THEN old[place] ELSE live[place] END ORDER BY place), array_agg(place) FILTER (WHERE is_reset)
            FROM undo_columns, LATERAL (SELECT place <= t.width AND role <> 'ignored' AND old[place] IS DISTINCT FROM live[place]
                AND (new IS NULL OR old[place] IS DISTINCT FROM new[place])) r (is_reset)
            WHERE tab = t.tab)
        FROM undo_changes c WHERE c.id = w.id AND w.tab = t.tab AND action = 'conflict' AND old IS NOT NULL AND live IS NOT NULL
            AND reason ~ '^(another row|changed since)' AND NOT EXISTS (SELECT FROM undo_pairs p WHERE p.id = w.id)
        RETURNING 1
    )
    INSERT INTO undo_notes SELECT format('%s: the later values of %s rows are overwritten, and saved in the conflicts file; where a key was reused, '
        'later rows that refer to it now point to the earlier row', t.rel, count(*)) FROM resolved HAVING count(*) > 0
$$;

-- Refuses to erase the records in an append-only table, and explains the choices about conflicts.
CREATE FUNCTION pg_temp.undo_review(t undo_tables) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    guard text;
BEGIN
    IF NOT EXISTS (SELECT FROM undo_changes WHERE tab = t.tab AND old IS NOT NULL) AND NOT pg_temp.undo_is_chosen('remove_from', t)
        AND EXISTS (SELECT FROM undo_work WHERE tab = t.tab AND action = 'remove')
    THEN
        -- The bits select triggers on DELETE, those that also record insertions, and row triggers that run before.
        SELECT format('the trigger %I', tgname) INTO guard FROM pg_trigger JOIN pg_proc p ON p.oid = tgfoid
        WHERE tgrelid = ANY (t.lineage) AND tgtype & 8 = 8 AND tgenabled <> 'D' AND NOT (tgtype & 4 = 4 AND prosrc ~* '\minsert\s+into')
            AND (prosrc ~* '\mraise\M(?!\s+(debug|log|info|notice|warning))' OR tgtype & 3 = 3 AND prosrc ~* '\mreturn\s+null')
        UNION ALL SELECT format('the rule %I', rulename) FROM pg_rewrite WHERE ev_class = ANY (t.lineage) AND ev_type = '4' AND is_instead
        UNION ALL SELECT format('the privileges of %s', coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')) FROM pg_class, aclexplode(nullif(relacl, '{}'))
        WHERE oid = ANY (t.lineage) GROUP BY grantee HAVING bool_or(privilege_type = 'INSERT') AND NOT bool_or(privilege_type IN ('UPDATE', 'DELETE'));
        IF FOUND THEN
            PERFORM pg_temp.undo_refuse(t.description->>'name', format('the undo would delete records from a table that is append-only, judging by %s', guard));
        END IF;
        INSERT INTO undo_notes VALUES (format('the incident only inserted into %s, and those rows are removed; if they are an audit trail, keep them with --skip-table', t.rel));
    END IF;
    INSERT INTO undo_notes SELECT format('%s: %s keys now belong to other rows. If those are lookup rows that were inserted again, replace them with '
        '--prefer-old=%1$s. If they are new data, give them other keys, or keep them with --skip-conflicts; restored rows that refer to these keys '
        'without a foreign key then point to them', t.rel, count(*))
    FROM undo_work WHERE tab = t.tab AND action = 'conflict' AND reason = 'another row has this key' HAVING count(*) > 0;
END $$;
