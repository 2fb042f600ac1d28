//! Undoes dropped tables, columns and schemas, and compares the output of `pg_dump` with that before the accident.
//!
//! `HOLDFAST_POSTGRES_VERSION` selects another version than 15.

use super::{DATABASE, Shop, code, url_of};
use holdfast_core::ErrorKind::{Conflict, Unsupported};
use holdfast_integration::harness::{Output, archiving::SOURCE};
use std::{env, fs, path::Path, process::Command};

const ROLES: &str = r#"CREATE ROLE app; CREATE ROLE lead; CREATE ROLE "re'a der"; CREATE ROLE intern;"#;
/// What a migration tool creates.
const MIGRATIONS: &str = r#"
    CREATE EXTENSION citext;
    CREATE TYPE mood AS ENUM ('calm', 'angry');
    CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN NEW.mood := 'angry'; /*
\! false
        */ RETURN NEW; END$$;
    CREATE TABLE teams (name text PRIMARY KEY);
    CREATE TABLE users (id serial PRIMARY KEY, email citext NOT NULL UNIQUE, mood mood,
        tier varchar(9) DEFAULT 'free' CHECK (tier IN ('free', 'paid')),
        team text COLLATE "C" NOT NULL DEFAULT 'red' CHECK (team <> '') REFERENCES teams);
    CREATE TABLE "Or'ders" (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, user_id int NOT NULL REFERENCES users,
        doubled int GENERATED ALWAYS AS (user_id * 2) STORED);
    CREATE TABLE visits (id int, at timestamptz, user_id int REFERENCES users, PRIMARY KEY (id, at)) PARTITION BY RANGE (at);
    CREATE TABLE visits_20 PARTITION OF visits FOR VALUES FROM ('2020-01-01') TO ('2021-01-01');
    CREATE TABLE visits_21 PARTITION OF visits FOR VALUES FROM ('2021-01-01') TO ('2022-01-01');
    CREATE INDEX ON visits (user_id);
    ALTER INDEX visits_20_user_id_idx RENAME TO renamed;
    CREATE VIEW spending AS SELECT u.id, team, count(*) FROM users u JOIN "Or'ders" ON user_id = u.id GROUP BY u.id;"#;
/// The rows, and what administrators added to production. Some rows violate the check `recent`, so they can be written
/// only while it is missing.
const PRODUCTION: &str = r#"
    INSERT INTO teams VALUES ('red'), ('blue');
    INSERT INTO users (email, mood, team) SELECT n || '@example.com', 'calm', (ARRAY['red', 'blue'])[n % 2 + 1] FROM generate_series(1, 300) n;
    INSERT INTO "Or'ders" (user_id) SELECT id FROM users;
    INSERT INTO visits SELECT id, '2020-06-01'::timestamptz + id * interval '1 day', id FROM users;
    SELECT setval('users_id_seq', 5000);
    CREATE INDEX by_team ON users (team);
    CREATE TRIGGER stamp BEFORE INSERT OR UPDATE ON users FOR EACH ROW EXECUTE FUNCTION stamp();
    CREATE MATERIALIZED VIEW totals AS SELECT team, sum(count) FROM spending GROUP BY 1;
    ALTER TABLE users OWNER TO app, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY, SET (fillfactor = 80),
        ALTER team SET STATISTICS 50, ADD CONSTRAINT recent CHECK (id > 10) NOT VALID;
    CREATE POLICY own ON users USING (team = current_user);
    GRANT SELECT ON users TO lead WITH GRANT OPTION;
    GRANT UPDATE (team) ON users TO lead;
    SET ROLE lead; GRANT SELECT ON users TO "re'a der"; RESET ROLE;
    REVOKE ALL ON FUNCTION stamp FROM PUBLIC;
    COMMENT ON COLUMN users.team IS 'it''s :a \ team';
    COMMENT ON INDEX by_team IS 'for reports';
    CREATE PUBLICATION feed FOR TABLE users, visits;
    ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO intern;"#;

/// A server with the production database.
struct Case {
    shop: Shop,
    /// The dump before the accident.
    original: String,
}

impl Case {
    fn start() -> Self {
        let major = env::var("HOLDFAST_POSTGRES_VERSION").map_or(15, |major| major.parse().unwrap());
        let mut case = Self {
            shop: Shop::start_version(major, "", &format!("{ROLES}{MIGRATIONS}{PRODUCTION}")),
            original: String::new(),
        };
        case.original = case.dump();
        case
    }

    fn sql(&self, statements: &str) -> String {
        self.shop.sql(statements)
    }

    /// Runs a client program of the server's version.
    fn run(&self, program: &str, database: &str, arguments: &[&str]) -> String {
        let dir = self.sql("SELECT setting FROM pg_config WHERE name = 'BINDIR'");
        let mut command = Command::new(Path::new(&dir).join(program));
        command
            .args(["-d", &url_of(&self.shop.world.server, database)])
            .args(arguments);
        Output::of(command).ok().text()
    }

