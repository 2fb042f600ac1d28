//! Flushes in a Redis server that remains in use.

use super::{
    code,
    files::{counts, events, marks, run_advice},
};
use crate::sources::redis::{SOURCE, assert_reports, ctl};
use holdfast_core::ErrorKind;
use holdfast_integration::{
    harness::{
        Cluster, Output,
        exit_code::INVALID,
        redis::{RestoredServer, Server},
    },
    wait,
};
use serde_json::Value;
use std::{fs, path::Path};

#[test]
fn flushes_are_undone_and_later_writes_are_kept() {
    let mut cluster = Cluster::start();
    let server = Server::start(&cluster.dir().join("redis"), "--repl-backlog-size 16mb");
    let twin = Server::start(&cluster.dir().join("twin"), "");
    cluster.add_redis_agent(&format!("[redis.main]\nurl = '{}'", server.url));
    cluster.apply_redis(SOURCE, "continuous: true");
    let unused = cluster.dir().join("unused");
    wait::until("the first base", || {
        let preview = ctl(
            &cluster,
            &format!("restore {SOURCE} --dry-run --to {}", unused.display()),
        );
        preview.text().contains("would replay").then_some(())
    });

    flush_between_writes(&server, &twin);
    let first = stored_events(&cluster, &server, 3).remove(0);

    let preview = refusals_change_nothing(&cluster, &server, &twin, &first);
    let restored = undo_skips_recreated_keys(&cluster, &server, &twin, &first, &preview);
    let repeated = repeated_undo_changes_nothing(&cluster, &server, &first, restored);
    let _old = advice_recovers_the_old_values(&cluster, &server, &repeated, &unused);

    let complete = server.digest();
    server.run("FLUSHALL");
    let _ = undo(
        &cluster,
        &server,
        &stored_events(&cluster, &server, 6)[4],
        "--yes",
    )
    .ok();
    server.assert_data(&complete, "a");

    agent_refuses_a_restarted_counter(&cluster, &server, &complete);
}

/// The twin receives the same writes, but no flush.
fn flush_between_writes(server: &Server, twin: &Server) {
    let both = |commands: &str| [server, twin].map(|server| server.run(commands));
    server.populate(0, "a");
    twin.populate(0, "a");
    both("SET early 1; DEL early; SET session 1; SET changed 1; SELECT 3; SET other 1; SET spare 1");
    server.run("RPUSH queue[1] old1 old2; FLUSHDB");
    both("SET between 1; SET changed 2");
    server.run("FLUSHDB");
    both("RPUSH queue[1] new; SET later 1; SET session 2; DEL session; SELECT 3; DEL spare");
}

fn refusals_change_nothing(cluster: &Cluster, server: &Server, twin: &Server, first: &str) -> Value {
    let refused = ctl(
        cluster,
        &format!("undo {SOURCE} {first} --into {} --yes", twin.url),
    );
    assert_reports(refused, code(ErrorKind::Conflict), "not the event's server");
    let damaged = server.digest();
    assert_reports(
        undo(cluster, server, first, "--yes"),
        code(ErrorKind::Conflict),
        "--skip-conflicts",
    );
    let preview = undo(cluster, server, first, "--dry-run --skip-conflicts -o json")
        .ok()
        .json();
    assert_reports(undo(cluster, server, first, "--skip-conflicts"), INVALID, "--yes");
    server.run("ACL SETUSER default -publish");
    assert_reports(
        undo(cluster, server, first, "--yes --skip-conflicts"),
        code(ErrorKind::Denied),
        "holdfast:undo",
    );
    server.run("ACL SETUSER default +publish");
    assert_eq!(server.digest(), damaged);
    preview
}

fn undo_skips_recreated_keys(
    cluster: &Cluster,
    server: &Server,
    twin: &Server,
    first: &str,
    preview: &Value,
) -> u64 {
    let conflicts = cluster.dir().join("conflicts");
    let undone = undo(
        cluster,
        server,
        first,
        &format!(
            "--yes --skip-conflicts -o json --conflicts {}",
            conflicts.display()
        ),
    );
    let undone = undone.ok().json();
    server.assert_data(&twin.digest(), "a");
    assert_eq!(counts(&undone), counts(preview));
    let [restored, _, recreated] = counts(&undone);
    assert_eq!(recreated, 2);
    let listed = fs::read_to_string(conflicts).unwrap();
    assert!(
        listed.contains("\"queue[1]\"") && listed.contains("\"changed\""),
        "{listed}"
    );
    restored
}

/// A restored key that has been consumed stays absent.
fn repeated_undo_changes_nothing(cluster: &Cluster, server: &Server, first: &str, restored: u64) -> Value {
    server.run("LTRIM {a}list 1 0");
    let _ = stored_events(cluster, server, 4);
    assert_eq!(marks(cluster, SOURCE, first), [true, false]);
    let consumed = server.digest();
    let repeated = undo(cluster, server, first, "--yes --skip-conflicts -o json")
        .ok()
        .json();
    assert!(
        matches!(counts(&repeated), [0, already, 1] if already == restored),
        "{repeated}"
    );
    assert_eq!(server.digest(), consumed);
    repeated
}

fn advice_recovers_the_old_values(
    cluster: &Cluster,
    server: &Server,
    repeated: &Value,
    unused: &Path,
) -> RestoredServer {
    let old = cluster.dir().join("old");
    run_advice(cluster, &repeated["notes"], "to read the old values", &old);
    let old = RestoredServer::at(&old);
    assert_eq!(
        old.0.query::<Vec<String>>("LRANGE queue[1] 0 -1"),
        ["old1", "old2"]
    );
    run_advice(cluster, &repeated["notes"], "to overwrite one", unused);
    assert_eq!(
        server.query::<Vec<String>>("LRANGE queue[1] 0 -1"),
        ["old1", "old2"]
    );
    old
}

fn agent_refuses_a_restarted_counter(cluster: &Cluster, server: &Server, complete: &str) {
    super::allow_undo(cluster, SOURCE, &[]);
    server.run("SET counter 500; FLUSHALL; INCR counter");
    let ids = stored_events(cluster, server, 8);
    assert_eq!(marks(cluster, SOURCE, &ids[4]), [false, true]);
    assert_eq!(marks(cluster, SOURCE, &ids[6]), [false, false]);
    let on_agent = format!("undo {SOURCE} {} --yes", ids[6]);
    assert_reports(
        ctl(cluster, &on_agent),
        code(ErrorKind::Conflict),
        "a number below the old one",
    );
    server.run("SET counter 500");
    let _ = ctl(cluster, &on_agent).ok();
    server.run("DEL counter");
    server.assert_data(complete, "a");
}

/// A flush of an unused database shows how far the stream is stored.
fn stored_events(cluster: &Cluster, server: &Server, count: usize) -> Vec<String> {
    server.run("SELECT 9; SET marker 1; FLUSHDB");
    wait::until("the stream", || {
        Some(events(cluster, SOURCE)).filter(|ids| ids.len() == count)
    })
}

fn undo(cluster: &Cluster, server: &Server, id: &str, options: &str) -> Output {
    ctl(
        cluster,
        &format!("undo {SOURCE} {id} --into {} {options}", server.url),
    )
}
