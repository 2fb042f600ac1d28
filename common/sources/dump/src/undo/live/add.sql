-- Makes the application's updates fail if they set a column to NULL or to its initial value. Such a row would look
-- unfilled, and the update would be lost. The trigger outlives an interruption; `undo_remove_guards` drops it.
CREATE FUNCTION pg_temp.undo_add_guard(rel regclass, c undo_columns) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    guard text := (SELECT format('%s.holdfast_undo_%s_%s()', relnamespace::regnamespace, oid, c.number) FROM pg_class WHERE oid = rel);
BEGIN
    EXECUTE format('CREATE OR REPLACE FUNCTION %s RETURNS trigger LANGUAGE plpgsql AS %L', guard, format(
        'BEGIN RAISE object_in_use USING MESSAGE = %L, HINT = %L; END',
        format('the column %I of %s cannot be cleared while an undo fills it', c.name, rel),
        format('If the undo has stopped, repeat it, or abandon it with DROP FUNCTION %s CASCADE.', guard)));
    EXECUTE format('CREATE TRIGGER holdfast_undo_%s BEFORE UPDATE OF %I ON %s FOR EACH ROW WHEN (num_nulls(new.%2$I) = 1 %4$s) EXECUTE FUNCTION %5$s',
        c.number, c.name, rel, CASE WHEN c.blank IS NOT NULL THEN
            format('OR concat(new.%I) COLLATE "C" = concat(%L::%s)', c.name, c.blank, format_type(c.type, -1)) END, guard);
END $$;

-- Adds dropped columns. Returns false if one needs another dropped object, such as its type, if it gets another value
-- in each row, or if the undo would be refused.
CREATE FUNCTION pg_temp.undo_add_columns(statements text) RETURNS bool LANGUAGE plpgsql AS $$
DECLARE
    files oid[] := ARRAY(SELECT pg_relation_filenode((description->>'oid')::oid) FROM undo_tables);
BEGIN
    CALL pg_temp.undo_note_existing();
    EXECUTE statements;
    -- The sample is compared as text.
    SET LOCAL TimeZone = UTC;
    PERFORM pg_temp.undo_map(tab, description) FROM undo_tables WHERE description->>'oid' IS NOT NULL;
    PERFORM pg_temp.undo_refuse(rel::text, 'adding a column rewrites it') FROM undo_tables
    WHERE rel IS NOT NULL AND array_position(files, pg_relation_filenode(rel)) IS NULL;
    PERFORM pg_temp.undo_add_guard(rel, c) FROM undo_tables JOIN undo_columns c USING (tab) WHERE role = 'fresh';
    RETURN true;
EXCEPTION WHEN syntax_error_or_access_rule_violation OR invalid_schema_name OR SQLSTATE 'HF001' THEN
    RETURN false;
END $$;

-- Runs one stage of a constraint in constraints.rs. Returns false if the rows or the other objects do not allow it yet.
CREATE FUNCTION pg_temp.undo_try(rel regclass, statements text) RETURNS bool LANGUAGE plpgsql AS $$
BEGIN
    CALL pg_temp.undo_stop_vacuum(rel);
    SET LOCAL default_tablespace = '';
    EXECUTE statements;
    RETURN true;
EXCEPTION WHEN data_exception OR integrity_constraint_violation OR syntax_error_or_access_rule_violation
    OR invalid_schema_name OR object_not_in_prerequisite_state OR feature_not_supported THEN
    RETURN false;
END $$;
