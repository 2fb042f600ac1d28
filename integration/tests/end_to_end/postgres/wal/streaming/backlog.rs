//! Tests that commits do not wait for archiving, and that an asynchronous stream keeps up with a busy server.

use super::{CREATE_TABLE, SYNC_NAMES_SETTING, insert_word, restored_words, switch_segment, wait_for};
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Options, Server,
        archiving::{AGENT, SOURCE},
        streaming::SLOT,
        transfers,
    },
    wait,
};
use std::fs;

const PAUSE_FILE: &str = "pause";
/// With `wal_keep_size`, the agent reads the WAL from `pg_wal`.
const READ_FROM_FILES: &str = "fsync = off\nwal_keep_size = 64MB";

fn wait_for_file(fixture: &Archiving, name: &String) {
    wait::until(name, || fixture.archived_names().contains(name).then_some(()));
}

#[test]
fn a_segment_that_is_only_in_the_stream_restores_and_is_archived_after_a_kill() {
    kill_while_archiving("sync");
}

#[test]
fn an_asynchronous_stream_stores_commits_while_it_archives_a_segment() {
    kill_while_archiving("async");
}

fn kill_while_archiving(mode: &str) {
    let cluster = Cluster::start_with(Options {
        env: vec![("HOLDFAST_TEST_PAUSE_ARCHIVE".into(), PAUSE_FILE.into())],
        ..Options::default()
    });
    let mut fixture = Archiving::start_streaming(cluster, mode, "statement_timeout = 100s");
    let (server, pause) = (&fixture.server, fixture.cluster.dir().join(PAUSE_FILE));
    server.execute(CREATE_TABLE);
    if mode == "sync" {
        server.set(SYNC_NAMES_SETTING, SLOT);
    }
    let _ = fixture.cluster.backup(SOURCE).ok();
    wait_for_file(&fixture, &switch_segment(server));

    fs::write(&pause, "").unwrap();
    insert_word(server, "a");
    fixture.wait_streamed();
    let finished = switch_segment(server);
    insert_word(server, "b");
    fixture.wait_streamed();
    wait_for(
        server,
        &format!("pg_walfile_name(restart_lsn + 1) > '{finished}' FROM pg_replication_slots"),
    );
    server.execute("CHECKPOINT");
    wait_for(
        server,
        &format!("NOT EXISTS (SELECT FROM pg_ls_waldir() WHERE name = '{finished}')"),
    );
    fixture.cluster.kill_agent(AGENT);
    assert!(!fixture.archived_names().contains(&finished));
    assert_eq!(restored_words(&fixture, "first", &[]), "ab");

    fs::remove_file(pause).unwrap();
    fixture.cluster.start_agent(AGENT, None);
    insert_word(server, "c");
    fixture.wait_streamed();
    assert!(fixture.archived_names().contains(&finished));
    wait_for_file(&fixture, &switch_segment(server));
    assert_eq!(restored_words(&fixture, "second", &[]), "abc");
}

#[test]
fn an_asynchronous_stream_stores_commits_and_advances_its_slot_under_load() {
    let fixture = Archiving::start_streaming(Cluster::start(), "async", READ_FROM_FILES);
    let server = &fixture.server;
    server.execute(CREATE_TABLE);
    let _ = fixture.cluster.backup(SOURCE).ok();
    transfers::create_tables(server, "");
    let load = fixture.workload(2, 300);
    for (word, expected) in [("a", "a"), ("b", "ab")] {
        let position = server.query("SELECT pg_current_wal_lsn()");
        switch_segment(server);
        wait_for(
            server,
            &format!("restart_lsn > '{position}' FROM pg_replication_slots"),
        );
        insert_word(server, word);
        fixture.wait_streamed();
        assert_eq!(restored_words(&fixture, word, &[]), expected);
    }
    assert!(load.exited().is_none(), "{}", load.tail(10));
}

#[test]
fn the_end_of_a_burst_is_stored_when_the_server_becomes_idle_or_shuts_down() {
    // Fills several segments quickly with small commits, and ends inside one.
    const BURST: &str = "DO $$ BEGIN FOR n IN 1..230 LOOP
        PERFORM pg_logical_emit_message(true, 'burst', repeat('x', 16000)), pg_sleep(0.002); COMMIT; END LOOP; END $$";
    let mut fixture = Archiving::start_streaming(Cluster::start(), "async", READ_FROM_FILES);
    fixture.server.execute(CREATE_TABLE);
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.server.execute(BURST);
    insert_word(&fixture.server, "a");
    fixture.wait_streamed();
    // The next agent compares the server's WAL with the hash in the stream's last record.
    fixture.cluster.kill_agent(AGENT);
    assert_eq!(restored_words(&fixture, "idle", &[]), "a");
    fixture.cluster.start_agent(AGENT, None);
    fixture.wait_streamed();

    fixture.server.execute(BURST);
    insert_word(&fixture.server, "b");
    fixture.server.stop();
    wait_for_words(&fixture, "ab");
}

