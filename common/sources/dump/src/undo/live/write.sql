-- Writes the rows, and turns the changes that violate a constraint into conflicts.

-- The statement that performs an action for the changes in $1. `reinsert` writes a reverted row that was deleted first.
-- It runs under the database's search path, so functions are qualified. The slice detoasts each row only once.
CREATE FUNCTION pg_temp.undo_statement(t undo_tables, action text, reset int[] = NULL) RETURNS text LANGUAGE sql AS $$
    SELECT CASE action
        WHEN 'remove' THEN format('DELETE FROM ONLY %s t USING %s WHERE t.ctid = w.tid', t.rel, source)
        WHEN 'revert' THEN format('WITH written AS (UPDATE ONLY %s t SET (%s) = ROW(%s) FROM %s WHERE t.ctid = w.tid RETURNING w.id, t.ctid)
            INSERT INTO pg_temp.undo_written TABLE written', t.rel, names, casts, source)
        ELSE format('WITH written AS (INSERT INTO %s (%s) OVERRIDING SYSTEM VALUE SELECT %s FROM %s RETURNING ctid)
            INSERT INTO pg_temp.undo_written SELECT pg_catalog.unnest($1), pg_catalog.unnest(ARRAY(TABLE written))',
            t.rel, names, casts, source) END
    FROM (
        -- A cast without the type modifier cannot truncate a value.
        SELECT string_agg(quote_ident(name), ', ' ORDER BY place) AS names,
            string_agg(format('w.wanted[%s]::%s', place, format_type(type, -1)), ', ' ORDER BY place) AS casts
        FROM undo_columns WHERE tab = t.tab AND role <> 'ignored'
            AND CASE action WHEN 'revert' THEN place = ANY (reset) WHEN 'restore' THEN place <= t.width ELSE true END
    ) columns, concat('(SELECT id, tid, wanted[:] FROM pg_catalog.unnest($1) u (id) JOIN pg_temp.undo_work USING (id) ',
        CASE WHEN action IN ('restore', 'reinsert') THEN 'ORDER BY id ' END, 'OFFSET 0) w') source
$$;

-- Runs a statement for the changes, and finds those that fail by splitting them. They become conflicts. If `may_collide`
-- is set, those that violate a unique or exclusion constraint are returned instead.
CREATE FUNCTION pg_temp.undo_attempt(statement text, ids int8[], may_collide bool = false) RETURNS int8[] LANGUAGE plpgsql AS $$
DECLARE
    parts CONSTANT int := 16;
    size int := (cardinality(ids) + parts - 1) / parts;
    colliding int8[] := '{}';
BEGIN
    IF ids <> '{}' THEN
        PERFORM pg_temp.undo_execute(statement, ids);
    END IF;
    RETURN colliding;
EXCEPTION WHEN integrity_constraint_violation OR data_exception THEN
    IF may_collide AND SQLSTATE IN ('23505', '23P01') AND cardinality(ids) = 1 THEN
        RETURN ids;
    ELSIF cardinality(ids) = 1 THEN
        PERFORM pg_temp.undo_reject(ids, SQLERRM);
    ELSE
        FOR start IN 1..cardinality(ids) BY size LOOP
            colliding := colliding || pg_temp.undo_attempt(statement, ids[start:start + size - 1], may_collide);
        END LOOP;
    END IF;
    RETURN colliding;
END $$;

CREATE FUNCTION pg_temp.undo_write(t undo_tables) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    ids int8[] := pg_temp.undo_pending(t.tab, 'revert');
    reset int[] := ARRAY(SELECT DISTINCT unnest(w.reset) FROM undo_work w WHERE tab = t.tab AND action = 'revert');
    identities int[] := ARRAY(SELECT place FROM undo_columns JOIN pg_attribute ON attrelid = t.rel AND attnum = number
        WHERE tab = t.tab AND attidentity = 'a');
    replaced int8[] := '{}';
    inexact int8[];
BEGIN
    PERFORM pg_temp.undo_attempt(pg_temp.undo_statement(t, 'remove'), pg_temp.undo_pending(t.tab, 'remove'));
    -- UPDATE can neither set an identity column that is always generated, nor exchange unique values. Only such rows are
    -- deleted and inserted, because an application's UPDATE that waits for the row would then miss it.
    IF reset && identities THEN
        replaced := pg_temp.undo_filter(ids, format('WHERE reset && %L', identities));
        ids := pg_temp.undo_filter(ids, format('WHERE NOT reset && %L', identities));
        reset := ARRAY(SELECT unnest(reset) EXCEPT SELECT unnest(identities));
    END IF;
    replaced := replaced || pg_temp.undo_attempt(pg_temp.undo_statement(t, 'revert', reset), ids, true);
    replaced := ARRAY(SELECT unnest(replaced) ORDER BY 1);
    PERFORM pg_temp.undo_attempt(pg_temp.undo_statement(t, 'remove'), replaced);
    PERFORM pg_temp.undo_attempt(pg_temp.undo_statement(t, 'reinsert'), replaced);
    PERFORM pg_temp.undo_attempt(pg_temp.undo_statement(t, 'restore'), pg_temp.undo_pending(t.tab, 'restore'));

    ANALYZE undo_written (id);
    ids := pg_temp.undo_pending(t.tab, 'restore', 'revert');
    inexact := pg_temp.undo_filter(ids, (
        SELECT format('LEFT JOIN undo_written USING (id) LEFT JOIN LATERAL (SELECT ARRAY[%s] FROM ONLY %s t WHERE t.ctid = undo_written.tid OFFSET 0)
                stored (fields) ON true WHERE fields IS DISTINCT FROM ARRAY[%s]',
            string_agg(format('CASE num_nulls(t.%1$I) WHEN 0 THEN concat(t.%1$I) COLLATE "C" END', name), ', ' ORDER BY place), t.rel,
            string_agg(format('wanted[%s]', place), ', ' ORDER BY place))
        FROM undo_columns WHERE tab = t.tab AND place <= t.width AND role <> 'ignored'));
    PERFORM pg_temp.undo_reject(inexact, 'the table no longer stores the earlier values exactly');
END $$;

-- Checks the foreign keys from and to a table, which the server does not do in the replica role.
CREATE FUNCTION pg_temp.undo_check_references(t undo_tables) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    k record;
    parent record;
    ids int8[];
BEGIN
    FOR k IN
        SELECT conname, conrelid, confrelid, confmatchtype, to_jsonb(c)->>'conperiod' = 'true' AS is_temporal, keys.*,
            (SELECT CASE relkind WHEN 'p' THEN '' ELSE 'ONLY ' END || conrelid::regclass FROM pg_class WHERE oid = conrelid) AS children,
            (SELECT CASE relkind WHEN 'p' THEN '' ELSE 'ONLY ' END || confrelid::regclass FROM pg_class WHERE oid = confrelid) AS parents
        FROM pg_constraint c, LATERAL (
            SELECT array_agg(p.attname ORDER BY i) AS parent_names, string_agg(format('t.%I', f.attname), ', ') AS child_columns,
                array_agg(fc.place) AS child_places, array_agg(pc.place) AS parent_places,
                string_agg(pg_temp.undo_equal(conpfeqop[i], format('p.%I', p.attname), format('t.%I', f.attname), p.atttypid, p.attcollation), ' AND ') AS has_parent,
                string_agg(pg_temp.undo_equal(conppeqop[i], format('p.%I', p.attname), former, p.atttypid, p.attcollation), ' AND ') AS has_key,
                string_agg(pg_temp.undo_equal(conpfeqop[i], former, format('t.%I', f.attname), p.atttypid, p.attcollation), ' AND ') AS has_child,
                string_agg(pg_temp.undo_equal(conpfeqop[i], format('x.key[%s]::%s', i, format_type(pg_temp.undo_base(p.atttypid), -1)),
                    format('t.%I', f.attname), p.atttypid, p.attcollation), ' AND ') AS is_blocked
            FROM generate_subscripts(conkey, 1) i
            JOIN pg_attribute f ON f.attrelid = conrelid AND f.attnum = conkey[i]
            JOIN pg_attribute p ON p.attrelid = confrelid AND p.attnum = confkey[i]
            LEFT JOIN undo_columns fc ON fc.tab = t.tab AND fc.name = f.attname AND fc.number IS NOT NULL
            LEFT JOIN undo_columns pc ON pc.tab = t.tab AND pc.name = p.attname AND pc.number IS NOT NULL,
            format('w.live[%s]::%s', pc.place, format_type(pc.base, -1)) former
        ) keys
        WHERE contype = 'f' AND conparentid = 0 AND ARRAY[conrelid, confrelid] && t.lineage
            AND to_jsonb(c)->>'conenforced' IS DISTINCT FROM 'false'
        ORDER BY c.oid
    LOOP
        IF k.is_temporal THEN
            PERFORM pg_temp.undo_refuse(t.rel::text, format('the temporal foreign key %I cannot be verified', k.conname));
        END IF;
        IF k.conrelid = ANY (t.lineage) THEN
            ids := pg_temp.undo_filter(pg_temp.undo_pending(t.tab, 'restore', 'revert'), pg_temp.undo_affects(t.tab, k.child_places));
            PERFORM pg_temp.undo_reject(pg_temp.undo_filter(ids, format(
                'JOIN undo_written r USING (id), LATERAL (SELECT FROM ONLY %s t WHERE t.ctid = r.tid AND CASE num_nulls(%2$s)
                    WHEN 0 THEN NOT EXISTS (SELECT FROM %3$s p WHERE %4$s FOR KEY SHARE OF p) ELSE %5$L AND num_nonnulls(%2$s) > 0 END OFFSET 0) orphan',
                t.rel, k.child_columns, k.parents, k.has_parent, k.confmatchtype = 'f'
            )), format('it refers to a row of %s that does not exist (foreign key %I)', k.confrelid::regclass, k.conname));

            -- A row with the parent's key may exist, but be another row than the one that the child referred to.
            FOR parent IN SELECT tab, (description->>'is_rewritten')::bool AS is_rewritten,
                    string_agg(format('old[%s]', place), ', ' ORDER BY i) AS old_key,
                    string_agg(format('live[%s]', place), ', ' ORDER BY i) AS live_key
                FROM undo_tables JOIN undo_columns USING (tab) JOIN unnest(k.parent_names) WITH ORDINALITY n (name, i) USING (name)
                WHERE k.confrelid = ANY (lineage) AND ids <> '{}' AND EXISTS (TABLE undo_conflicts) GROUP BY 1, 2
            LOOP
                SET LOCAL enable_nestloop = off;
                PERFORM pg_temp.undo_reject(pg_temp.undo_filter(ids, format(
                    'JOIN (SELECT r.id AS undo_id, t.* FROM unnest($1) u (id) JOIN undo_written r USING (id),
                        LATERAL (SELECT %s FROM ONLY %s t WHERE t.ctid = r.tid OFFSET 0) t OFFSET 0) t ON undo_id = w.id WHERE EXISTS (
                        SELECT FROM (SELECT ARRAY[%s] AS key FROM undo_conflicts JOIN undo_changes c USING (id) JOIN undo_work USING (id)
                            WHERE c.tab = %s AND (new IS NULL OR dispute = ''d'' OR pg_temp.undo_is_replaced(%L, old_place, new_place)
                                OR ARRAY[%3$s] <> ARRAY[%6$s]) OFFSET 0) x WHERE %7$s)',
                    k.child_columns, t.rel, parent.old_key, parent.tab, parent.is_rewritten, parent.live_key, k.is_blocked
                )), format('it refers to a row of %s that is a conflict (foreign key %I)', k.confrelid::regclass, k.conname));
                SET LOCAL enable_nestloop = on;
            END LOOP;
        END IF;
        IF k.confrelid = ANY (t.lineage) THEN
            ids := pg_temp.undo_filter(pg_temp.undo_pending(t.tab, 'remove', 'revert'), pg_temp.undo_affects(t.tab, k.parent_places));
            ids := pg_temp.undo_filter(ids, format('WHERE NOT EXISTS (SELECT FROM %s p WHERE %s)', k.parents, k.has_key));
            PERFORM pg_temp.undo_reject(
                pg_temp.undo_filter(ids, format('WHERE EXISTS (SELECT FROM %s t WHERE %s)', k.children, k.has_child)),
                format('a row of %s refers to it (foreign key %I)', k.conrelid::regclass, k.conname));
        END IF;
    END LOOP;
