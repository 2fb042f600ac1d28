//! Tests the undo of several transactions, and of altered tables, in a logical stream.

use super::{AGENT, ALLOW_UNDO, Protected};
use crate::sources::redis::assert_reports;
use holdfast_core::ErrorKind;

const USERS: &str = "CREATE TABLE users (id int PRIMARY KEY, name text, visits int DEFAULT 0);
    INSERT INTO users SELECT n, 'n' || n FROM generate_series(1, 2700) n; ANALYZE users";
const INTACT: &str = "SELECT count(*) FROM users WHERE name = 'n' || id";

fn start(more: &str) -> Protected {
    let protected = Protected::start(&format!("{USERS}; {more}"));
    protected.db.execute(ALLOW_UNDO);
    protected
}

fn newest(protected: &Protected) -> String {
    protected.incidents(&[]).pop().unwrap()["id"]
        .as_str()
        .unwrap()
        .into()
}

#[test]
fn a_loop_is_reverted_without_the_updates_of_the_application() {
    // The rows are not stored in the order of their keys.
    let protected = start("CREATE INDEX shuffled ON users (md5(name)); CLUSTER users USING shuffled");
    protected.db.sql(
        "DO $$ BEGIN FOR n IN 1..1500 LOOP UPDATE users SET name = 'lost' WHERE id = n; COMMIT;
        IF n % 5 = 0 THEN UPDATE users SET visits = 1 WHERE id = 1 + n * 7919 % 2700; COMMIT; END IF; END LOOP; END $$",
    );
    let _ = protected.undo(&newest(&protected), &["--yes"]).ok();
    assert_eq!(protected.db.sql(INTACT), "2700");
    assert_eq!(protected.db.sql("SELECT sum(visits) FROM users"), "300");
}

#[test]
fn batches_are_undone_together_and_the_work_between_them_is_kept() {
    let protected = start("");
    let batches = (0..3).map(|batch| {
        format!(
            "BEGIN; UPDATE users SET name = 'lost' WHERE (id - 1) / 1000 = {batch}; COMMIT;
             BEGIN; UPDATE users SET visits = visits + 1 WHERE id IN (7, 2000); COMMIT;"
        )
    });
    protected.db.sql(&String::from_iter(batches));
    let _ = protected.undo(&newest(&protected), &["--yes"]).ok();
    assert_eq!(protected.db.sql(INTACT), "2700");
    assert_eq!(protected.db.sql("SELECT sum(visits) FROM users"), "6");
}

#[test]
fn a_last_batch_with_scattered_keys_needs_a_decision() {
    let protected = start("");
    protected.db.sql(
        "BEGIN; DELETE FROM users WHERE id <= 1000; COMMIT;
         BEGIN; DELETE FROM users WHERE id BETWEEN 1001 AND 2000; COMMIT;
         BEGIN; DELETE FROM users WHERE id IN (2200, 2400, 2600); COMMIT",
    );
    let id = newest(&protected);
    let unsupported = ErrorKind::Unsupported.exit_code().into();
    let refusal = protected.undo(&id, &["--yes"]).expect_code(unsupported);
    assert!(refusal.stderr.contains("the last batch"), "{refusal:?}");
    assert_eq!(protected.db.sql(INTACT), "697");
    let (_, advised) = refusal.stderr.rsplit_once("--include ").unwrap();
    let last = advised.split_whitespace().next().unwrap();
    let _ = protected.undo(&id, &["--yes", "--include", last]).ok();
    assert_eq!(protected.db.sql(INTACT), "2700");
}

#[test]
fn a_backfill_is_undone_beside_its_new_column_and_after_a_rename() {
    let protected = start("");
    let db = &protected.db;
    db.sql("ALTER TABLE users ADD is_new bool NOT NULL DEFAULT false; UPDATE users SET name = 'lost'");
    let id = newest(&protected);
    db.sql("ALTER TABLE users RENAME name TO title");
    let _ = protected.undo(&id, &["--yes"]).ok();
    assert_eq!(
        db.sql("SELECT count(*) FROM users WHERE title = 'n' || id"),
        "2700"
    );
}

#[test]
fn an_update_of_all_new_rows_of_an_emptied_table_needs_a_decision() {
    let protected = start("");
    let db = &protected.db;
    db.sql("DELETE FROM users");
    let id = newest(&protected);
    db.sql("INSERT INTO users SELECT n, 'new', 2 FROM generate_series(4001, 4020) n");
    db.sql("UPDATE users SET visits = visits * 100");
    protected.wait_protected();
    let unsupported = ErrorKind::Unsupported.exit_code().into();
    assert_reports(
        protected.undo(&id, &["--yes"]),
        unsupported,
        "--convert public.users.visits",
    );
    assert_eq!(db.sql(INTACT), "0");
}

