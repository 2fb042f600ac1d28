//! Tests what ends a recoverable range and what does not, and that no replication slot is left behind.

use super::{AGENT, NOT_RECOVERABLE, Protected, SOURCE, contents, options};
use holdfast_integration::{
    harness::{
        Cluster,
        exit_code::PARTIAL,
        managed::{DATABASE, Flavor, Managed},
        stdout_of,
    },
    wait,
};
use std::{fs, process::Command};

const SCHEMA: &str = "CREATE TABLE orders (id serial PRIMARY KEY, note text); CREATE TABLE visits (page int); \
    CREATE TABLE counts (id int PRIMARY KEY); CREATE TABLE log (line text); INSERT INTO visits VALUES (1)";
/// Larger than a change may be, but small in the WAL.
const LARGE_TEXT: &str = "repeat('x', 33 << 20)";

fn start(flavor: Flavor, variable: Option<(&str, &str)>) -> Protected {
    let db = Managed::new(flavor, 15, "");
    db.sql(SCHEMA);
    let mut options = options(&db);
    if let Some((name, value)) = variable {
        options.env.retain(|(existing, _)| existing != name);
        options.env.push((name.into(), value.into()));
    }
    Protected::on(Cluster::start_with(options), db, "exclude_tables: [log]")
}

fn wait_for_gap(protected: &Protected, reason: &str) {
    let found = wait::poll(wait::TIMEOUT, || {
        protected.journal().to_string().contains(reason).then_some(())
    });
    assert!(
        found.is_some(),
        "no gap mentions {reason:?}: {}",
        protected.journal()
    );
}

fn wait_for_no_slot(db: &Managed) {
    let count = || db.number("SELECT count(*) FROM pg_replication_slots");
    assert!(
        wait::poll(wait::TIMEOUT, || (count() == 0).then_some(())).is_some(),
        "a slot remains"
    );
}

/// Writes while nothing is stored, and returns a time after that.
fn write_unseen(db: &Managed) -> String {
    db.sql("INSERT INTO orders (note) VALUES ('unseen')");
    db.now()
}

