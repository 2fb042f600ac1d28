-- Returns a `Rename` of renames.rs for each of these relations that now has another name or schema.
SELECT coalesce(json_agg(renames), '[]') FROM (
    SELECT DISTINCT format('%I.%I', schema, name) AS earlier, format('%I.%I', nspname, relname) AS current, nspname AS schema, relname AS name
    FROM json_to_recordset({relations}) r (id oid, schema name, name name)
    JOIN pg_class c ON c.oid = id JOIN pg_namespace n ON n.oid = relnamespace
    WHERE (nspname, relname) <> (schema, name)
) renames
