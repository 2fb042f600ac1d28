-- The temporary tables of the live transaction, and the functions that the other scripts share.
-- A row is an array with the text of each column, in the order of `undo_columns.place`.

-- One row. `choices` is `Choices` in live.rs. A preview neither locks nor writes rows, and recreates no object.
CREATE TEMPORARY TABLE undo_options (is_preview bool, recreates_objects bool, choices jsonb, table_wait_ms int);

-- The tables, as `Part` in columns.rs describes them. `undo_map` fills the columns from `rel` on.
CREATE TEMPORARY TABLE undo_tables (
    tab int PRIMARY KEY, description jsonb, rel regclass, lineage oid[], width int, has_key bool,
    -- The rows that bulk.sql has reverted, and those of them that a later transaction wrote.
    bulk int8 DEFAULT 0, bulk_touched int8 DEFAULT 0
);
-- The columns of each table before the incident, followed by those that only the target has. `role` is one of:
--   plain    is compared and written
--   stamp    is the time of the last change, by its name or a trigger, so a later value is retained without a conflict
--   lost     was dropped by the incident and added again by someone else; `blank` or NULL means unchanged since
--   fresh    was dropped by the incident and added again by this transaction
--   ignored  is generated, or was dropped since
--   added    was added by the incident
--   newer    was added since; `blank` or NULL means unchanged since
CREATE TEMPORARY TABLE undo_columns (
    tab int, place int, name name, number int2, type oid, base oid, role text, blank text, is_key bool,
    PRIMARY KEY (tab, place)
);
-- The net changes, as merge.rs spools them.
CREATE TEMPORARY TABLE undo_changes (
    id int8 GENERATED ALWAYS AS IDENTITY (CACHE 1000), tab int, identity text COLLATE "C", dispute text COLLATE "C",
    old_place text COLLATE "C", old text[] COLLATE "C", new_place text COLLATE "C", new_xmin int8, new text[] COLLATE "C"
);
-- Changes that concern the same row, because its key changed. Each pair is stored in both directions.
CREATE TEMPORARY TABLE undo_pairs (id int8, partner int8);
-- The live rows of one table's changes. `is_touched` means that a later transaction wrote the row.
CREATE TEMPORARY TABLE undo_found (id int8, tid tid, live text[] COLLATE "C", is_touched bool);
-- What to do about each change: restore, revert, remove, done, gone or conflict. `reset` lists the reverted columns.
CREATE TEMPORARY TABLE undo_work (
    id int8, tab int, action text, tid tid, live text[] COLLATE "C", wanted text[] COLLATE "C", reset int[], reason text,
    is_touched bool
);
CREATE TEMPORARY TABLE undo_conflicts (id int8 PRIMARY KEY, reason text);
-- The row versions that the current pass has written.
CREATE TEMPORARY TABLE undo_written (id int8, tid tid);
CREATE INDEX ON undo_written (id);
-- The changes to undo, as `undo_token` identifies them. If it is empty, all changes are undone.
CREATE TEMPORARY TABLE undo_retried (token text);
CREATE TEMPORARY TABLE undo_notes (note text);
-- The lost objects that later rows prevent from being recreated.
CREATE TEMPORARY TABLE undo_object_conflicts (name text, reason text, statement text);

-- Runs a statement that writes to a user's table. The functions that it calls through defaults, constraints and
-- indexes may depend on the database's search path and time zone.
RESET search_path;
RESET TimeZone;
CREATE FUNCTION pg_temp.undo_execute(statement pg_catalog.text, ids pg_catalog.int8[]) RETURNS pg_catalog.void
LANGUAGE plpgsql SET search_path FROM CURRENT SET TimeZone FROM CURRENT AS 'BEGIN EXECUTE statement USING ids; END';
SET search_path = pg_catalog, pg_temp;

-- `arguments` are those of `holdfastctl undo` for a proposed decision.
CREATE FUNCTION pg_temp.undo_refuse(name text, reason text, arguments text[] = '{}') RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    RAISE SQLSTATE 'HF001' USING MESSAGE = json_build_object('refusal', name || ': ' || reason, 'arguments', arguments);
END $$;