#[test]
fn a_change_that_cannot_be_replayed_affects_only_its_table() {
    let protected = start(Flavor::Rds, Some(("HOLDFAST_TEST_NEW_RANGE_MS", "3600000")));
    let check = protected.cluster.ctl(["check", SOURCE]);
    let report = format!("{}{}", String::from_utf8_lossy(&check.stdout), check.stderr);
    let remedy = "ALTER TABLE public.visits REPLICA IDENTITY FULL";
    assert!(
        report.contains(remedy) && report.contains("bounds its WAL at 1GB"),
        "{report}"
    );
    assert!(
        !report.contains("public.log") && !report.contains("public.orders"),
        "{report}"
    );

    // None of this ends the range.
    for statement in [
        &format!("INSERT INTO log VALUES ({LARGE_TEXT}); DELETE FROM log"),
        "SELECT pg_logical_emit_message(true, 'holdfast', '1 1 1')",
        "TRUNCATE counts; INSERT INTO counts VALUES (1); CREATE TEMP TABLE scratch (id serial PRIMARY KEY)",
        "VACUUM (FULL, ANALYZE) orders",
    ] {
        protected.db.sql(statement);
    }
    let before = protected.db.now();
    protected.wait_recoverable(&before);

    // The first such change is followed by a copy of its table. The next one waits for the pause after that copy.
    let (db, dumps) = (&protected.db, protected.cluster.snapshots(SOURCE).len());
    db.sql("UPDATE visits SET page = 2");
    wait::until("a copy of the table", || {
        let plan = protected.dry_run(&protected.wait_protected());
        (!(plan.text() + &plan.stderr).contains(remedy)).then_some(())
    });
    db.sql(&format!("UPDATE visits SET page = 3; INSERT INTO counts VALUES (2); INSERT INTO orders (note) VALUES ({LARGE_TEXT})"));
    let time = db.now();
    protected.wait_recoverable(&time);
    let restore = |options: &[&str]| protected.restore_as("partial", &[&["--at", &time], options].concat());
    let _ = restore(&["--dry-run"]).expect_code(PARTIAL);
    let _ = restore(&["--dry-run", "--accept-loss"]).ok();
    let _ = protected.dry_run(&time).expect_code(PARTIAL);
    let restore = restore(&[]).expect_code(PARTIAL);
    let status = protected.cluster.ctl(["status", "-o", "json"]);
    for report in [restore, status].map(|output| output.text() + &output.stderr) {
        assert!(
            report.contains(remedy) && report.contains("public.orders exceeds 32 MiB"),
            "{report}"
        );
    }
    let state = "SELECT (TABLE visits), (SELECT sum(id) FROM counts), (SELECT count(*) FROM orders)";
    assert_eq!(db.query_in("partial", state), "2|3|0");
    let into = format!("{} dbname={DATABASE}", db.connection());
    let table = [
        "restore",
        SOURCE,
        "--at",
        &time,
        "--into",
        &into,
        "--table",
        "public.visits",
        "--as",
        "old",
    ];
    let refusal = protected.cluster.ctl(table).expect_code(NOT_RECOVERABLE);
    assert!(refusal.stderr.contains("--accept-loss"), "{}", refusal.stderr);

    db.sql(&format!("{remedy}; TRUNCATE orders"));
    db.sql(
        "ALTER TABLE orders SET UNLOGGED; INSERT INTO orders DEFAULT VALUES; ALTER TABLE orders SET LOGGED",
    );
    protected.wait_protected();
    db.sql("UPDATE visits SET page = 4");
    protected.assert_restores(&protected.wait_protected(), &contents(db, DATABASE));
    assert_eq!(protected.dry_run(&before).code, 0);
    assert_eq!(protected.cluster.snapshots(SOURCE).len(), dumps);
}

#[test]
fn a_server_that_was_reset_to_a_snapshot_of_its_disk_ends_the_range() {
    let mut protected = start(Flavor::Rds, None);
    let (data, saved) = (protected.db.data().to_owned(), protected.db.dir().join("saved"));
    protected.db.stop_with("fast");
    stdout_of(Command::new("cp").arg("-a").args([&data, &saved]));
    protected.db.start();
    protected
        .db
        .sql("INSERT INTO counts SELECT generate_series(1, 100)");
    protected.wait_protected();
    protected.cluster.kill_agent(AGENT);
    protected.db.stop_with("fast");
    fs::remove_dir_all(&data).unwrap();
    stdout_of(Command::new("mv").args([&saved, &data]));
    protected.db.start();
    protected.db.sql("INSERT INTO counts VALUES (500)");
    protected
        .db
        .execute("SELECT pg_logical_emit_message(true, 'filler', repeat('x', 5000000))");
    let unseen = write_unseen(&protected.db);
    protected.cluster.start_agent(AGENT, None);
    protected.assert_restores(&protected.wait_protected(), &contents(&protected.db, DATABASE));
    assert_eq!(protected.dry_run(&unseen).code, NOT_RECOVERABLE);
}

#[test]
fn a_table_that_was_emptied_while_unlogged_is_copied_again() {
    let mut protected = start(Flavor::Rds, None);
    for is_agent_running in [true, false] {
        protected.db.sql("INSERT INTO counts VALUES (1)");
        protected.wait_protected();
        if !is_agent_running {
            protected.cluster.kill_agent(AGENT);
        }
        // This is one transaction, so no probe sees the unlogged table.
        protected
            .db
            .sql("ALTER TABLE counts SET UNLOGGED; DELETE FROM counts; ALTER TABLE counts SET LOGGED");
        if !is_agent_running {
            protected.cluster.start_agent(AGENT, None);
        }
        wait_for_gap(&protected, "public.counts was rewritten");
        protected.assert_restores(&protected.wait_protected(), &contents(&protected.db, DATABASE));
    }
}

