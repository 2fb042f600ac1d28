//! `events`, `restore --before`, `undo` and `export` follow the surviving history.

use super::{
    histories::{History, Outage, Step},
    setup::{NOTES, SOURCE, await_true},
};
use holdfast_integration::harness::Server;
use serde_json::Value;

const FILL: &str =
    "CREATE TABLE orders AS SELECT generate_series(1, 2000) AS id; ALTER TABLE orders ADD PRIMARY KEY (id)";
const ACCIDENT: &str = "DELETE FROM orders";
const ORDERS: &str = "SELECT count(*) FROM orders";

fn events(history: &History, kind: &str) -> Vec<Value> {
    let list = history.hosts.ctl(&format!("events {SOURCE} -o json")).ok().json();
    let incidents = list["incidents"].as_array().unwrap().iter();
    incidents.filter(|event| event["kind"] == kind).cloned().collect()
}

fn only_event(history: &History, kind: &str) -> Value {
    let mut found = events(history, kind);
    assert_eq!(found.len(), 1, "{kind}: {found:?}");
    found.remove(0)
}

/// Restores the discarded commits with the advised command, and returns the result of a query.
fn query_discarded(history: &History, query: &str) -> String {
    let event = only_event(history, "discarded-commits");
    let command = event["restore_command"].as_str().unwrap();
    let arguments = command.strip_prefix("holdfastctl restore ").unwrap();
    history
        .hosts
        .query_copy(arguments.strip_suffix(" --to DIR").unwrap(), query)
}

#[test]
fn an_accident_before_a_failback_is_exported_restored_and_undone() {
    let mut history = History::start();
    let snapshots = history
        .hosts
        .ctl(&format!("get snapshots {SOURCE} -o name"))
        .ok()
        .text();
    let first = snapshots.lines().next().unwrap().rsplit('@').next().unwrap();
    history.servers[0].execute(FILL);
    history.servers[0].execute(ACCIDENT);
    history.perform(Step::Failback, 1, Outage::None);
    history.settle();
    history.hosts.back_up(SOURCE);
    history.servers[0].wait_streamed();
    assert_eq!(query_discarded(&history, NOTES), "c0 c1 c2");

    let base = history.base.path();
    let export = base.join("export").display().to_string();
    let _ = history
        .hosts
        .ctl(&format!(
            "export {SOURCE}@{first} --wal-until latest --to {export}"
        ))
        .ok();
    let mut copy = Server::at(&base.join("copy"), &base.join("copy.socket"));
    let _ = history
        .hosts
        .ctl(&format!(
            "recover --kit kit.txt --from {export} {first} --latest --to {}",
            copy.data().display()
        ))
        .ok();
    copy.start();
    await_true(&copy, "SELECT NOT pg_is_in_recovery()");
    assert_eq!(copy.query(NOTES), "c0 c1 c3 c4");

    let accident = only_event(&history, "mass-delete");
    let id = accident["id"].as_str().unwrap();
    assert_eq!(
        history
            .hosts
            .query_copy(&format!("{SOURCE} --before {id}"), ORDERS),
        "2000"
    );
    let into = history.servers[0].connection();
    let _ = history
        .hosts
        .cluster
        .ctl(["undo", SOURCE, id, "--into", &into, "--yes"])
        .ok();
    assert_eq!(history.servers[0].query(ORDERS), "2000");
}

#[test]
fn a_discarded_accident_is_not_offered_for_an_undo() {
    let mut history = History::start();
    history.servers[0].execute(FILL);
    history.perform(Step::Switchover, 1, Outage::None);
    history.settle();
    assert!(events(&history, "discarded-commits").is_empty());

    for standby in [0, 2] {
        history.servers[standby].wait_for_replay_of(&history.servers[1]);
        history.detach(standby);
    }
    history.servers[1].execute(ACCIDENT);
    history.servers[1].wait_streamed();
    history.servers[1].stop_with("immediate");
    history.promote(0);
    history.servers[2].stop();
    history.recreate(2);
    history.rewind(1);
    history.settle();

    assert_eq!(only_event(&history, "mass-delete")["discarded"], true);
    let advice = history.hosts.ctl(&format!("events {SOURCE}")).ok().stderr;
    assert!(advice.contains("--timeline 2 --to DIR"), "{advice}");
    assert!(
        !advice.contains("holdfastctl undo") && !advice.contains("--before"),
        "{advice}"
    );
    assert_eq!(query_discarded(&history, ORDERS), "0");
}

#[test]
fn an_undo_that_a_failover_has_discarded_does_not_count() {
    let mut history = History::start();
    history.servers[0].execute(FILL);
    history.servers[0].execute(ACCIDENT);
    history.servers[0].wait_streamed();
    for standby in [1, 2] {
        history.servers[standby].wait_for_replay_of(&history.servers[0]);
        history.detach(standby);
    }
    let accident = only_event(&history, "mass-delete");
    let into = history.servers[0].connection();
    let undo = [
        "undo",
        SOURCE,
        accident["id"].as_str().unwrap(),
        "--into",
        &into,
        "--yes",
    ];
    let _ = history.hosts.cluster.ctl(undo).ok();
    history.servers[0].wait_streamed();
    assert!(only_event(&history, "mass-delete")["undone_at"].is_string());

    history.servers[0].stop_with("immediate");
    history.promote(1);
    history.servers[2].stop();
    history.recreate(2);
    history.rewind(0);
    history.settle();
    assert!(only_event(&history, "mass-delete")["undone_at"].is_null());
}
