-- Hashes the definitions in the current database. It reads only catalogs, and so waits for no lock on a table.
-- A row is represented by its xmin, which also reveals a change that was reverted. Where VACUUM, TRUNCATE or REFRESH
-- replace a row, or an application repeats an idempotent statement at each start, its columns are used instead.
WITH ns AS (SELECT * FROM pg_namespace WHERE nspname !~ '^pg_(toast|temp)'),
rel AS (SELECT * FROM pg_class WHERE oid >= 16384 AND relnamespace IN (SELECT oid FROM ns)),
typ AS (SELECT oid, xmin FROM pg_type WHERE oid >= 16384 AND typnamespace IN (SELECT oid FROM ns)),
objects (oid, xmin) AS (
    TABLE typ
    UNION ALL SELECT oid, xmin FROM pg_enum WHERE enumtypid IN (SELECT oid FROM typ)
    UNION ALL SELECT oid, xmin FROM pg_constraint WHERE oid >= 16384 AND connamespace IN (SELECT oid FROM ns)
    UNION ALL SELECT oid, xmin FROM pg_attrdef WHERE adrelid IN (SELECT oid FROM rel)
    UNION ALL SELECT oid, xmin FROM pg_rewrite WHERE ev_class IN (SELECT oid FROM rel)
    UNION ALL SELECT oid, xmin FROM pg_trigger WHERE tgrelid IN (SELECT oid FROM rel)
    UNION ALL SELECT oid, xmin FROM pg_policy WHERE polrelid IN (SELECT oid FROM rel)
    UNION ALL SELECT oid, xmin FROM pg_statistic_ext WHERE stxrelid IN (SELECT oid FROM rel)
    UNION ALL SELECT seqrelid, xmin FROM pg_sequence WHERE seqrelid IN (SELECT oid FROM rel)
    UNION ALL SELECT inhrelid, xmin FROM pg_inherits WHERE inhrelid IN (SELECT oid FROM rel)
    UNION ALL SELECT attrelid, xmin FROM pg_attribute WHERE attrelid >= 16384 AND attnum > 0 AND attrelid IN (SELECT oid FROM rel)
    -- The members of extensions, the columns that own sequences, and the schemas of publications (PostgreSQL 15).
    UNION ALL SELECT objid, xmin FROM pg_depend
        WHERE deptype = 'e' OR (deptype = 'a' AND classid = 'pg_class'::regclass AND objid IN (SELECT oid FROM rel WHERE relkind = 'S'))
            OR classid = (SELECT to_regclass('pg_publication_namespace'))
    UNION ALL SELECT objoid, xmin FROM pg_seclabel
    UNION ALL SELECT setrole, xmin FROM pg_db_role_setting
        WHERE setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database())
    UNION ALL SELECT ftrelid, xmin FROM pg_foreign_table
    UNION ALL SELECT oid, xmin FROM pg_foreign_server
    UNION ALL SELECT oid, xmin FROM pg_foreign_data_wrapper
    UNION ALL SELECT oid, xmin FROM pg_extension
    UNION ALL SELECT oid, xmin FROM pg_event_trigger
    UNION ALL SELECT oid, xmin FROM pg_publication
    UNION ALL SELECT oid, xmin FROM pg_publication_rel
    UNION ALL SELECT oid, xmin FROM pg_language
    UNION ALL SELECT oid, xmin FROM pg_transform
    UNION ALL SELECT oid, xmin FROM pg_am
    UNION ALL SELECT oid, xmin FROM pg_cast WHERE oid >= 16384
    UNION ALL SELECT oid, xmin FROM pg_collation WHERE oid >= 16384
    UNION ALL SELECT oid, xmin FROM pg_conversion WHERE oid >= 16384
    UNION ALL SELECT oid, xmin FROM pg_operator WHERE oid >= 16384
    UNION ALL SELECT oid, xmin FROM pg_opclass WHERE oid >= 16384
    UNION ALL SELECT oid, xmin FROM pg_opfamily WHERE oid >= 16384
    UNION ALL SELECT oid, xmin FROM pg_amop WHERE oid >= 16384
    UNION ALL SELECT oid, xmin FROM pg_amproc WHERE oid >= 16384
    UNION ALL SELECT oid, xmin FROM pg_ts_config
    UNION ALL SELECT oid, xmin FROM pg_ts_dict
    UNION ALL SELECT oid, xmin FROM pg_ts_parser
    UNION ALL SELECT oid, xmin FROM pg_ts_template
    UNION ALL SELECT mapcfg, xmin FROM pg_ts_config_map),
parts (part) AS (
    SELECT oid::text || ':' || xmin::text FROM objects
    UNION ALL SELECT ns::text FROM ns
    UNION ALL SELECT d::text FROM pg_default_acl d
    UNION ALL SELECT d::text FROM pg_description d WHERE objoid >= 16384 AND classoid <> 'pg_largeobject'::regclass
        AND (classoid <> 'pg_class'::regclass OR objoid IN (SELECT oid FROM rel))
    -- Extensions can have thousands of functions.
    UNION ALL SELECT CASE WHEN oid IN (SELECT objid FROM pg_depend WHERE deptype = 'e') THEN oid::text || ':' || xmin::text ELSE p::text END
        FROM pg_proc p WHERE (oid >= 16384 OR proacl IS NOT NULL) AND pronamespace IN (SELECT oid FROM ns)
    -- A rewrite by ALTER TABLE, such as SET UNLOGGED, replaces the TOAST table. VACUUM FULL and TRUNCATE keep it.
    UNION ALL SELECT ROW(oid, relname, relnamespace, relowner, relkind, relpersistence, relam, reltablespace, reloftype, relacl,
        reloptions, relrowsecurity, relforcerowsecurity, relreplident, relispartition, relispopulated,
        CASE relkind WHEN 'r' THEN reltoastrelid END)::text FROM rel
    UNION ALL SELECT ROW(indexrelid, indisvalid, indisreplident, indisclustered)::text FROM pg_index
        WHERE indrelid IN (SELECT oid FROM rel)
    -- The stream lacks large objects. The first one therefore needs a dump, which reports that.
    UNION ALL SELECT 'large objects' WHERE EXISTS (SELECT FROM pg_largeobject_metadata)
    -- A subscription prevents streaming, and may have been created since the server's state was read.
    UNION ALL SELECT subname::text FROM pg_subscription
        WHERE subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())
    UNION ALL SELECT ROW(umid, umoptions)::text FROM pg_user_mappings
    UNION ALL SELECT ROW(oid, datdba, datacl)::text FROM pg_database WHERE datname = current_database())
SELECT count(*) || '-' || sum(hashtextextended(part COLLATE "C", 0)) FROM parts
