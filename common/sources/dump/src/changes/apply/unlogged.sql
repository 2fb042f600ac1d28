-- The unlogged tables that refer to a logged one, directly or through others. The stream has no changes to them.
WITH RECURSIVE referring (relid) AS (
    SELECT conrelid FROM pg_constraint JOIN pg_class ON pg_class.oid = confrelid WHERE contype = 'f' AND relpersistence = 'p'
    UNION SELECT conrelid FROM pg_constraint JOIN referring ON relid = confrelid WHERE contype = 'f')
SELECT oid::regclass::text FROM pg_class JOIN referring ON relid = oid WHERE relkind = 'r' AND relpersistence = 'u' ORDER BY 1
