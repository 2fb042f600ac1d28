-- Returns the OIDs of the wanted relations, and patterns with which `pg_dump` excludes the others.
WITH wanted (oid, schema, name) AS (VALUES {wanted}), relations AS (
    SELECT c.oid, nspname, relname, row_number() OVER (PARTITION BY nspname ORDER BY relname) / 100 AS batch,
        c.oid IN (SELECT oid::oid FROM wanted) OR (nspname, relname) IN (SELECT schema::name, name::name FROM wanted) AS is_wanted
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relkind IN ('r', 'p', 'f', 'v', 'm', 'S') AND nspname !~ '^pg_' AND nspname <> 'information_schema'
)
SELECT json_build_array(ARRAY(SELECT oid FROM relations WHERE is_wanted)::text, ARRAY(
    SELECT DISTINCT format('%I.%s', nspname, CASE WHEN nspname IN (SELECT nspname FROM relations WHERE is_wanted)
        THEN '(' || string_agg(quote_ident(relname), '|') || ')' ELSE '*' END)
    FROM relations WHERE NOT is_wanted GROUP BY nspname, batch))
