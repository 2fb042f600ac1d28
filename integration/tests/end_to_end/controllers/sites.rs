//! Members at several sites: planned failover, the witness, and policies that wait for a member's site.

use super::{assert_recovers, assert_verifies, objects};
use holdfast_integration::{
    harness::{Archiving, Cluster, Members, Options, Output, archiving, console::Console, source_document},
    scenario::{self, Scenario},
    seed, wait,
};
use holdfast_net::seed::ControllerIdentity;
use serde_json::{Value, json};
use std::fs;

const FILES: &str = "web1/files";
/// A file of this length fills more than one pack.
const FILE_LEN: usize = 18 << 20;

/// Grows the cluster to `ctl1` and `ctl2` at site `primary`, and `ctl3` at site `standby`.
fn two_sites(cluster: &mut Cluster) -> Members {
    let mut members = Members::of(cluster);
    members.grow_at(cluster, "primary");
    members.grow_at(cluster, "standby");
    members
}

/// Repeats a command until it succeeds. It may be refused while a member catches up or an election runs.
fn ctl_with_retries(cluster: &Cluster, args: &[&str]) -> Output {
    wait::until(&args.join(" "), || {
        Some(cluster.ctl(args)).filter(|output| output.code == 0)
    })
}

/// Repeats a command until it fails with `text`. It must never succeed.
fn assert_refused(cluster: &Cluster, args: &[&str], text: &str) {
    wait::until(text, || {
        let output = cluster.ctl(args);
        assert_ne!(output.code, 0, "{args:?} succeeded");
        output.stderr.contains(text).then_some(())
    });
}

/// Returns an object that maps each site's name to its `field` in `status`.
fn field_by_site(cluster: &Cluster, field: &str) -> Value {
    let status = ctl_with_retries(cluster, &["status", "-o", "json"]).json();
    let sites = status["sites"].as_array().unwrap().iter();
    sites
        .map(|site| (site["name"].as_str().unwrap().to_owned(), site[field].clone()))
        .collect()
}

fn wait_for_leader_at(cluster: &Cluster, site: &str) {
    cluster.wait_for_members(&format!("led from {site}"), |rows| {
        rows.iter()
            .any(|row| row["role"] == "leader" && row["site"] == site)
    });
}

fn wait_for_status(cluster: &Cluster, text: &str) {
    wait::until(text, || {
        cluster
            .ctl(["status", "-o", "wide"])
            .text()
            .contains(text)
            .then_some(())
    });
}

#[test]
fn a_planned_failover_during_backups_loses_nothing() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("planned_failover"), 20);
    let members = two_sites(&mut scenario.cluster);
    let cluster = &scenario.cluster;
    assert_eq!(
        field_by_site(cluster, "on_loss"),
        json!({"primary": "forced", "standby": "automatic"})
    );
    wait_for_status(cluster, "ctl1, ctl2; if lost: needs a forced failover");
    assert_refused(
        cluster,
        &["site", "failover", "nowhere"],
        "site nowhere has no controller",
    );

    for round in 0..seed::count(2, 20) {
        let (command, site): (&[&str], _) = match round % 2 {
            0 => (&["site", "failover", "standby"], "standby"),
            _ => (&["site", "failback"], "primary"),
        };
        scenario.rewrite_blob(FILE_LEN);
        let cluster = &scenario.cluster;
        let processes = members.all.keys().map(|name| members.process(name));
        let marks: Vec<_> = processes.map(|process| (process, process.mark())).collect();
        let backup = cluster.ctl_in_background(&["backup", "run", scenario::SOURCE, "--wait"]);
        wait::until("an upload", || {
            marks
                .iter()
                .find(|(process, mark)| process.announced(*mark, "upload"))
        });
        let _ = ctl_with_retries(cluster, command);
        wait_for_leader_at(cluster, site);
        assert_eq!(field_by_site(cluster, "preferred")[site], true);
        assert_eq!(field_by_site(cluster, "home")["primary"], true);
        let _ = backup.join().unwrap().ok();
        assert!(!scenario.record_new_snapshots().is_empty());
    }

    let cluster = &scenario.cluster;
    cluster.wait_in_sync();
    scenario.assert_all_restore();
    assert_verifies(cluster);
    for id in scenario.recorded_snapshots() {
        assert_recovers(
            cluster,
            &members.all["ctl3"].store_dir,
            &id,
            scenario.root(),
            scenario.expected(&id),
        );
    }
    let _ = ctl_with_retries(cluster, &["site", "assign", "ctl2", "third"]);
    assert_eq!(
        field_by_site(cluster, "on_loss"),
        json!({"primary": "automatic", "standby": "automatic", "third": "automatic"})
    );
}

