//! Tests increments over the replication protocol, and the full transfers that replace them.

use super::{Backup, Fixture, REPLICATION, check_missed_page};
use holdfast_integration::{
    harness::{Server, archiving::SOURCE, entries},
    wait,
};
use std::fs;

/// Takes a backup, and asserts that it is an increment that restores the server's files.
fn take_increment(fixture: &Fixture) -> Backup {
    let backup = fixture.back_up();
    assert!(backup.is_increment(), "{}", backup.note);
    fixture.assert_equals_server(&backup);
    backup
}

/// Takes a backup, and asserts that it transfers every file for this reason.
fn take_full(fixture: &Fixture, reason: &str) {
    let backup = fixture.back_up();
    assert!(
        !backup.is_increment() && backup.note.contains(reason),
        "{}",
        backup.note
    );
    fixture.assert_equals_server(&backup);
}

/// Takes a checkpoint, and waits until the WAL before it is summarised.
fn summarize(server: &Server) {
    server.execute("CHECKPOINT");
    let is_done =
        "SELECT summarized_lsn >= (pg_control_checkpoint()).redo_lsn FROM pg_get_wal_summarizer_state()";
    wait::until("the WAL summaries", || {
        (server.query(is_done) == "t").then_some(())
    });
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn a_missed_page_is_found_by_the_next_full_transfer() {
    // The table must be much larger than the small files, which are always transferred.
    check_missed_page(18, REPLICATION, 24_000);
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn a_table_that_grows_after_a_truncation_keeps_no_old_pages() {
    let fixture = Fixture::start_with(18, REPLICATION, &[]);
    let server = &fixture.world.server;
    fixture.create_table(3000);
    for name in ["early", "late"] {
        server.execute(&format!(
            "CREATE TABLE {name} AS SELECT i, repeat('x', 200) AS pad FROM generate_series(1, 12000) i"
        ));
    }
    server.execute("VACUUM FREEZE");
    let _ = fixture.back_up();
    // The second truncation is summarised only when the backup has started, so the agent must start again.
    for (name, is_summarized) in [("early", true), ("late", false)] {
        server.execute(&format!("DELETE FROM {name} WHERE i > 3000"));
        server.execute(&format!("VACUUM {name}"));
        if is_summarized {
            summarize(server);
        }
        // `COPY` adds many pages at once, and leaves the last ones empty without logging them.
        server.execute(&format!("COPY {name} (i) FROM PROGRAM 'seq 30000'"));
        let _ = take_increment(&fixture);
    }
    let mut copy = fixture.restore(&take_increment(&fixture).id);
    copy.start();
    assert_eq!(
        copy.number("SELECT count(*) FROM (TABLE early UNION ALL TABLE late) both_tables"),
        66_000
    );
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn any_doubt_causes_a_full_transfer_in_the_same_job() {
    let mut fixture = Fixture::start_with(18, REPLICATION, &[]);
    let server = &fixture.world.server;
    fixture.create_table(1000);
    let _ = fixture.back_up();
    fixture.change_page(1);
    let increment = take_increment(&fixture);
    let selector = format!("{SOURCE}@{}", increment.id);
    let label = fixture
        .world
        .cluster
        .ctl(["cat", &selector, "/postgresql/backup/backup_label"]);
    assert!(!label.ok().text().contains("INCREMENTAL"));

    // The server refuses the command.
    fixture.change_page(2);
    summarize(server);
    for summary in entries(&server.data().join("pg_wal/summaries")) {
        fs::remove_file(summary).unwrap();
    }
    take_full(&fixture, "WAL summaries are required");
    let _ = take_increment(&fixture);

    // The WAL has no checkpoint at the parent's start, as after a virtual machine was reverted. A summary's name
    // consists of its timeline, start and end.
    summarize(server);
    for summary in entries(&server.data().join("pg_wal/summaries")) {
        let name = summary.file_name().unwrap().to_str().unwrap();
        let start = u64::from_str_radix(&name[8..24], 16).unwrap() - 8;
        let earlier = summary.with_file_name(format!("{}{start:016X}{}", &name[..8], &name[24..]));
        fs::hard_link(&summary, earlier).unwrap();
        fs::remove_file(&summary).unwrap();
    }
    take_full(&fixture, "does not continue the previous backup");
    let _ = take_increment(&fixture);

    // The agent abandons the transfer.
    let stray = server.data().join("base/5/INCREMENTAL.4000000");
    fs::copy(server.data().join("PG_VERSION"), &stray).unwrap();
    Server::chown_all(&stray);
    fixture.change_page(3);
    take_full(&fixture, "an incremental file is damaged");
    fs::remove_file(stray).unwrap();

    // A snapshot of either method can be the parent for the other.
    for method in ["local", REPLICATION] {
        fixture.method = method;
        fixture.configure("");
        fixture.change_page(4);
        let _ = take_increment(&fixture);
    }

    fixture.world.server.set("summarize_wal", "off");
    take_full(&fixture, "ALTER SYSTEM SET summarize_wal = on");
    assert_eq!(fixture.world.server.query("SHOW summarize_wal"), "off");
    assert!(fixture.suspects().is_empty());
}