END $$;

-- A clause for `undo_filter` that omits the reverted rows in which the columns cannot change.
CREATE FUNCTION pg_temp.undo_affects(this int, places int[]) RETURNS text LANGUAGE sql AS $$
    SELECT format('WHERE action <> ''revert'' OR reset && %L OR %L', array_remove(places, NULL),
        EXISTS (SELECT FROM undo_columns WHERE tab = this AND place = ANY (places) AND role = 'ignored'))
$$;

-- Advances each sequence that would generate a restored value again to its earlier position. That position already
-- reflects a setval in the incident's transaction, so the sequence also passes restored values that start right beyond it.
-- Values that are far beyond it were assigned by other means.
CREATE PROCEDURE pg_temp.undo_advance_sequences() LANGUAGE plpgsql AS $$
DECLARE
    s record;
    near CONSTANT int := 1000;
    goal numeric;
BEGIN
    FOR s IN
        SELECT tab, place, seqrelid::regclass AS sequence, seqincrement AS step,
            seqmin, seqmax, (d->>'next')::numeric AS earlier
        FROM undo_tables t CROSS JOIN jsonb_array_elements(description->'sequences') d JOIN undo_columns USING (tab)
        JOIN pg_sequence ON seqrelid = coalesce((SELECT seqrelid FROM pg_sequence WHERE seqrelid = (d->>'oid')::oid), to_regclass(d->>'name'))
        WHERE description->'columns'->(place - 1)->'name' = d->'column' AND base = ANY ('{int2,int4,int8,numeric}'::regtype[])
    LOOP
        -- The first ALTER SEQUENCE only locks the sequence, after which it is read again. Unlike setval, both roll back.
        FOR is_locked IN 0..1 LOOP
            -- The values are multiplied by the sign of the increment.
            EXECUTE format('WITH s AS MATERIALIZED (SELECT (last_value::numeric + is_called::int * $3) * sign($3::numeric) AS next FROM %s)
                SELECT sign($3::numeric) * CASE
                    WHEN min(v) FILTER (WHERE v >= $4) < greatest($4, min(next)) + $5 * abs($3::numeric) THEN max(v) + abs($3)
                    WHEN min(v) < $4 THEN $4 END
                FROM s, (SELECT wanted[$2]::numeric * sign($3::numeric) FROM undo_written JOIN undo_work USING (id)
                    WHERE tab = $1 AND (action = ''restore'' OR $2 = ANY (reset)) OFFSET 0) restored (v)
                WHERE v >= next AND v = trunc(v) AND v + abs($3) <= $6', s.sequence)
                INTO goal USING s.tab, s.place, s.step, s.earlier * sign(s.step::numeric), near,
                    CASE WHEN s.step > 0 THEN s.seqmax ELSE -s.seqmin::numeric END;
            EXIT WHEN goal IS NULL;
            goal := trunc(greatest(s.seqmin, least(s.seqmax, goal)));
            IF is_locked = 0 THEN
                EXECUTE format('ALTER SEQUENCE %s INCREMENT BY %s', s.sequence, s.step);
            ELSE
                EXECUTE format('ALTER SEQUENCE %s RESTART WITH %s', s.sequence, goal);
                INSERT INTO undo_notes VALUES (format('the sequence %s advances to %s', s.sequence, goal));
            END IF;
        END LOOP;
    END LOOP;
END $$;
