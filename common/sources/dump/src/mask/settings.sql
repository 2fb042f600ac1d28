-- Removes the settings of roles, and the custom settings of the database, in which applications store secrets.
DELETE FROM pg_db_role_setting WHERE setrole <> 0;
UPDATE pg_db_role_setting SET setconfig = ARRAY(SELECT item FROM unnest(setconfig) item WHERE split_part(item, '=', 1) NOT LIKE '%.%');
DELETE FROM pg_db_role_setting WHERE cardinality(setconfig) = 0;
