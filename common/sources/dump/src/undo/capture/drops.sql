-- Drops the tables and columns that the setting holdfast.drops lists. An inherited column is dropped with its parent's.
SET client_min_messages = error;
DO $$
DECLARE
    statement text;
BEGIN
    LOOP
        SELECT CASE WHEN name IS NULL THEN format('DROP TABLE %s CASCADE', rel::regclass)
            ELSE format('ALTER TABLE %s DROP %s CASCADE', attrelid::regclass, name) END INTO statement
        FROM json_to_recordset(current_setting('holdfast.drops')::json) d (rel oid, name text) JOIN pg_class ON oid = rel
        LEFT JOIN pg_attribute ON attrelid = coalesce(pg_partition_root(rel), rel) AND quote_ident(attname) = name AND attinhcount = 0
        WHERE name IS NULL OR attrelid IS NOT NULL LIMIT 1;
        EXIT WHEN NOT FOUND;
        EXECUTE statement;
    END LOOP;
END $$;
