-- Fills the columns that an incident dropped, one batch of `undo_updates` at a time. `fields` has the key and the old values.

-- Returns the numbers of the filled rows. It waits for no row, and leaves those that were locked, edited or deleted.
CREATE FUNCTION pg_temp.undo_fill(keys int[], places int[]) RETURNS int8[] LANGUAGE plpgsql AS $$
DECLARE
    t undo_tables := (SELECT u FROM undo_tables u);
    key record := pg_temp.undo_key(t, 'c.fields', keys);
    is_blank text;
    assignments text;
BEGIN
    IF (key.is_unique AND key.is_indexed AND pg_temp.undo_is_independent(t, places)) IS NOT TRUE THEN
        RETURN '{}';
    END IF;
    SELECT string_agg(format('(num_nulls(t.%1$I) = 1 OR concat(t.%1$I) COLLATE "C" IN (%2$L, c.fields[%3$s]))', name, blank, cardinality(keys) + i), ' AND '),
        string_agg(format('%I = c.fields[%s]::%s', name, cardinality(keys) + i, format_type(type, -1)), ', ')
    INTO is_blank, assignments FROM unnest(places) WITH ORDINALITY p (place, i) JOIN undo_columns USING (place);
    -- The lateral joins keep the cost independent of the table's size.
    EXECUTE format('CREATE TEMPORARY TABLE undo_blank ON COMMIT DROP AS SELECT number, fields, tid FROM undo_updates c,
        LATERAL (SELECT t.ctid AS tid FROM ONLY %s t WHERE %s AND %s FOR NO KEY UPDATE SKIP LOCKED) t', t.rel, key.matches, is_blank);
    SET LOCAL enable_hashjoin = off;
    SET LOCAL enable_mergejoin = off;
    PERFORM pg_temp.undo_execute(format('WITH written AS (UPDATE ONLY %s t SET %s FROM pg_temp.undo_blank c WHERE t.ctid = c.tid RETURNING c.number)
        INSERT INTO pg_temp.undo_filled TABLE written', t.rel, assignments), NULL);
    RETURN ARRAY(SELECT number FROM undo_filled ORDER BY 1);
EXCEPTION WHEN integrity_constraint_violation OR data_exception OR lock_not_available THEN
    RETURN '{}';
END $$;
CREATE TEMPORARY TABLE undo_filled (number int8) ON COMMIT DELETE ROWS;

-- The initial values of the columns are compared as text.
SET TimeZone = UTC;
-- A table that cannot be mapped is left to the live transaction, which reports the reason.
CALL pg_temp.undo_note_existing();
DO $$
BEGIN
    PERFORM pg_temp.undo_map(tab, description) FROM undo_tables;
EXCEPTION WHEN SQLSTATE 'HF001' OR lock_not_available THEN
END $$;
COMMIT;
