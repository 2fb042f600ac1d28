//! Tests what the stream does when the server's settings change, with and without a restart.

use super::{CREATE_TABLE, insert_word, restored_words, wait_for, wait_for_status};
use holdfast_integration::{
    harness::{
        Archiving, Cluster,
        archiving::SOURCE,
        exit_code::{FINDINGS, NOT_FOUND},
    },
    wait,
};
use std::fs;

fn start() -> Archiving {
    let fixture = Archiving::start_streaming(Cluster::start(), "async", "fsync = off\nwal_keep_size = 64MB");
    fixture.server.execute(CREATE_TABLE);
    let _ = fixture.cluster.backup(SOURCE).ok();
    insert_word(&fixture.server, "a");
    fixture.wait_streamed();
    fixture
}

fn restart(fixture: &mut Archiving, settings: &str) {
    fixture.server.stop();
    fixture.server.configure(settings);
    fixture.server.start();
}

fn job_count(fixture: &Archiving) -> usize {
    fixture
        .cluster
        .ctl(["get", "jobs", "-o", "json"])
        .ok()
        .rows()
        .len()
}

#[test]
fn an_ordinary_restart_needs_no_backup() {
    let mut fixture = start();
    restart(&mut fixture, "");
    insert_word(&fixture.server, "b");
    fixture.wait_streamed();
    assert_eq!(restored_words(&fixture, "copy", &[]), "ab");
    assert_eq!(job_count(&fixture), 1);
}

#[test]
fn a_period_with_minimal_wal_is_reported_and_refused_until_the_next_backup() {
    let mut fixture = start();
    // Backups fail while this file exists.
    let obstacle = fixture.path("obstacle");
    fs::write(&obstacle, "").unwrap();
    fixture.reconfigure(|text| format!("{text}\n[hooks.main]\npre = 'test ! -e {obstacle:?}'\n"));
    restart(&mut fixture, "wal_level = minimal\nmax_wal_senders = 0");
    insert_word(&fixture.server, "b");
    restart(&mut fixture, "wal_level = replica\nmax_wal_senders = 10");
    fixture.wait_streamed();
    wait_for_status(&fixture, "wal_level was minimal");
    let _ = fixture.cluster.ctl(["status", "--check"]).expect_code(FINDINGS);

    let refused = fixture
        .cluster
        .restore(SOURCE, &fixture.path("refused"))
        .expect_code(NOT_FOUND);
    let (_, rest) = refused.stderr.split_once("cannot pass the record at ").unwrap();
    let (position, _) = rest.split_once(',').unwrap();
    assert_eq!(restored_words(&fixture, "before", &["--lsn", position]), "a");

    wait::until("the requested backup", || (job_count(&fixture) > 1).then_some(()));
    fs::remove_file(obstacle).unwrap();
    wait::until("a backup", || {
        (fixture.cluster.backup(SOURCE).code == 0).then_some(())
    });
    assert_eq!(restored_words(&fixture, "after", &[]), "ab");
}

#[test]
fn the_slot_becomes_permanent_once_it_has_a_limit() {
    let fixture = start();
    fixture.server.set("max_slot_wal_keep_size", "32MB");
    wait_for(
        &fixture.server,
        "EXISTS (SELECT FROM pg_replication_slots WHERE NOT temporary)",
    );
    insert_word(&fixture.server, "b");
    fixture.wait_streamed();
    assert_eq!(restored_words(&fixture, "copy", &[]), "ab");
}
