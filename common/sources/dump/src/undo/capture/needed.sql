-- Returns the kinds and names of the dropped schemas, and of the partitioned tables and types that the dropped objects need.
WITH dropped AS (SELECT * FROM json_to_recordset({drops}) d (rel oid, name text, with_schema bool)), needed (kind, name) AS (
    SELECT 'TABLE', relid::text FROM dropped, pg_partition_ancestors(rel) WHERE name IS NULL AND relid <> rel
    UNION SELECT 'SCHEMA', relnamespace::regnamespace::text FROM dropped JOIN pg_class ON oid = rel WHERE with_schema
    UNION SELECT 'TYPE', (CASE typcategory WHEN 'A' THEN coalesce(nullif(typelem, 0), t.oid) ELSE t.oid END)::regtype::text
    FROM dropped JOIN pg_attribute ON attrelid = rel AND coalesce(quote_ident(attname) = name, true)
    JOIN pg_type t ON t.oid = atttypid AND t.oid >= 16384 AND typrelid = 0
)
SELECT coalesce(json_agg(needed), '[]') FROM needed
