-- Each line is one change. Its statements are separated by " | ", and :n is a random number below 10,000.
UPDATE big SET pad = repeat(md5(':n'), 3) WHERE id IN (:n, :n * 2, :n * 3, :n * 4)
UPDATE big SET n = n + 1, tags = ARRAY[:n], span = int4range(:n, :n + 5) WHERE id IN (:n + 1, :n * 3 + 1)
UPDATE big SET pad = repeat(md5(':n'), 3) WHERE id % 499 = :n % 499
DELETE FROM big WHERE id BETWEEN :n * 4 AND :n * 4 + 40
INSERT INTO big SELECT i, i, ARRAY[i], int4range(i, i + 1), md5(i::text) FROM generate_series(:n * 4, :n * 4 + 300) i ON CONFLICT DO NOTHING
BEGIN | UPDATE big SET n = -n WHERE id % 2003 = :n % 2003 | ROLLBACK
SELECT count(*) FROM (SELECT FROM big WHERE id % 3001 = :n % 3001 FOR UPDATE) locked
SELECT sum(n) FROM big | SELECT count(*) FROM queue
VACUUM big
VACUUM FREEZE queue
REINDEX INDEX big_hash
CHECKPOINT
UPDATE queue SET pad = ':n' WHERE id IN (:n, :n / 2)
DELETE FROM queue WHERE id > :n | VACUUM queue
DELETE FROM queue WHERE id > :n | VACUUM queue | INSERT INTO queue SELECT i, repeat(md5(':n'), 8) FROM generate_series(:n + 1, 12000) i
TRUNCATE queue | INSERT INTO queue SELECT i, repeat(md5(':n'), 8) FROM generate_series(1, 12000) i
VACUUM FULL queue
ALTER TABLE queue SET TABLESPACE other
ALTER TABLE queue SET TABLESPACE pg_default | ALTER INDEX queue_id SET TABLESPACE other
ALTER TABLE big ADD COLUMN IF NOT EXISTS extra int DEFAULT :n | DROP TABLE IF EXISTS made | CREATE TABLE made AS SELECT * FROM big LIMIT :n
ALTER TABLE loose SET LOGGED | UPDATE loose SET pad = ':n' WHERE id = :n / 2
ALTER TABLE loose SET UNLOGGED | TRUNCATE loose | INSERT INTO loose SELECT i, repeat(md5(':n'), 8) FROM generate_series(1, 5000) i
DROP DATABASE IF EXISTS second | CREATE DATABASE second :file_copy
DROP DATABASE IF EXISTS second | CREATE DATABASE second :wal_log | ALTER DATABASE second SET TABLESPACE other
DROP DATABASE IF EXISTS second | CREATE DATABASE second :wal_log