#[test]
fn rows_whose_new_column_has_unknown_values_are_refused() {
    let protected = start("");
    protected
        .db
        .sql("ALTER TABLE users ADD nick text; UPDATE users SET nick = 'a' WHERE id = 1; DELETE FROM users");
    let unsupported = ErrorKind::Unsupported.exit_code().into();
    assert_reports(
        protected.undo(&newest(&protected), &["--yes"]),
        unsupported,
        "its definition changed",
    );
    assert_eq!(protected.db.sql(INTACT), "0");
}

#[test]
fn a_skipped_table_follows_in_a_second_undo() {
    let protected = start("CREATE TABLE notes (id int PRIMARY KEY); INSERT INTO notes VALUES (1)");
    let db = &protected.db;
    db.sql("DELETE FROM users; DELETE FROM notes");
    let id = newest(&protected);
    let _ = protected.undo(&id, &["--yes", "--skip-table", "notes"]).ok();
    db.sql("DELETE FROM users WHERE id = 1");
    let _ = protected.undo(&id, &["--yes"]).ok();
    assert_eq!(db.sql(&format!("SELECT ({INTACT}), (TABLE notes)")), "2699|1");
}

#[test]
fn a_renamed_table_and_the_record_of_its_migration_each_need_a_decision() {
    let protected = start(
        "CREATE TABLE notes (id int PRIMARY KEY); INSERT INTO notes VALUES (1);
         CREATE TABLE schema_migrations (version int PRIMARY KEY)",
    );
    let db = &protected.db;
    db.sql(
        "BEGIN; ALTER TABLE notes RENAME TO memos; DELETE FROM memos; UPDATE users SET name = 'lost';
         INSERT INTO schema_migrations VALUES (1); COMMIT",
    );
    let id = newest(&protected);
    let undo = |more: &[&str]| protected.undo(&id, &[&["--yes"], more].concat());
    let unsupported = ErrorKind::Unsupported.exit_code().into();
    assert_reports(undo(&[]), unsupported, "--skip-table public.memos");
    assert_reports(
        undo(&["--skip-table=memos"]),
        unsupported,
        "record of a migration",
    );
    assert_eq!(db.sql(INTACT), "0");
    let _ = undo(&["--skip-table=memos", "--skip-table=schema_migrations"]).ok();
    assert_eq!(
        db.sql(&format!("SELECT ({INTACT}), (TABLE schema_migrations)")),
        "2700|1"
    );
}

#[test]
fn a_primary_key_that_is_reused_under_another_replica_identity_is_a_conflict() {
    let protected = start(
        "ALTER TABLE users ADD code int UNIQUE; UPDATE users SET code = id;
         ALTER TABLE users ALTER code SET NOT NULL, REPLICA IDENTITY USING INDEX users_code_key",
    );
    protected.db.sql(
        "BEGIN; DELETE FROM users WHERE id <= 1000; COMMIT;
         BEGIN; INSERT INTO users VALUES (7, 'later', 0, 5000); COMMIT;
         BEGIN; DELETE FROM users WHERE id BETWEEN 1001 AND 2000; COMMIT;
         BEGIN; DELETE FROM users WHERE id > 2000; COMMIT",
    );
    let conflict = ErrorKind::Conflict.exit_code().into();
    assert_reports(
        protected.undo(&newest(&protected), &["--yes"]),
        conflict,
        "1 conflict",
    );
    assert_eq!(protected.db.sql("SELECT name FROM users"), "later");
}

#[test]
fn a_table_swap_is_no_event() {
    let protected = start("");
    protected.db.sql(
        "CREATE TABLE fresh (LIKE users INCLUDING ALL); INSERT INTO fresh SELECT * FROM users WHERE id > 9;
         DROP TABLE users; ALTER TABLE fresh RENAME TO users",
    );
    assert!(protected.incidents(&[]).is_empty());
}

#[test]
fn a_swap_with_a_nearly_empty_table_is_a_drop() {
    let protected = start("");
    protected.db.sql(
        "CREATE TABLE fresh (LIKE users INCLUDING ALL); INSERT INTO fresh SELECT * FROM users WHERE id < 9;
         DROP TABLE users; ALTER TABLE fresh RENAME TO users",
    );
    assert_eq!(protected.incidents(&[]).pop().unwrap()["kind"], "drop-table");
    let preview = protected.undo(&newest(&protected), &["--dry-run"]);
    assert!(
        !preview.stderr.contains("--skip-table public.fresh"),
        "{preview:?}"
    );
}