-- The type of a domain's values.
CREATE FUNCTION pg_temp.undo_base(type oid) RETURNS oid LANGUAGE plpgsql STRICT AS $$
BEGIN
    RETURN coalesce((SELECT pg_temp.undo_base(typbasetype) FROM pg_type WHERE oid = type AND typtype = 'd'), type);
END $$;

-- An SQL expression for the row `t` as an array. It must equal `Selection::row` in read.rs.
CREATE FUNCTION pg_temp.undo_row(int) RETURNS text LANGUAGE sql AS $$
    SELECT format('(ARRAY[%s]::text[] COLLATE "C")', string_agg(CASE WHEN number IS NULL THEN 'NULL'
        ELSE format('CASE num_nulls(t.%1$I) WHEN 0 THEN concat(t.%1$I) COLLATE "C" END', name) END, ', ' ORDER BY place))
    FROM undo_columns WHERE tab = $1
$$;

-- An SQL condition that applies an index's or a foreign key's equality operator to two expressions.
CREATE FUNCTION pg_temp.undo_equal(operator oid, a text, b text, type oid, coll oid) RETURNS text LANGUAGE sql AS $$
    SELECT format('(%s)::%s %s OPERATOR(%s.%s) (%s)::%s',
        a, format_type(CASE l.typtype WHEN 'p' THEN pg_temp.undo_base(type) ELSE l.oid END, -1),
        'COLLATE ' || nullif(coll, 0)::regcollation, oprnamespace::regnamespace, oprname,
        b, format_type(CASE r.typtype WHEN 'p' THEN pg_temp.undo_base(type) ELSE r.oid END, -1))
    FROM pg_operator o JOIN pg_type l ON l.oid = oprleft JOIN pg_type r ON r.oid = oprright WHERE o.oid = operator
$$;

-- Identifies a change in the conflicts file.
CREATE FUNCTION pg_temp.undo_token(name text, identity text, old text[], new text[]) RETURNS text LANGUAGE sql AS $$
    SELECT left(encode(sha256(convert_to(concat(name, identity, old, '>', new), current_setting('server_encoding'))), 'hex'), 32)
$$;

-- Whether the new row may be another row than the old one, which only shares its key.
CREATE FUNCTION pg_temp.undo_is_replaced(is_rewritten bool, old_place text, new_place text) RETURNS bool LANGUAGE sql AS $$
    SELECT is_rewritten OR old_place LIKE '%:%' AND old_place <> new_place
$$;

-- The changes of a table that need one of the actions, and that are not conflicts.
CREATE FUNCTION pg_temp.undo_pending(tab int, VARIADIC actions text[]) RETURNS int8[] LANGUAGE plpgsql AS $$
DECLARE
    ids int8[];
BEGIN
    EXECUTE 'SELECT ARRAY(SELECT id FROM undo_work WHERE tab = $1 AND action = ANY ($2)
        EXCEPT SELECT id FROM undo_conflicts ORDER BY 1)' INTO ids USING tab, actions;
    RETURN ids;
END $$;

-- The changes among `ids` that remain after joining `undo_work w` as specified. An array gives the planner the exact
-- number of rows, which prevents plans that take quadratic time. OFFSET keeps the clauses from casting the values of other tables.
CREATE FUNCTION pg_temp.undo_filter(ids int8[], clauses text) RETURNS int8[] LANGUAGE plpgsql AS $$
BEGIN
    IF ids <> '{}' THEN
        EXECUTE format('SELECT ARRAY(SELECT w.id FROM (SELECT * FROM unnest($1) u (id) JOIN undo_work USING (id) OFFSET 0) w %s ORDER BY 1)',
            clauses) INTO ids USING ids;
    END IF;
    RETURN ids;
END $$;

CREATE FUNCTION pg_temp.undo_reject(ids int8[], reason text) RETURNS void LANGUAGE sql AS $$
    INSERT INTO undo_conflicts SELECT unnest(ids), reason ON CONFLICT DO NOTHING
$$;

-- The columns that exist before lost ones are added again.
CREATE TEMPORARY TABLE undo_existing (attrelid oid, attnum int2);