#[test]
fn a_subscription_ends_the_range_and_prevents_the_next() {
    let protected = start(Flavor::Rds, None);
    let db = &protected.db;
    db.query_in(
        DATABASE,
        "CREATE SUBSCRIPTION feed CONNECTION 'dbname=unused' PUBLICATION unused WITH (connect = false, slot_name = NONE)",
    );
    let subscribed = write_unseen(db);
    wait_for_no_slot(db);
    let check = protected.cluster.ctl(["check", SOURCE]);
    let report = check.text() + &check.stderr;
    assert!(report.contains("subscription feed"), "{report}");

    db.query_in(DATABASE, "DROP SUBSCRIPTION feed");
    protected.wait_protected();
    assert_eq!(protected.dry_run(&subscribed).code, NOT_RECOVERABLE);
}

#[test]
fn a_lost_slot_or_a_failover_ends_the_range_and_ending_the_stream_drops_the_slot() {
    let mut protected = start(Flavor::Rds, None);
    for (action, reason) in [
        (
            "pg_replication_slot_advance(slot_name, pg_current_wal_lsn())",
            "was advanced",
        ),
        ("pg_drop_replication_slot(slot_name)", "slot was lost"),
    ] {
        protected.cluster.kill_agent(AGENT);
        let unseen = write_unseen(&protected.db);
        wait::until("the slot to be released", || {
            (protected
                .db
                .number("SELECT count(*) FROM pg_replication_slots WHERE active")
                == 0)
                .then_some(())
        });
        protected
            .db
            .query_in(DATABASE, &format!("SELECT {action} FROM pg_replication_slots"));
        protected.cluster.start_agent(AGENT, None);
        wait_for_gap(&protected, reason);
        protected.wait_protected();
        assert_eq!(protected.dry_run(&unseen).code, NOT_RECOVERABLE, "{action}");
    }

    // A slot that may no longer be read is dropped.
    protected.db.set("synchronous_standby_names", "*");
    wait_for_gap(&protected, "as a synchronous standby");
    wait_for_no_slot(&protected.db);
    protected.db.set("synchronous_standby_names", "");
    protected.wait_protected();

    // The stream does not delay a shutdown. The slot survives this promotion, as it does where slots are replicated.
    protected.db.stop_with("fast");
    protected.cluster.kill_agent(AGENT);
    std::fs::write(protected.db.data().join("standby.signal"), "").unwrap();
    protected.db.start();
    protected.db.execute("SELECT pg_promote()");
    let unseen = write_unseen(&protected.db);
    protected.cluster.start_agent(AGENT, None);
    wait_for_gap(&protected, "failed over");
    protected.assert_restores(&protected.wait_protected(), &contents(&protected.db, DATABASE));
    assert_eq!(protected.dry_run(&unseen).code, NOT_RECOVERABLE);

    protected.cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres_dump: {{databases: [{DATABASE}]}}\n"
    ));
    wait_for_no_slot(&protected.db);
}

#[test]
fn a_temporary_slot_is_dropped_at_its_bound_and_markers_wait_for_no_standby() {
    let protected = start(Flavor::Azure, Some(("HOLDFAST_TEST_SLOT_BYTES", "16000000")));
    let db = &protected.db;
    assert_eq!(
        db.query("SELECT bool_and(temporary) FROM pg_replication_slots"),
        "t"
    );
    db.set("synchronous_standby_names", "absent");
    protected.wait_protected();
    db.set("synchronous_standby_names", "");

    // An open transaction keeps the slot from advancing.
    let _session = db.hold(DATABASE, "INSERT INTO visits VALUES (2)");
    db.wait_for_session("backend_xid IS NOT NULL AND application_name = 'held'");
    db.execute("SELECT pg_logical_emit_message(true, 'filler', repeat('x', 20000000))");
    wait_for_gap(&protected, "was dropped, because it retained more than");
    db.end_held_sessions();
    protected.wait_protected();
}
