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
