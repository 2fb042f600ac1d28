-- One row for each column, or for a table without columns. OMITTED is an array of OIDs.
SELECT n.nspname, c.relname, format('%I.%I', n.nspname, c.relname),
    -- A dump has the rows of an extension's table only if it is a configuration table.
    c.relkind <> 'r' OR c.oid = ANY (OMITTED) OR (e.oid IS NOT NULL AND array_position(e.extconfig, c.oid) IS NULL),
    coalesce(e.extcondition[array_position(e.extconfig, c.oid)] <> '', false),
    k.attnums IS NOT NULL, c.relreplident = 'f',
    -- The undo's catalog.sql prefers the primary key, and then the oldest unique index.
    EXISTS (SELECT FROM pg_index o WHERE o.indrelid = c.oid AND o.indisunique AND NOT k.indisprimary
        AND (o.indisprimary OR o.indexrelid < k.indexrelid)),
    a.attname, quote_ident(a.attname), a.atttypid, a.attgenerated <> '',
    coalesce(a.attnum = ANY (k.attnums), c.relreplident = 'f' AND a.attgenerated = ''),
    a.atttypid = ANY ('{int2,int4,int8,text,varchar,bpchar,bytea,uuid,date,timestamp,timestamptz}'::regtype[]),
    CASE WHEN a.atttypid < 16384 THEN format_type(a.atttypid, NULL) ELSE '' END
FROM pg_class c
JOIN pg_namespace n ON n.oid = c.relnamespace
LEFT JOIN pg_depend d ON d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e'
LEFT JOIN pg_extension e ON e.oid = d.refobjid
LEFT JOIN (SELECT indexrelid, indrelid, indisprimary, indisreplident, (indkey::int2[])[0:indnkeyatts - 1] AS attnums
    FROM pg_index WHERE indimmediate) k
    ON k.indrelid = c.oid AND CASE c.relreplident WHEN 'i' THEN k.indisreplident ELSE k.indisprimary END
LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped
WHERE c.relkind IN ('r', 'p', 'm') AND c.oid >= 16384
ORDER BY c.oid, a.attnum
