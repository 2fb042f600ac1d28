-- Adds dropped columns. Returns false if one needs another dropped object, such as its type, or if the undo would be
-- refused.
CREATE FUNCTION pg_temp.undo_add_columns(statements text) RETURNS bool LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE statements;
    PERFORM pg_temp.undo_map(tab, description) FROM undo_tables WHERE description->>'oid' IS NOT NULL;
    RETURN true;
EXCEPTION WHEN syntax_error_or_access_rule_violation OR invalid_schema_name OR SQLSTATE 'HF001' THEN
    RETURN false;
END $$;