#[test]
fn a_dropped_table_that_was_changed_under_another_name_needs_a_decision() {
    let mut protected = start("");
    protected.cluster.kill_agent(AGENT);
    protected.db.sql(
        "BEGIN; ALTER TABLE users RENAME TO people; COMMIT;
         BEGIN; UPDATE people SET visits = 1 WHERE id = 1; COMMIT; DROP TABLE people",
    );
    protected.cluster.start_agent(AGENT, None);
    let id = newest(&protected);
    assert_reports(
        protected.undo(&id, &["--yes"]),
        ErrorKind::Unsupported.exit_code().into(),
        "--skip-table public.people",
    );
    assert_eq!(protected.db.sql("SELECT to_regclass('users') IS NULL"), "t");
    let _ = protected.undo(&id, &["--yes", "--skip-table=public.people"]).ok();
    assert_eq!(protected.db.sql(INTACT), "2700");
}

#[test]
fn a_dropped_column_comes_back_in_a_table_that_was_renamed_since() {
    let protected = start(
        "CREATE TABLE teams (id int PRIMARY KEY); INSERT INTO teams VALUES (1);
         ALTER TABLE users ADD team int REFERENCES teams; UPDATE users SET team = 1",
    );
    let db = &protected.db;
    db.sql("ALTER TABLE users DROP team");
    let id = newest(&protected);
    db.sql(
        "ALTER TABLE users RENAME TO people; ALTER TABLE teams RENAME TO crews;
         ALTER INDEX teams_pkey RENAME TO crews_pkey; CREATE TABLE teams (id int PRIMARY KEY)",
    );
    let _ = protected.undo(&id, &["--yes"]).ok();
    assert_eq!(db.sql("SELECT sum(team) FROM people"), "2700");
    assert_eq!(
        db.sql("SELECT conrelid::regclass, confrelid::regclass FROM pg_constraint WHERE contype = 'f'"),
        "people|crews"
    );
}

#[test]
fn a_table_that_was_created_again_and_seeded_gets_its_rows_back() {
    let protected = start("");
    protected.db.sql(
        "BEGIN; DROP TABLE users; COMMIT;
         BEGIN; CREATE TABLE users (id int PRIMARY KEY, name text, visits int DEFAULT 0); COMMIT;
         INSERT INTO users VALUES (5000, 'n5000')",
    );
    let _ = protected.undo(&newest(&protected), &["--yes"]).ok();
    assert_eq!(protected.db.sql(INTACT), "2701");
}

#[test]
fn events_are_narrowed_to_a_table_and_its_columns() {
    let protected = start("CREATE TABLE notes (id int PRIMARY KEY)");
    protected.db.sql("ALTER TABLE users DROP visits");
    for (table, count) in [("users", 1), ("public.users", 1), ("notes", 0)] {
        assert_eq!(protected.incidents(&["--table", table]).len(), count, "{table}");
    }
}

#[test]
fn a_new_row_with_the_key_of_a_deleted_one_is_a_conflict() {
    let protected = start("");
    let db = &protected.db;
    db.sql("UPDATE users SET name = 'lost'");
    let id = newest(&protected);
    db.sql("DELETE FROM users WHERE id IN (7, 8)");
    db.sql("INSERT INTO users VALUES (7, 'lost')");
    protected.wait_protected();
    let conflict = ErrorKind::Conflict.exit_code().into();
    assert_reports(protected.undo(&id, &["--yes"]), conflict, "1 conflict");
    assert_eq!(db.sql(INTACT), "0");
}

#[test]
fn an_emptied_table_that_was_renamed_and_has_new_rows_needs_a_decision() {
    let protected = start("");
    let db = &protected.db;
    db.sql("DELETE FROM users");
    let id = newest(&protected);
    db.sql("INSERT INTO users VALUES (4001, 'new', 2), (4002, 'new', 3)");
    db.sql("ALTER TABLE users RENAME TO people; UPDATE people SET visits = visits * 100");
    protected.wait_protected();
    let unsupported = ErrorKind::Unsupported.exit_code().into();
    assert_reports(
        protected.undo(&id, &["--yes"]),
        unsupported,
        "--convert public.users.visits",
    );
    assert_eq!(db.sql("SELECT count(*) FROM people"), "2");
}

#[test]
fn a_new_row_with_the_key_of_one_that_was_deleted_after_a_rename_is_a_conflict() {
    let protected = start("");
    let db = &protected.db;
    db.sql("UPDATE users SET name = 'lost'");
    let id = newest(&protected);
    db.sql("ALTER TABLE users RENAME TO people; DELETE FROM people WHERE id IN (7, 8)");
    protected.wait_protected();
    db.sql("INSERT INTO people VALUES (7, 'lost', 5)");
    protected.wait_protected();
    let conflict = ErrorKind::Conflict.exit_code().into();
    assert_reports(protected.undo(&id, &["--yes"]), conflict, "1 conflict");
    assert_eq!(db.sql("SELECT DISTINCT name FROM people"), "lost");
}
