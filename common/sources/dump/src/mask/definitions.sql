-- Removes the secrets and the ways to other servers from the definitions of a database on a scratch server.

-- Removes the settings of roles, and the custom settings of the database, in which applications store secrets.
DELETE FROM pg_db_role_setting WHERE setrole <> 0;
UPDATE pg_db_role_setting SET setconfig = ARRAY(SELECT item FROM unnest(setconfig) item WHERE split_part(item, '=', 1) NOT LIKE '%.%');
DELETE FROM pg_db_role_setting WHERE cardinality(setconfig) = 0;

-- Keeps the target from computing the materialized views that read another server, whose rows are not masked.
WITH RECURSIVE reads (reader, class, object) AS (
    SELECT ev_class, refclassid, refobjid FROM pg_rewrite JOIN pg_depend ON classid = 'pg_rewrite'::regclass AND objid = oid
    WHERE ev_type = '1'
    UNION ALL SELECT inhparent, 'pg_class'::regclass, inhrelid FROM pg_inherits
), remote (class, object) AS (
    SELECT 'pg_class'::regclass::oid, ftrelid FROM pg_foreign_table
    UNION SELECT 'pg_proc'::regclass, oid FROM pg_proc WHERE probin LIKE '%dblink'
    UNION SELECT 'pg_class'::regclass, reader FROM remote JOIN reads USING (class, object)
)
UPDATE pg_class SET relispopulated = false
WHERE relkind = 'm' AND oid IN (SELECT object FROM remote WHERE class = 'pg_class'::regclass);

-- Options can hold addresses and keys. A table of file_fdw is valid only with a file name or a program.
UPDATE pg_foreign_data_wrapper SET fdwoptions = NULL;
UPDATE pg_foreign_server SET srvoptions = NULL;
UPDATE pg_foreign_table SET ftoptions = nullif(ARRAY(
    SELECT CASE WHEN item LIKE 'program=%' THEN 'program=false' ELSE item END FROM unnest(ftoptions) item
    WHERE split_part(item, '=', 1) IN ('schema_name', 'table_name', 'filename', 'program')), '{}');

-- Matches a connection string: two keywords of libpq, a host that is passed to dblink, or a URL with a password or
-- PostgreSQL's scheme.
SELECT replace($$\mKEY\s*=\s*[^\s,;]+\s+KEY\s*=$$, 'KEY', '(host|hostaddr|port|dbname|user|password)')
    || $$|dblink\w*\('\s*host|://[\w.-]*:[^\s/@]+@|postgres(ql)?://\w$$ AS connection \gset

DELETE FROM pg_description WHERE objoid >= 16384 AND description ~* :'connection';

-- A function that calls another server only warns, so that the triggers and views that use it remain valid.
WITH disabled AS (
    UPDATE pg_proc p SET
        prolang = (SELECT oid FROM pg_language WHERE lanname = 'plpgsql'),
        proconfig = NULL,
        prosrc = format('BEGIN RAISE WARNING %L, %L; RETURN %s; END', '% is disabled in this masked copy', proname, CASE
            WHEN prorettype = 'trigger'::regtype THEN 'coalesce(NEW, OLD)'
            WHEN prorettype IN ('void'::regtype, 'event_trigger'::regtype) OR proretset OR proargmodes && '{o,b}' THEN ''
            ELSE 'NULL' END)
    WHERE oid >= 16384 AND prolang NOT IN (SELECT oid FROM pg_language WHERE lanname IN ('c', 'internal'))
        AND (prosrc ~* :'connection'
            OR prosrc ~* $$\m(dblink\w*|http|http_(get|post|put|patch|delete|head))"?\s*\(|\m(to|from)\s+program\s+(e?'|%L|\$)$$)
        AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = p.tableoid AND objid = p.oid AND deptype = 'e')
    RETURNING p.oid::regprocedure::text AS name
)
SELECT to_json(ARRAY(SELECT name FROM disabled ORDER BY name)) AS disabled \gset

-- Returns the disabled functions, and the other objects that contain a connection string.
WITH definitions (class, object, definition) AS MATERIALIZED (
    SELECT tableoid, oid, pg_get_functiondef(oid) FROM pg_proc WHERE oid >= 16384 AND prokind <> 'a'
    UNION ALL SELECT 'pg_class'::regclass::oid, ev_class, pg_get_ruledef(oid) FROM pg_rewrite WHERE oid >= 16384
    UNION ALL SELECT 'pg_class'::regclass::oid, adrelid, pg_get_expr(adbin, adrelid) FROM pg_attrdef
    UNION ALL SELECT tableoid, oid, pg_get_triggerdef(oid) FROM pg_trigger WHERE NOT tgisinternal
    UNION ALL SELECT tableoid, oid, pg_get_constraintdef(oid) FROM pg_constraint WHERE oid >= 16384 AND contype = 'c'
    UNION ALL SELECT tableoid, oid, concat(pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid)) FROM pg_policy
)
SELECT json_build_array(:'disabled'::json, ARRAY(
    SELECT DISTINCT pg_describe_object(class, object, 0) FROM definitions WHERE definition ~* :'connection'
        AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = class AND objid = object AND deptype = 'e')
    ORDER BY 1))