    /// The definitions, and the sorted rows. Sequences may be ahead, and loading a dump moves casts and parentheses.
    fn dump(&self) -> String {
        let definitions = self.run("pg_dump", DATABASE, &["--schema-only"]);
        let rows = self.run("pg_dump", DATABASE, &["--data-only", "--column-inserts"]);
        let mut rows: Vec<_> = rows.lines().filter(|line| line.starts_with("INSERT")).collect();
        rows.sort_unstable();
        // Before version 15, `pg_dump` prints the default grant on the schema `public` only if that was recreated.
        let public = self.sql("SELECT nspacl FROM pg_namespace WHERE nspname = 'public'");
        let lines = definitions.lines().filter(|line| {
            !line.is_empty()
                && !line.starts_with("--")
                && !line.contains("restrict ")
                && *line != "GRANT ALL ON SCHEMA public TO PUBLIC;"
        });
        let text = lines
            .chain([public.as_str()])
            .chain(rows)
            .collect::<Vec<_>>()
            .join("\n");
        text.replace("::text[]", "")
            .replace("::text", "")
            .replace(['(', ')'], "")
    }

    /// The newest incident.
    fn event(&self) -> String {
        self.shop.world.archive_all();
        let listing = self
            .shop
            .world
            .cluster
            .ctl(["events", SOURCE, "--threshold", "1", "-o", "name"]);
        listing
            .ok()
            .text()
            .lines()
            .next_back()
            .expect("an event")
            .to_owned()
    }

    fn accident(&self, statements: &str) -> String {
        self.sql(statements);
        self.event()
    }

    fn undo(&self, event: &str, options: &[&str]) -> Output {
        self.shop
            .undo(event, &[&["--yes", "-o", "json"], options].concat())
    }

    /// The script of `pg_dump --clean` for a staging database, which has other rows and grants.
    fn staging_script(&self) -> String {
        let server = &self.shop.world.server;
        server.execute(&format!("CREATE DATABASE staging TEMPLATE {DATABASE}"));
        server.query_in(
            "staging",
            "ALTER TABLE users DROP CONSTRAINT recent; TRUNCATE users RESTART IDENTITY CASCADE;
             INSERT INTO users (email) VALUES ('test'); GRANT ALL ON users TO intern",
        );
        self.run("pg_dump", "staging", &["--clean"])
    }

    /// Runs each statement in its own transaction and ignores errors, as `pg_restore` does. Then undoes all of them.
    fn assert_script_is_undone(&self, script: &str) {
        let path = self.shop.world.path("staging.sql");
        fs::write(&path, script).unwrap();
        self.run("psql", DATABASE, &["-Xq", "-f", path.to_str().unwrap()]);
        let _ = self.undo(&self.event(), &[]).ok();
        self.assert_restored();
    }

    fn assert_restored(&self) {
        let dump = self.dump();
        let only_in = |one: &str, other: &str| {
            let lines = one.lines().filter(|line| !other.contains(line));
            lines.take(20).collect::<Vec<_>>().join("\n")
        };
        assert!(
            dump == self.original,
            "the database lacks:\n{}\nand has gained:\n{}",
            only_in(&self.original, &dump),
            only_in(&dump, &self.original)
        );
        let state = "SELECT nextval('users_id_seq') > 5000, (SELECT sum(sum) FROM totals), (SELECT bool_and(indisvalid) FROM pg_index)";
        assert_eq!(self.sql(state), "t|300|t");
    }

    fn assert_repeating_changes_nothing(&self, event: &str) {
        let outcome = self.undo(event, &["--again", "--single"]).ok().json();
        assert_eq!(outcome["objects"], serde_json::json!([]), "{outcome}");
        self.assert_restored();
    }
}

#[test]
fn dropped_tables_come_back_although_one_was_recreated() {
    let case = Case::start();
    let event = case.accident("DROP TABLE users, teams, visits_20 CASCADE");
    case.sql("CREATE TABLE teams (name text); REVOKE ALL ON teams FROM intern");
    let outcome = case.undo(&event, &["--single"]).ok().json();
    assert!(
        outcome["objects"].to_string().contains("table public.users"),
        "{outcome}"
    );
    assert!(
        outcome["notes"]
            .to_string()
            .contains("partitions of public.visits"),
        "{outcome}"
    );
    case.assert_restored();
    case.assert_repeating_changes_nothing(&event);
}

#[test]
fn dropped_columns_come_back_and_later_rows_get_the_default() {
    let case = Case::start();
    let event = case.accident(
        r#"ALTER TABLE users DROP team CASCADE, DROP CONSTRAINT recent;
           ALTER TABLE visits DROP user_id; ALTER TABLE "Or'ders" DROP doubled"#,
    );
    case.sql("INSERT INTO users (email) VALUES ('later')");
    let _ = case.undo(&event, &[]).ok();
    assert_eq!(
        case.sql("DELETE FROM users WHERE email = 'later' RETURNING team"),
        "red"
    );
    case.assert_restored();
}

