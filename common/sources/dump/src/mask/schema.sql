-- The tables whose rows pg_dump would copy, and partitioned tables. The jobs of pg_cron are never copied.
SET jit = off;
WITH configuration AS (
    SELECT item.* FROM pg_extension, unnest(extconfig, extcondition) AS item (oid, filter) WHERE extname <> 'pg_cron'
), names AS (
    SELECT c.oid, json_build_array(nspname, relname) AS name FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
), keys AS (
    SELECT indrelid, attnum, bool_or(to_jsonb(i) -> 'indnullsnotdistinct' = 'true') AS has_one_null
    FROM pg_index i, LATERAL (
        SELECT unnest(indkey[0:indnkeyatts - 1])
        UNION SELECT refobjsubid FROM pg_depend
        WHERE indexprs IS NOT NULL AND classid = 'pg_class'::regclass AND objid = indexrelid AND refobjid = indrelid
    ) AS member (attnum)
    WHERE (indisunique OR indisexclusion) AND indrelid >= 16384 GROUP BY 1, 2
)
SELECT coalesce(json_agg(json_build_object(
    'name', (SELECT json_build_array(nspname, c.relname) FROM pg_namespace WHERE oid = c.relnamespace),
    'root', root.name,
    'is_partitioned', c.relkind = 'p',
    'filter', coalesce(configuration.filter, ''),
    'columns', ARRAY(
        SELECT json_build_object(
            'name', attname,
            'type_name', format_type(atttypid, atttypmod),
            'class', CASE
                WHEN base.typname = 'citext' THEN 'caseless-text'
                WHEN base.typcategory = 'S' THEN 'text'
                WHEN base.oid IN ('int2'::regtype, 'int4'::regtype, 'int8'::regtype) THEN 'integer'
                WHEN base.oid = 'uuid'::regtype THEN 'uuid'
                WHEN base.typcategory IN ('B', 'D', 'E', 'N', 'T') THEN 'scalar'
                ELSE 'other' END,
            'len_max', information_schema._pg_char_max_length(base.oid, base.typmod),
            'is_text_array', base.typcategory = 'A' AND EXISTS (
                SELECT FROM pg_type list JOIN pg_type item ON item.oid = list.typelem
                WHERE list.oid = base.oid AND item.typcategory = 'S'),
            'names_objects', base.oid < 16384 AND base.typname ~ '^_?reg',
            'labels', ARRAY(
                WITH RECURSIVE parts (oid) AS (
                    SELECT base.oid WHERE base.oid >= 16384
                    UNION SELECT part.oid FROM parts JOIN pg_type t ON t.oid = parts.oid, LATERAL (
                        SELECT t.typelem UNION ALL SELECT t.typbasetype
                        UNION ALL SELECT field.atttypid FROM pg_attribute field WHERE field.attrelid = t.typrelid
                        UNION ALL SELECT r.rngsubtype FROM pg_range r
                        WHERE t.oid::text IN (r.rngtypid::text, to_jsonb(r) ->> 'rngmultitypid')
                    ) AS part (oid) WHERE part.oid >= 16384)
                SELECT enumlabel FROM parts JOIN pg_enum ON enumtypid = parts.oid ORDER BY enumtypid, enumsortorder),
            'is_required', base.is_required,
            'is_generated', attgenerated <> '',
            'is_unique', keys.attnum IS NOT NULL,
            'has_one_null', coalesce(has_one_null, false),
            'has_sequence', attidentity <> '' OR EXISTS (
                SELECT FROM pg_attrdef WHERE adrelid = c.oid AND adnum = a.attnum AND pg_get_expr(adbin, adrelid) LIKE 'nextval(%'),
            'is_partition_key', EXISTS (
                SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND objsubid = a.attnum
                    AND refobjid = c.oid AND deptype = 'i'))
        FROM pg_attribute a
        CROSS JOIN LATERAL (
            -- A domain can be based on another domain.
            WITH RECURSIVE chain (oid, typmod, is_required) AS (
                SELECT atttypid, atttypmod, attnotnull
                UNION ALL SELECT typbasetype, typtypmod, is_required OR typnotnull
                FROM chain JOIN pg_type USING (oid) WHERE typtype = 'd')
            SELECT chain.*, typname, typcategory FROM chain JOIN pg_type USING (oid) WHERE typtype <> 'd') base
        LEFT JOIN keys ON indrelid = c.oid AND keys.attnum = a.attnum
        WHERE attrelid = c.oid AND a.attnum > 0 AND NOT attisdropped ORDER BY a.attnum),
    'foreign_keys', ARRAY(
        SELECT json_build_object(
            'name', conname,
            'parent', (SELECT json_build_array(nspname, relname) FROM pg_class p JOIN pg_namespace n ON n.oid = relnamespace
                WHERE p.oid = coalesce(pg_partition_root(confrelid), confrelid)),
            'columns', ARRAY(
                SELECT json_build_array(own.attname, other.attname) FROM unnest(conkey, confkey) AS pair (own, other)
                JOIN pg_attribute own ON own.attrelid = conrelid AND own.attnum = pair.own
                JOIN pg_attribute other ON other.attrelid = confrelid AND other.attnum = pair.other))
        FROM pg_constraint WHERE conrelid = c.oid AND contype = 'f' AND conparentid = 0 ORDER BY conname),
    'checks', ARRAY(
        SELECT json_build_object(
            'name', conname,
            'condition', pg_get_expr(conbin, conrelid),
            'columns', ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = conrelid AND attnum = ANY (conkey)))
        FROM pg_constraint WHERE conrelid = c.oid AND contype = 'c' AND convalidated ORDER BY conname)
) ORDER BY c.oid::regclass::text COLLATE "C"), '[]')
FROM pg_class c
JOIN names root ON root.oid = coalesce(pg_partition_root(c.oid), c.oid)
LEFT JOIN configuration ON configuration.oid = c.oid
WHERE c.relkind IN ('r', 'p') AND c.relpersistence <> 't' AND c.oid >= 16384 AND (configuration.oid IS NOT NULL OR NOT EXISTS (
    SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e'))
