-- For each foreign key, one row for each table or partition at either of its ends.
SELECT n.nspname, c.relname || ' ' || conname, c.relkind = 'p',
    encode(convert_to(m.nspname, getdatabaseencoding()) || decode('00', 'hex') || convert_to(member.relname, getdatabaseencoding()), 'hex')
FROM pg_constraint
JOIN pg_class c ON c.oid = conrelid
JOIN pg_namespace n ON n.oid = c.relnamespace
CROSS JOIN unnest(ARRAY[conrelid, confrelid]) ends (relid)
CROSS JOIN LATERAL (SELECT t.relid::oid FROM pg_partition_tree(ends.relid) t UNION SELECT ends.relid) tree
JOIN pg_class member ON member.oid = tree.relid
JOIN pg_namespace m ON m.oid = member.relnamespace
WHERE contype = 'f' AND conparentid = 0 AND convalidated
