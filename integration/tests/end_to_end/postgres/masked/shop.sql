-- Every value that must not reach a copy contains "zqmarker".
CREATE TABLE users (
    id serial PRIMARY KEY, email varchar(100) NOT NULL UNIQUE, full_name text NOT NULL, badge int UNIQUE, token uuid,
    note text NOT NULL, plan text CHECK (plan <> 'gold'), profile jsonb, tags varchar(5)[],
    search tsvector GENERATED ALWAYS AS (to_tsvector('simple', full_name)) STORED);
CREATE TABLE orders (day int, buyer text REFERENCES users (email), badge bigint REFERENCES users (badge), item text)
    PARTITION BY RANGE (day);
CREATE TABLE early PARTITION OF orders FOR VALUES FROM (0) TO (10);
CREATE TABLE late (item text, badge bigint, buyer text, day int);
ALTER TABLE orders ATTACH PARTITION late DEFAULT;
CREATE TABLE sessions (id serial PRIMARY KEY, data text);
INSERT INTO users (email, full_name, badge, token, note, plan, profile)
    SELECT 'zqmarker' || n || '@mail.test', 'zqmarker ' || n, n * n * n * 1000, gen_random_uuid(), 'zqmarker', 'zqmarker',
        jsonb_build_object('theme', 'dark', 'phone', 'zqmarker')
    FROM generate_series(1, 50) n;
INSERT INTO orders SELECT id % 20, email, badge, E'line\n\\.\n' FROM users;
INSERT INTO sessions (data) VALUES ('zqmarker');
CREATE MATERIALIZED VIEW mailing AS SELECT email FROM users;
SELECT lo_from_bytea(0, 'zqmarker');
CREATE FOREIGN DATA WRAPPER remote OPTIONS (token 'zqmarker');
CREATE SERVER billing FOREIGN DATA WRAPPER remote OPTIONS (host 'zqmarker');
COMMENT ON SERVER billing IS 'host=zqmarker dbname=billing';
CREATE USER MAPPING FOR PUBLIC SERVER billing OPTIONS (password 'zqmarker');
CREATE FOREIGN TABLE payers (name text) SERVER billing OPTIONS (api_key 'zqmarker');
-- The copy would fail if the target computed this view.
CREATE MATERIALIZED VIEW payer_names AS SELECT name FROM payers WITH NO DATA;
-- The extension dblink is not installed, so these functions fail unless the rules omit or replace them.
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN PERFORM dblink_exec('billing', 'SELECT ''zqmarker'''); RETURN NEW; END $$;
CREATE TRIGGER audit BEFORE INSERT ON sessions FOR EACH ROW EXECUTE FUNCTION audit();
CREATE FUNCTION balances(OUT total int) RETURNS SETOF int LANGUAGE plpgsql AS $$
    BEGIN RETURN QUERY SELECT * FROM dblink('billing', 'SELECT length(''zqmarker'')') AS t (total int); END $$;
CREATE FUNCTION billing_login() RETURNS text LANGUAGE sql AS $$ SELECT 'user=shop password=zqmarker' $$;
CREATE FUNCTION hook() RETURNS trigger LANGUAGE plpgsql SET app.token = 'zqmarker-option' AS 'BEGIN RETURN NEW; END';
CREATE TRIGGER hook BEFORE INSERT ON sessions FOR EACH ROW EXECUTE FUNCTION hook('Bearer zqmarker');
CREATE PROCEDURE rotate() LANGUAGE sql AS 'SELECT 1 -- zqmarker';
ALTER TABLE sessions ALTER data SET DEFAULT 'zqmarker-default', ADD CHECK (data <> 'zqmarker-check');
CREATE INDEX ON users (id) WHERE email <> 'zqmarker@mail.test';
CREATE POLICY staff ON users USING (email = 'zqmarker@mail.test');
CREATE VIEW staff AS SELECT id FROM users WHERE email = 'zqmarker@mail.test';
CREATE VIEW staff_count AS SELECT count(*) FROM staff;
CREATE TYPE manager AS ENUM ('Ms zqmarker');
CREATE TABLE desks (manager manager) PARTITION BY LIST (manager);
CREATE TABLE first_desks PARTITION OF desks FOR VALUES IN ('Ms zqmarker');
INSERT INTO desks VALUES ('Ms zqmarker');
CREATE TYPE manager_range AS RANGE (subtype = manager);
CREATE DOMAIN team AS manager[];
CREATE TYPE shift AS (day int, team team);
CREATE TABLE rotas (team manager[], span manager_range, shift shift);
INSERT INTO rotas (team) VALUES ('{Ms zqmarker}');
-- This view depends on the primary key, so pg_dump writes a placeholder and a rule.
CREATE VIEW buyers AS SELECT id, email FROM users WHERE note <> 'zqmarker-view' GROUP BY id;
CREATE TABLE tenants (name text) PARTITION BY LIST (name);
CREATE TABLE first_tenant PARTITION OF tenants FOR VALUES IN ('acme');
ALTER FOREIGN TABLE payers ALTER name OPTIONS (token 'zqmarker-option');
COMMENT ON COLUMN users.note IS 'Ask zqmarker';
COMMENT ON TABLE users IS 'Customers';
ALTER DATABASE shop SET application_name = 'zqmarker-option';
ALTER DATABASE shop SET app.secret = 'zqmarker';
ALTER DATABASE shop SET work_mem = '7MB';
ANALYZE;
