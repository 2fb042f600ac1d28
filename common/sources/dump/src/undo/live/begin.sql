-- Starts the live transaction.
SET session_replication_role = replica;
SET idle_in_transaction_session_timeout = '10min';
SELECT set_config('synchronous_commit', 'local', false) WHERE current_setting('synchronous_commit') = 'off';
-- The server cannot verify that such a database's text is UTF-8.
SELECT set_config('client_encoding', 'SQL_ASCII', false) WHERE current_setting('server_encoding') = 'SQL_ASCII';
-- A deadlock aborts the transaction that detects it. This one stops waiting, or detects it, before the application looks.
SELECT set_config('lock_timeout', greatest(1, min(setting::int / CASE name WHEN 'lock_timeout' THEN 1 ELSE 4 END))::text, false)
FROM pg_settings WHERE name IN ('lock_timeout', 'deadlock_timeout');
SELECT set_config('deadlock_timeout', '1ms', false), set_config('log_lock_waits', 'off', false), set_config('lc_messages', 'C', false)
WHERE current_setting('is_superuser')::bool;
SET work_mem = '32MB';
SET temp_buffers = '64MB';
BEGIN ISOLATION LEVEL READ COMMITTED, READ WRITE;
