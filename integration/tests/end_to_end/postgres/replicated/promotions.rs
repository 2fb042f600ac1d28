//! `protect postgres` on a standby that is promoted.

use super::hosts::{Hosts, UNFINISHED};
use holdfast_integration::{
    harness::{Server, exit_code::FINDINGS},
    wait,
};

const NOTES: &str = "SELECT string_agg(note, ' ' ORDER BY id) FROM notes";
const STANDBY_SOURCE: &str = "db2/postgres";

/// A running primary and its standby.
fn pair(base: &std::path::Path) -> (Server, Server) {
    let mut primary = Server::init_small(base, "db1");
    primary.start();
    primary.execute("CREATE TABLE notes (id serial, note text)");
    let mut standby = primary.standby(base, "db2");
    standby.start();
    wait::until("the standby to connect", || {
        (primary.number("SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'") == 1)
            .then_some(())
    });
    (primary, standby)
}

fn note(server: &Server, text: &str) {
    server.execute(&format!("INSERT INTO notes (note) VALUES ('{text}')"));
}

/// Protects only the standby, with the statements that `protect` asks to run on the primary.
fn protect_standby(primary: &Server, standby: &Server) -> Hosts {
    let hosts = Hosts::start(&["db2"]);
    let advice = hosts
        .protect("db2", standby.data(), "")
        .expect_code(UNFINISHED)
        .stderr;
    primary.execute(&advice[advice.find("BEGIN;").unwrap()..]);
    standby.wait_for_replay_of(primary);
    let _ = hosts.protect("db2", standby.data(), "").ok();
    hosts
}

#[test]
fn a_source_that_began_on_a_standby_is_streamed_after_its_promotion() {
    let base = Server::base();
    let (mut db1, db2) = pair(base.path());
    let hosts = protect_standby(&db1, &db2);
    let _ = hosts.ctl("status --check").ok();

    // The stream cannot continue the standby's backup, because it starts in a later segment.
    for text in ["one", "two", "three"] {
        note(&db1, text);
        db1.execute("SELECT pg_switch_wal()");
    }
    db1.stop();
    db2.execute("SELECT pg_promote()");
    note(&db2, "after");
    hosts.await_protected(STANDBY_SOURCE, "db2");
    assert_eq!(hosts.query_copy(STANDBY_SOURCE, NOTES), "one two three after");
}

#[test]
fn repeating_the_set_up_streams_a_source_that_was_registered_without_streaming() {
    let base = Server::base();
    let (mut db1, db2) = pair(base.path());
    let mut hosts = protect_standby(&db1, &db2);
    hosts.cluster.apply(&format!(
        "kind: Source\nname: {STANDBY_SOURCE}\npolicy: standard\npostgres: {{fast_checkpoint: true}}\n"
    ));
    // The restarted agent no longer has a follower, which could open the journal after the promotion.
    hosts.agents.remove("db2");
    hosts.start_agent("db2");
    db1.stop();
    db2.execute("SELECT pg_promote()");

    let _ = hosts.protect("db2", db2.data(), "").ok();
    note(&db2, "after");
    hosts.await_protected(STANDBY_SOURCE, "db2");
    assert_eq!(hosts.query_copy(STANDBY_SOURCE, NOTES), "after");
}

#[test]
fn a_promoted_member_is_protected_only_once_the_source_follows_it() {
    let base = Server::base();
    let (mut db1, db2) = pair(base.path());
    let hosts = Hosts::start(&["db1", "db2 --vault db1"]);
    let _ = hosts.protect("db1", db1.data(), "").ok();
    db2.wait_for_replay_of(&db1);
    let _ = hosts.protect("db2", db2.data(), "").ok();
    hosts.await_node("db2", "ready", true);
    db2.execute("SELECT pg_promote()");
    note(&db2, "after");
    hosts.await_node("db2", "role", "copy");

    let refusal = hosts.protect("db2", db2.data(), "").expect_code(FINDINGS);
    assert!(!refusal.text().contains("is protected"), "{refusal:?}");

    db1.stop();
    hosts.follow_advice(&refusal.stderr);
    let _ = hosts.protect("db2", db2.data(), "").ok();
    hosts.await_protected("db1/postgres", "db2");
    assert_eq!(hosts.query_copy("db1/postgres", NOTES), "after");
}