#[test]
fn dropped_objects_come_back_in_tables_that_were_renamed_since() {
    let case = Case::start();
    let event =
        case.accident(r#"ALTER TABLE users DROP team CASCADE, DROP CONSTRAINT recent; DROP TABLE "Or'ders""#);
    case.sql(
        r#"ALTER TABLE users RENAME TO "the people"; ALTER INDEX users_pkey RENAME TO people_pkey;
           ALTER TABLE teams RENAME TO crews; CREATE TABLE teams (name text PRIMARY KEY)"#,
    );
    let _ = case.undo(&event, &[]).ok();
    case.sql(
        r#"ALTER TABLE "the people" RENAME TO users; ALTER INDEX people_pkey RENAME TO users_pkey;
           DROP TABLE teams; ALTER TABLE crews RENAME TO teams"#,
    );
    case.assert_restored();
}

#[test]
fn a_schema_comes_back_after_the_migrations_ran_again() {
    let case = Case::start();
    // The new tables have other owners, and grants from the default privileges.
    let event = case.accident(&format!(
        "DROP SCHEMA public CASCADE; CREATE SCHEMA public; {MIGRATIONS}"
    ));
    let _ = case.undo(&event, &[]).ok();
    case.assert_restored();
}

#[test]
fn an_interrupted_clean_restore_is_undone() {
    let case = Case::start();
    // It has loaded the rows, but has created no keys.
    let script = case.staging_script();
    case.assert_script_is_undone(script.split_once("; Type: SEQUENCE SET;").unwrap().0);
}

#[test]
#[ignore = "slow: integration/run.sh --long"]
fn a_complete_clean_restore_is_undone() {
    let case = Case::start();
    case.assert_script_is_undone(&case.staging_script());
}

#[test]
#[ignore = "slow: integration/run.sh --long"]
fn a_dropped_schema_comes_back() {
    let case = Case::start();
    let event = case.accident("DROP SCHEMA public CASCADE");
    let _ = case.undo(&event, &[]).ok();
    case.assert_restored();
}

#[test]
#[ignore = "slow: integration/run.sh --long"]
fn a_later_row_without_a_value_for_a_dropped_column_is_a_conflict() {
    let case = Case::start();
    let event = case.accident("ALTER TABLE users DROP email, DROP CONSTRAINT recent");
    case.sql("INSERT INTO users DEFAULT VALUES");
    let unchanged = case.dump();
    let stopped = case.undo(&event, &[]).expect_code(code(Conflict));
    assert!(
        stopped.text().contains("contains null values"),
        "{}",
        stopped.text()
    );
    assert!(case.dump() == unchanged);
    let _ = case.undo(&event, &["--skip-conflicts"]).ok();
    assert_eq!(case.sql("SELECT count(email), count(*) FROM users"), "300|301");
}

#[test]
#[ignore = "slow: integration/run.sh --long"]
fn a_column_that_was_added_again_with_a_wider_type_gets_its_values() {
    let case = Case::start();
    let event = case.accident("ALTER TABLE users DROP tier, DROP CONSTRAINT recent, ADD tier varchar(20)");
    let outcome = case.undo(&event, &[]).ok().json();
    assert!(outcome["notes"].to_string().contains("stay wider"), "{outcome}");
    assert_eq!(case.sql("SELECT count(*) FROM users WHERE tier = 'free'"), "300");
}

#[test]
#[ignore = "slow: integration/run.sh --long"]
fn truncated_tables_come_back_with_their_sequences() {
    let case = Case::start();
    let event =
        case.accident("TRUNCATE users RESTART IDENTITY CASCADE; ALTER TABLE users DROP CONSTRAINT recent");
    let _ = case.undo(&event, &[]).ok();
    case.assert_restored();
}

#[test]
#[ignore = "slow: integration/run.sh --long"]
fn a_table_that_replaced_another_is_refused_until_it_is_skipped() {
    let case = Case::start();
    case.sql("CREATE TABLE loaded (name text); INSERT INTO loaded VALUES ('partial')");
    let event = case.accident("DROP TABLE teams CASCADE; ALTER TABLE loaded RENAME TO teams");
    let refusal = case.undo(&event, &[]).expect_code(code(Unsupported));
    assert!(
        refusal.stderr.contains("earlier rows of public.teams"),
        "{}",
        refusal.stderr
    );
    let _ = case.undo(&event, &["--skip-table", "public.loaded"]).ok();
    case.assert_restored();
}

#[test]
#[ignore = "slow: integration/run.sh --long"]
fn a_renamed_column_is_refused() {
    let case = Case::start();
    let event = case.accident("DROP TABLE visits; ALTER TABLE users RENAME mood TO temper");
    let unchanged = case.dump();
    let refusal = case.undo(&event, &[]).expect_code(code(Unsupported));
    assert!(refusal.stderr.contains("public.users"), "{}", refusal.stderr);
    assert!(case.dump() == unchanged);
}
