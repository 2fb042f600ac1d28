//! Tests that a job which truncates a table during every dump does not prevent the backup.

use super::{Protected, SOURCE, contents};
use crate::postgres::dump::back_up_blocked;
use holdfast_integration::{harness::managed::DATABASE, wait};

/// The dump is blocked in `documents`, which it would otherwise read first.
const SCHEMA: &str = "
    CREATE TABLE documents (id int PRIMARY KEY, body text); ALTER TABLE documents ALTER body SET STORAGE EXTERNAL;
    INSERT INTO documents SELECT n, repeat('x', 10000) FROM generate_series(1, 3) n;
    CREATE TABLE vehicles (id int PRIMARY KEY); INSERT INTO vehicles VALUES (1), (2);
    CREATE TABLE positions (vehicle int PRIMARY KEY REFERENCES vehicles)";

#[test]
fn a_repeated_dump_reads_the_truncated_table_first_and_releases_it() {
    let protected = Protected::start(SCHEMA);
    let (cluster, db) = (&protected.cluster, &protected.db);
    let reload = |vehicle: u32| {
        db.sql(&format!(
            "SET lock_timeout = '50s'; TRUNCATE positions; INSERT INTO positions VALUES ({vehicle})"
        ));
    };
    let status = || cluster.ctl(["status"]).text();
    let earlier = cluster.snapshots(SOURCE);

    let backup = back_up_blocked(cluster, db, DATABASE, "documents", |first_attempt| {
        reload(1);
        wait::until("status to name the table", || {
            status().contains("locks public.positions").then_some(())
        });
        db.wait_for_session(&format!(
            "wait_event_type = 'Lock' AND query LIKE 'COPY%' AND pid <> {first_attempt}"
        ));
        reload(2);
        db.end_held_sessions();
    });
    let _ = backup.ok();

    // An attempt that had yielded to the second reload would have been repeated, and would have its row.
    let mut snapshots = cluster.snapshots(SOURCE);
    snapshots.retain(|id| !earlier.contains(id));
    let snapshot = format!("{SOURCE}@{}", snapshots[0]);
    let into = db.connection();
    let restore = [
        "restore",
        &snapshot,
        "--into",
        &into,
        "--database",
        DATABASE,
        "--as",
        "copy",
    ];
    let _ = cluster.ctl(restore).ok();
    assert_eq!(db.query_in("copy", "TABLE positions"), "1");
    protected.assert_restores(&protected.wait_protected(), &contents(db, DATABASE));
    wait::until("the warning to disappear", || {
        (!status().contains("locks public.positions")).then_some(())
    });
}

#[test]
fn a_dump_is_repeated_if_a_table_is_reloaded_between_its_snapshot_and_its_lock() {
    let protected = Protected::start(SCHEMA);
    let (cluster, db) = (&protected.cluster, &protected.db);
    let earlier = cluster.snapshots(SOURCE);
    let _job = db.hold(
        DATABASE,
        "TRUNCATE positions; INSERT INTO positions VALUES (1);
         DO 'BEGIN WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND relation = ''positions''::regclass) LOOP
         PERFORM pg_sleep(0.05); END LOOP; END'; COMMIT",
    );
    db.wait_for_session("wait_event = 'PgSleep'");
    let _ = cluster.backup(SOURCE).ok();
    db.end_held_sessions();

    let mut snapshots = cluster.snapshots(SOURCE);
    snapshots.retain(|id| !earlier.contains(id));
    let snapshot = format!("{SOURCE}@{}", snapshots[0]);
    let into = db.connection();
    let restore = [
        "restore",
        &snapshot,
        "--into",
        &into,
        "--database",
        DATABASE,
        "--as",
        "copy",
    ];
    let _ = cluster.ctl(restore).ok();
    assert_eq!(db.query_in("copy", "TABLE positions"), "1");
}