#[test]
fn two_sites_and_a_witness_survive_the_loss_of_the_primary_site() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("witness"), 20);
    scenario.backup();
    let mut members = Members::of(&mut scenario.cluster);
    members.grow_at(&scenario.cluster, "standby");
    let witness = members.add_witness(&scenario.cluster, "third");
    scenario.rewrite_blob(FILE_LEN);
    scenario.backup();

    let cluster = &scenario.cluster;
    assert_eq!(
        field_by_site(cluster, "on_loss"),
        json!({"primary": "automatic", "standby": "automatic", "third": "automatic"})
    );
    let console = Console::start(cluster);
    wait::until("the console to show the sites", || {
        let text = console.get("/cluster").text();
        let parts = [
            "ctl2 standby",
            "Witness; holds no backup data",
            "third ctl3 – Service continues",
        ];
        parts.iter().all(|part| text.contains(part)).then_some(())
    });
    drop(console);
    assert_refused(cluster, &["site", "failover", "third"], "ctl3 is a witness");
    let _ = ctl_with_retries(cluster, &["site", "min-copies", "2"]);
    // `on_loss` predicts the effect of losing a site. Without the primary site, only one store would be left.
    assert_eq!(field_by_site(cluster, "on_loss")["primary"], "read-only");
    let _ = ctl_with_retries(cluster, &["site", "min-copies", "auto"]);
    members.start(cluster, &witness);
    cluster.wait_in_sync();

    // The standby misses catalog entries but no data, so only the witness can win the next election.
    members.process("ctl2").kill();
    wait_for_status(cluster, "could lose acknowledged data");
    assert_eq!(field_by_site(cluster, "on_loss_now")["primary"], "none");
    assert_refused(cluster, &["site", "failover", "standby"], "ctl2 is unreachable");
    assert_eq!(field_by_site(cluster, "preferred")["primary"], true);
    fs::write(
        cluster.dir().join("policy.yaml"),
        "kind: Policy\nname: acknowledged\n",
    )
    .unwrap();
    let _ = ctl_with_retries(cluster, &["apply", "-f", "policy.yaml"]);
    members.process("ctl1").kill();
    fs::remove_dir_all(&members.all["ctl1"].data_dir).unwrap();
    fs::remove_dir_all(&members.all["ctl1"].store_dir).unwrap();
    let mark = members.process(&witness).mark();
    members.start(cluster, "ctl2");
    wait_for_leader_at(cluster, "standby");
    let is_handover = |line: &str| line.contains("handing leadership over");
    assert!(
        members
            .process(&witness)
            .wait_for_line(mark, wait::TIMEOUT, is_handover)
            .is_some()
    );
    let _ = ctl_with_retries(cluster, &["get", "policies", "acknowledged"]);

    cluster.wait_connected(scenario::AGENT);
    for id in scenario.recorded_snapshots() {
        assert_recovers(
            cluster,
            &members.all["ctl2"].store_dir,
            &id,
            scenario.root(),
            scenario.expected(&id),
        );
    }
    scenario.change();
    let _ = ctl_with_retries(&scenario.cluster, &["backup", "run", scenario::SOURCE, "--wait"]);

    // Leadership returns to the preferred site once it has a member again.
    let cluster = &scenario.cluster;
    wait::until("the removal of ctl1", || {
        let output = cluster.ctl(["cluster", "remove", "ctl1"]);
        (output.code == 0 || output.stderr.contains("there is no member ctl1")).then_some(())
    });
    members.grow_at(cluster, "primary");
    wait_for_leader_at(cluster, "primary");
    cluster.wait_in_sync();
    assert_verifies(cluster);
    assert!(!scenario.record_new_snapshots().is_empty());
    scenario.assert_all_restore();
    let witness = &members.all[&witness];
    assert!(!witness.store_dir.exists());
    assert!(!ControllerIdentity::exists(
        &witness.data_dir.with_file_name("identity")
    ));
}

#[test]
fn acknowledgement_waits_for_a_required_site_to_be_in_sync() {
    let mut world = Archiving::start("");
    let root = world.cluster.dir().join("source");
    fs::create_dir(&root).unwrap();
    fs::write(root.join("file"), "content").unwrap();
    world.cluster.add_agent("web1", &[&root]);
    let files = source_document(FILES, &root, &[]);
    let mut members = two_sites(&mut world.cluster);
    let (cluster, source) = (&world.cluster, archiving::SOURCE);
    cluster.apply(&format!(
        "kind: Policy\nname: both\nafter: [standby]\n---\n{files}policy: both\n---\n\
         kind: Source\nname: {source}\npostgres: {{fast_checkpoint: true}}\npolicy: both\n"
    ));
    world.archive_all();

    members.process("ctl3").kill();
    world.server.execute("CREATE TABLE t AS SELECT 1");
    let segment = world
        .server
        .query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
    world.server.execute("SELECT pg_switch_wal()");
    let is_refusal = |line: &str| line.contains("is waiting for site standby");
    let agent = cluster.agent_process(archiving::AGENT);
    assert!(
        agent.wait_for_line(0, wait::TIMEOUT, is_refusal).is_some(),
        "{}",
        agent.tail(30)
    );
    let ready = format!("pg_wal/archive_status/{segment}.ready");
    assert!(
        world.server.data().join(ready).exists(),
        "WAL was acknowledged without the standby site"
    );

    let job = ctl_with_retries(cluster, &["backup", "run", FILES]).text();
    let state =
        || ctl_with_retries(cluster, &["get", "jobs", job.trim(), "-o", "json"]).rows()[0]["state"].clone();
    wait::until("a visible snapshot", || {
        ctl_with_retries(cluster, &["get", "snapshots", FILES, "-o", "json"])
            .rows()
            .pop()
    });
    wait_for_status(
        cluster,
        "web1/files: site standby has no controller that is in sync",
    );
    assert_ne!(state(), "succeeded");

    members.start(cluster, "ctl3");
    wait::until("the backup to succeed", || (state() == "succeeded").then_some(()));
    world.wait_archived(&segment);
    let root_objects = |name: &str| {
        let mut all = objects(&members.all[name].store_dir);
        all.retain(|path| path.starts_with("roots"));
        all
    };
    let standby = root_objects("ctl3");
    assert!(!standby.is_empty() && standby.is_superset(&(&root_objects("ctl1") & &root_objects("ctl2"))));
}
