-- Describes what `pg_dump` does not list as separate entries. Prints one line of JSON per `Part` in state.rs.
-- The statements for defaults, checks and partitions are worded like those of `pg_dump`, so that they compare equal.
WITH schemas AS (
    SELECT tableoid AS class, oid, nspname, nspowner, nspacl FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname <> 'information_schema'
), relations AS (
    SELECT c.tableoid AS class, c.*, c.oid::regclass::text AS id FROM pg_class c JOIN schemas n ON n.oid = relnamespace
    WHERE relkind IN ('r', 'p', 'f', 'v', 'm', 'S') AND {is_wanted}
), tables AS (
    SELECT * FROM relations WHERE relkind IN ('r', 'p', 'f')
), columns AS (
    SELECT t.class, t.oid, t.id, attname, attnum, attislocal, attnotnull, attgenerated, attstattarget, attoptions,
        nullif(attstorage, typstorage) AS storage, {compression}::text AS compression, pg_get_expr(adbin, adrelid) AS expression,
        format_type(atttypid, atttypmod) || coalesce(' COLLATE ' || nullif(attcollation, typcollation)::regcollation, '') AS type,
        -- The sequence of a serial column is created after the column.
        EXISTS (SELECT FROM pg_depend WHERE classid = d.tableoid AND objid = d.oid AND refclassid = t.class AND refobjid <> t.oid) AS is_serial
    FROM tables t JOIN pg_attribute ON attrelid = t.oid AND attnum > 0 AND NOT attisdropped JOIN pg_type y ON y.oid = atttypid
    LEFT JOIN pg_attrdef d ON (adrelid, adnum) = (attrelid, attnum)
), parts (class, oid, position, kind, name, number, definition, statement) AS (
    SELECT class, oid, 0, 'SCHEMA', ''::text, 0, '', 'CREATE SCHEMA public;' FROM schemas WHERE nspname = 'public'
    UNION ALL
    SELECT class, oid, 1, 'COMMENT', '', 0, NULL, format('COMMENT ON SCHEMA public IS %L;', comment)
    FROM schemas, obj_description(oid, 'pg_namespace') comment WHERE nspname = 'public' AND comment IS NOT NULL
    UNION ALL
    SELECT class, oid, 0, 'TABLE', '', 0, concat(relkind, relpersistence, pg_get_partkeydef(oid),
        ARRAY(SELECT inhparent::regclass FROM pg_inherits WHERE inhrelid = oid AND NOT relispartition ORDER BY inhseqno)), ''
    FROM tables
    UNION ALL
    SELECT class, oid, 1 + (attgenerated <> '')::int, 'COLUMN', attname, attnum, type || generation,
        format('ALTER TABLE %s ADD COLUMN IF NOT EXISTS %I %s%s;', id, attname, type,
            CASE WHEN attgenerated <> '' THEN generation WHEN NOT is_serial THEN ' DEFAULT (' || expression || ')' END)
    FROM columns, concat(CASE WHEN attgenerated <> '' THEN format(' GENERATED ALWAYS AS (%s)', expression) END,
        CASE attgenerated WHEN 's' THEN ' STORED' END) generation
    WHERE attislocal
    UNION ALL
    SELECT class, oid, 3, 'DEFAULT', attname, 0, NULL, format('ALTER TABLE ONLY %s ALTER COLUMN %I SET DEFAULT %s;', id, attname, expression)
    FROM columns WHERE attgenerated = '' AND expression IS NOT NULL
    UNION ALL
    SELECT class, oid, 3, 'SERIAL VALUES', attname, 0, '', format('UPDATE %s SET %I = DEFAULT WHERE %2$I IS NULL;', id, attname)
    FROM columns WHERE is_serial AND attnotnull AND attislocal AND attgenerated = ''
    UNION ALL
    -- Since version 18, NOT NULL is a named constraint. `pg_dump` lists one that is not validated.
    SELECT class, c.oid, 3, 'NOT NULL', attname, 0, '', CASE WHEN conname IS NULL
        THEN format('ALTER TABLE %s ALTER COLUMN %I SET NOT NULL;', id, attname)
        ELSE format('ALTER TABLE %s ADD CONSTRAINT %I %s;', id, conname, pg_get_constraintdef(k.oid)) END
    FROM columns c LEFT JOIN pg_constraint k ON conrelid = c.oid AND contype = 'n' AND conkey = ARRAY[attnum]
    WHERE attnotnull AND (conislocal AND convalidated) IS NOT FALSE
    UNION ALL
    SELECT class, t.oid, 3, 'CHECK CONSTRAINT', conname, 0, NULL, format('ALTER TABLE %s ADD CONSTRAINT %I %s;', id, conname, pg_get_constraintdef(k.oid))
    FROM tables t JOIN pg_constraint k ON conrelid = t.oid AND contype = 'c' AND conislocal
    UNION ALL
    SELECT class, oid, 3, 'SETTING', attname || ' ' || name, 0, NULL, format('ALTER TABLE ONLY %s ALTER COLUMN %I SET %s;', id, attname, value)
    FROM columns, LATERAL (VALUES
        ('statistics', 'STATISTICS ' || nullif(attstattarget, -1)),
        ('storage', 'STORAGE ' || CASE storage WHEN 'p' THEN 'PLAIN' WHEN 'e' THEN 'EXTERNAL' WHEN 'm' THEN 'MAIN' WHEN 'x' THEN 'EXTENDED' END),
        ('compression', 'COMPRESSION ' || CASE compression WHEN 'p' THEN 'pglz' WHEN 'l' THEN 'lz4' END),
        ('options', (SELECT '(' || string_agg(format('%I = %L', option_name, option_value), ', ') || ')' FROM pg_options_to_table(attoptions)))
    ) s (name, value) WHERE value IS NOT NULL
    UNION ALL
    SELECT class, oid, 3, 'SETTING', name, 0, NULL, format('ALTER TABLE ONLY %s %s;', id, action)
    FROM tables, LATERAL (
        VALUES ('replica identity', CASE WHEN relkind <> 'f' THEN 'REPLICA IDENTITY ' || CASE relreplident WHEN 'f' THEN 'FULL' WHEN 'n' THEN 'NOTHING' END END),
            ('forced row security', CASE WHEN relforcerowsecurity THEN 'FORCE ROW LEVEL SECURITY' END)
        UNION ALL SELECT option_name, format('SET (%I = %L)', option_name, option_value) FROM pg_options_to_table(reloptions)
        UNION ALL SELECT 'toast.' || option_name, format('SET (toast.%I = %L)', option_name, option_value)
        FROM pg_class toast, pg_options_to_table(toast.reloptions) WHERE toast.oid = tables.reltoastrelid
    ) s (name, action) WHERE action IS NOT NULL
    UNION ALL
    SELECT class, oid, 3, 'TABLE ATTACH', '', 0, NULL,
        format('ALTER TABLE ONLY %s ATTACH PARTITION %s %s;', inhparent::regclass, id, pg_get_expr(relpartbound, oid))
    FROM tables JOIN pg_inherits ON inhrelid = oid WHERE relispartition
    UNION ALL
    SELECT class, oid, 3, 'MATERIALIZED VIEW DATA', '', 0, relfilenode::text, format('REFRESH MATERIALIZED VIEW %s;', id)
    FROM relations WHERE relkind = 'm' AND relispopulated
), securables (class, oid, altered, granted, id, owner, acl) AS (
    SELECT class, oid, 'TABLE', CASE relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, id, relowner,
        coalesce(relacl, acldefault(CASE relkind WHEN 'S' THEN 's' ELSE 'r' END::"char", relowner)) FROM relations
    UNION ALL
    SELECT class, oid, 'SCHEMA', 'SCHEMA', quote_ident(nspname), nspowner, coalesce(nspacl, acldefault('n', nspowner)) FROM schemas
    UNION ALL
    SELECT p.tableoid, p.oid, 'ROUTINE', 'ROUTINE', p.oid::regprocedure::text, proowner, coalesce(proacl, acldefault('f', proowner))
    FROM pg_proc p JOIN schemas n ON n.oid = pronamespace
    UNION ALL
    SELECT y.tableoid, y.oid, 'TYPE', 'TYPE', y.oid::regtype::text, typowner, coalesce(typacl, acldefault('T', typowner))
    FROM pg_type y JOIN schemas n ON n.oid = typnamespace LEFT JOIN pg_class c ON c.oid = typrelid
    WHERE typisdefined AND typarray <> 0 AND coalesce(relkind, 'c') = 'c'
)
SELECT part FROM (
    SELECT position, number, name, json_build_object('class', class::int8, 'oid', oid::int8, 'kind', kind, 'name', name, 'number', number,
        'definition', definition, 'statement', statement) AS part
    FROM parts
    UNION ALL
    SELECT 4, 0, '', json_build_object('class', class::int8, 'oid', oid::int8, 'kind', 'PRIVILEGES', 'privileges', json_build_object(
        'set_owner', format('ALTER %s %s OWNER TO %s;', altered, id, owner::regrole),
        'revoke', format('REVOKE ALL ON %s %s FROM PUBLIC, %s', granted, id, owner::regrole),
        'grantees', coalesce(array_agg(DISTINCT grantee::regrole::text) FILTER (WHERE grantee <> 0), '{}'),
        'grants', coalesce(array_agg(concat(
            CASE WHEN grantor <> owner THEN format('SET LOCAL ROLE %s; ', grantor::regrole) END,
            format('GRANT %s%s ON %s %s TO %s', privilege_type, column_list, granted, id, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END),
            CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END, ';',
            CASE WHEN grantor <> owner THEN ' RESET ROLE;' END) ORDER BY attnum, ordinality) FILTER (WHERE grantee IS NOT NULL), '{}')))
    FROM securables s LEFT JOIN LATERAL (
        SELECT * FROM (
            SELECT -32768, '', acl
            UNION ALL
            SELECT attnum, format(' (%I)', attname), attacl FROM pg_attribute WHERE altered = 'TABLE' AND attrelid = s.oid AND NOT attisdropped
        ) lists (attnum, column_list, items), aclexplode(nullif(items, '{}')) WITH ORDINALITY
    ) g ON true GROUP BY class, oid, altered, granted, id, owner
    UNION ALL
    SELECT 0, 0, '', json_build_object('kind', 'DEFAULT GRANTEES', 'privileges', json_build_object('grantees',
        ARRAY(SELECT DISTINCT grantee::regrole::text FROM pg_default_acl, aclexplode(nullif(defaclacl, '{}')) WHERE grantee <> 0)))
) all_parts ORDER BY position, number, name;

-- A sequence's progress is its next value, negated if it descends. `setval` is transactional after `ALTER SEQUENCE`.
SELECT format($query$SELECT json_build_object('class', %s, 'oid', %s, 'kind', 'SEQUENCE SET', 'definition', %L, 'progress', progress,
    'statement', format('ALTER SEQUENCE %%1$s INCREMENT BY %s; SELECT setval(%%1$L, %%2$L, %%3$L) FROM %%1$s WHERE %s < %%4$s;',
        %L, last_value, is_called, progress))
    FROM (SELECT *, %5$s AS progress FROM %6$s) s$query$,
    c.tableoid, c.oid, relfilenode, seqincrement,
    format('(last_value + is_called::int * (%s)::numeric) * %s', seqincrement, sign(seqincrement::numeric)), c.oid::regclass)
FROM pg_sequence JOIN pg_class c ON c.oid = seqrelid WHERE relpersistence = 'p' AND {is_wanted} AND has_sequence_privilege(seqrelid, 'SELECT') \gexec