#[test]
fn the_wal_of_a_server_that_has_stopped_is_stored_to_its_end() {
    let mut fixture = Archiving::start_streaming(Cluster::start(), "async", "wal_keep_size = 64MB");
    fixture.server.execute(CREATE_TABLE);
    let _ = fixture.cluster.backup(SOURCE).ok();
    for (mode, word, expected) in [("fast", "a", "a"), ("immediate", "b", "ab")] {
        fixture.wait_streamed();
        // The agent cannot ask the server for this WAL, which continues in another segment.
        fixture.cluster.agent_process(AGENT).suspend();
        switch_segment(&fixture.server);
        insert_word(&fixture.server, word);
        fixture.server.stop_with(mode);
        fixture.cluster.agent_process(AGENT).resume();
        wait_for_words(&fixture, expected);
        fixture.server.start();
    }
    // The server continues exactly what was stored.
    insert_word(&fixture.server, "c");
    fixture.wait_streamed();
    assert_eq!(restored_words(&fixture, "continued", &[]), "abc");
}

#[test]
fn a_wal_sender_is_replaced_before_it_holds_many_segments_open() {
    // Without `wal_keep_size`, the agent uses a WAL sender.
    let fixture = Archiving::start_streaming(Cluster::start(), "async", "fsync = off");
    let server = &fixture.server;
    server.execute(CREATE_TABLE);
    let _ = fixture.cluster.backup(SOURCE).ok();
    let sender = || {
        server.query(&format!(
            "SELECT max(pid) FROM pg_stat_replication WHERE application_name = '{SLOT}'"
        ))
    };
    let first = sender();
    wait::until("another WAL sender", || {
        switch_segment(server);
        fixture.wait_streamed();
        (sender() != first).then_some(())
    });
    insert_word(server, "a");
    fixture.wait_streamed();
    assert_eq!(restored_words(&fixture, "replaced", &[]), "a");
}

#[test]
fn the_segments_of_a_busy_server_share_pages() {
    const FILL: &str = "DO $$ BEGIN FOR n IN 1..1200 LOOP
        PERFORM pg_logical_emit_message(true, 'fill', repeat(md5(n::text), 500)), pg_sleep(0.002); COMMIT; END LOOP; END $$";
    let fixture = Archiving::start_streaming(Cluster::start(), "async", READ_FROM_FILES);
    fixture.server.execute(CREATE_TABLE);
    let _ = fixture.cluster.backup(SOURCE).ok();
    let agent = fixture.cluster.agent_process(AGENT);
    let count_pages = || {
        agent
            .lines()
            .iter()
            .filter(|line| line.contains("stream-archive"))
            .count()
    };
    let (pages_before, files_before) = (count_pages(), fixture.archived_names().len());
    fixture.server.execute(FILL);
    insert_word(&fixture.server, "a");
    wait_for_file(&fixture, &switch_segment(&fixture.server));
    let (pages, files) = (
        count_pages() - pages_before,
        fixture.archived_names().len() - files_before,
    );
    assert!((1..files).contains(&pages), "{files} files in {pages} pages");
    assert_eq!(restored_words(&fixture, "copy", &[]), "a");
}

#[test]
fn a_journal_that_ends_with_a_file_is_continued_without_a_hole() {
    let base = Server::base();
    let server = Server::init_small(base.path(), "main");
    let fixture = Archiving::start_on(Cluster::start(), base, server, "", "");
    let server = &fixture.server;
    server.execute(CREATE_TABLE);
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.archive_all();
    // These segments are only in `pg_wal`, and a new slot starts after them.
    server.set("archive_command", "true");
    for word in ["a", "b", "c"] {
        insert_word(server, word);
        switch_segment(server);
    }
    server.execute("CHECKPOINT");
    fixture.set_streaming("async", "");
    insert_word(server, "d");
    fixture.wait_streamed();
    assert_eq!(restored_words(&fixture, "copy", &[]), "abcd");
    assert_eq!(fixture.cluster.snapshots(SOURCE).len(), 1);
}

#[test]
fn a_reader_and_its_temporary_slot_share_one_connection() {
    let fixture = Archiving::start_streaming(Cluster::start(), "async", READ_FROM_FILES);
    let server = &fixture.server;
    server.execute(CREATE_TABLE);
    let _ = fixture.cluster.backup(SOURCE).ok();
    for (word, expected) in [("a", "a"), ("b", "ab")] {
        insert_word(server, word);
        fixture.wait_streamed();
        wait_for(
            server,
            "array_agg(pid) = ARRAY(SELECT active_pid FROM pg_replication_slots) FROM pg_stat_replication",
        );
        assert_eq!(restored_words(&fixture, word, &[]), expected);
        server.execute("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_replication");
    }
}

fn wait_for_words(fixture: &Archiving, expected: &str) {
    let mut attempts = 0..;
    wait::until("the last commit to be stored", || {
        let name = format!("{expected}{}", attempts.next()?);
        (restored_words(fixture, &name, &[]) == expected).then_some(())
    });
}
