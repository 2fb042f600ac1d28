//! Tests that one store and the recovery kit are enough to restore everything, even if the store lost a file or the
//! controller is new. An incomplete copy of the store is reported.
//!
//! The tests run `doctor` to wait until the catalog backup is written.

use holdfast_integration::{
    harness::{Archiving, Cluster, Options, Output, Server, archiving, exit_code::FINDINGS},
    scenario::{AGENT, SOURCE, Scenario},
    seed,
};
use std::{
    fs,
    path::{Path, PathBuf},
};

pub(crate) fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut all: Vec<_> = paths
        .flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] })
        .collect();
    all.sort();
    all
}

/// Runs `holdfastctl` with `--from` set to the cluster's store and with `--kit`.
pub(crate) fn with_kit(cluster: &Cluster, kit: &Path, args: &[&str]) -> Output {
    let store = cluster.store_dir();
    cluster.ctl(
        args.iter()
            .chain(&["--from", store.to_str().unwrap(), "--kit", kit.to_str().unwrap()]),
    )
}

fn recover_list(cluster: &Cluster) -> Output {
    with_kit(cluster, &cluster.kit(), &["recover", "--list"])
}

/// Deletes all controller state except the store, and initialises a new cluster on that store. Returns the path of the
/// old kit.
pub(crate) fn reinit_cluster(cluster: &mut Cluster) -> PathBuf {
    cluster.kill_controller();
    let (kit, old_kit, dir) = (
        cluster.kit(),
        cluster.dir().join("old-kit.txt"),
        cluster.controller_dir(),
    );
    rustix::fs::rename(&kit, &old_kit).unwrap();
    for dir in [cluster.data_dir(), dir.join("identity"), cluster.config_dir()] {
        fs::remove_dir_all(dir).unwrap();
    }
    let _ = cluster
        .ctl([
            "init",
            "--name",
            "again",
            "--address",
            cluster.address(),
            "--recovery-kit",
            kit.to_str().unwrap(),
            "--controller-dir",
            dir.to_str().unwrap(),
        ])
        .ok();
    cluster.confirm_kit();
    cluster.start_controller(None);
    cluster.wait_ready();
    old_kit
}

/// Replaces an agent by a new one with the same name, which may read `allow`.
fn join_again(cluster: &mut Cluster, agent: &str, allow: &Path) {
    cluster.kill_agent(agent);
    fs::remove_dir_all(&cluster.agent(agent).state_dir).unwrap();
    let token = cluster.dir().join("again.token");
    let _ = cluster
        .ctl([
            "token",
            "create",
            agent,
            "--replace",
            "--out",
            token.to_str().unwrap(),
        ])
        .ok();
    cluster.rejoin_agent(agent, &token, &[allow]);
    cluster.start_agent(agent, None);
    cluster.wait_connected(agent);
}

#[test]
fn keys_and_catalog_backups_are_redundant_and_repaired() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("put back"), 20);
    let id = scenario.backup();
    let (cluster, kit) = (&mut scenario.cluster, "kit.txt");
    let _ = cluster.ctl(["doctor", "--kit", kit]).ok();
    let store = cluster.store_dir();
    let key = files(&store.join("keys")).remove(0);
    let original = fs::read(&key).unwrap();
    fs::remove_file(&key).unwrap();
    fs::write(files(&store.join("catalog")).last().unwrap(), "rotten").unwrap();
    assert!(recover_list(cluster).ok().text().contains(&id));
    let output = cluster.ctl(["doctor"]).expect_code(FINDINGS).text();
    assert!(
        output.contains("keys/") && output.contains("catalog/"),
        "{output}"
    );
    let _ = cluster.ctl(["verify"]).ok();

    cluster.stop_controller();
    fs::write(&key, "rotten").unwrap();
    fs::remove_dir_all(store.join("catalog")).unwrap();
    cluster.start_controller(None);
    cluster.wait_connected(AGENT);
    assert_eq!(fs::read(&key).unwrap(), original);
    let _ = cluster.ctl(["doctor"]).ok();
    let _ = recover_list(cluster).ok();
    fs::remove_file(&files(&store.join("packs"))[0]).unwrap();
    assert!(
        cluster
            .ctl(["doctor"])
            .expect_code(FINDINGS)
            .text()
            .contains("1 pack")
    );
}

#[test]
fn incomplete_store_copy_reports_missing_objects() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("ended early"), 20);
    let store = scenario.cluster.store_dir();
    let first = scenario.backup();
    let before = files(&store);
    scenario.change();
    scenario.backup();
    let cluster = &mut scenario.cluster;
    let _ = cluster.ctl(["doctor"]).ok();
    cluster.stop_controller();
    let all_objects = ["roots", "packs"]
        .into_iter()
        .flat_map(|area| files(&store.join(area)));
    for path in all_objects.filter(|path| !before.contains(path)) {
        let original = fs::read(&path).unwrap();
        fs::write(&path, &original[..original.len() / 3]).unwrap();
        let truncated = recover_list(cluster).expect_code(FINDINGS);
        fs::remove_file(&path).unwrap();
        for output in [truncated, recover_list(cluster).expect_code(FINDINGS)] {
            assert!(
                output.stderr.contains("copy the store again") && !output.stderr.contains("forged"),
                "{}",
                output.stderr
            );
            assert!(
                output
                    .text()
                    .lines()
                    .any(|row| row.contains(&first) && !row.contains("incomplete"))
            );
        }
        fs::write(&path, original).unwrap();
    }
    let _ = recover_list(cluster).ok();
    fs::remove_dir_all(store.join("catalog")).unwrap();
    assert!(
        recover_list(cluster)
            .expect_code(FINDINGS)
            .stderr
            .contains("a catalog backup")
    );
}

#[test]
fn a_new_controller_takes_the_old_store_over() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("takeover"), 40);
    let root = scenario.root().to_owned();
    let (held, deleted) = (scenario.backup(), scenario.backup());
    scenario.forget(&deleted);
    let cluster = &mut scenario.cluster;
    let source = holdfast_integration::harness::source_document(SOURCE, &root, &[]);
    cluster.apply(&format!(
        "kind: Policy\nname: ours\nkeep: {{last: 9}}\n---\n{source}policy: ours\n"
    ));
    cluster.apply("kind: RecoveryPlan\nname: shop\nsteps: [{name: go, approval: {}}]\n");
    let _ = cluster.ctl(["snapshot", "hold", &held, "--reason", "audit"]).ok();
    let _ = cluster.ctl(["snapshot", "delete", &deleted]).ok();
    let _ = cluster.ctl(["doctor"]).ok();
    let old_kit = reinit_cluster(cluster);
    // Commands that an operator might try before the takeover do no harm.
    let _ = cluster.ctl(["gc", "--discard-unknown"]).ok();
    for args in [&["status"][..], &["verify"], &["token", "create", AGENT]] {
        let output = cluster.ctl(args);
        assert!(
            (output.text() + &output.stderr).contains("holdfastctl takeover"),
            "{output:?}"
        );
    }
    let wrong_kit = with_kit(cluster, &cluster.kit(), &["takeover"]).expect_code(FINDINGS);
    assert!(
        wrong_kit.stderr.contains("not for this kit"),
        "{}",
        wrong_kit.stderr
    );
    for _ in 0..2 {
        assert_eq!(
            with_kit(cluster, &old_kit, &["takeover", "-o", "json"])
                .ok()
                .json()["snapshots"],
            2
        );
    }
    assert_eq!(cluster.snapshots(SOURCE), [held.as_str()]);
    assert_eq!(cluster.ctl(["get", "plans", "-o", "name"]).ok().text(), "shop\n");
    assert!(
        cluster
            .ctl(["snapshot", "delete", &held])
            .stderr
            .contains("audit")
    );
    assert_eq!(
        cluster.ctl(["get", "sources", "-o", "json"]).ok().rows()[0]["policy"],
        "ours"
    );
    join_again(cluster, AGENT, &root);
    scenario.change();
    scenario.backup();
    for command in [
        &["gc"][..],
        &["verify", "--read-data"],
        &["doctor", "--kit", "kit.txt"],
    ] {
        let _ = scenario.cluster.ctl(command).ok();
    }
    let _ = scenario
        .cluster
        .ctl(["doctor", "--kit", "old-kit.txt"])
        .expect_code(FINDINGS);
    let _ = recover_list(&scenario.cluster).ok();
    scenario.assert_all_restore();

    // Take over again, this time without any catalog backup.
    scenario.cluster.kill_controller();
    fs::remove_dir_all(scenario.cluster.store_dir().join("catalog")).unwrap();
    let old_kit = reinit_cluster(&mut scenario.cluster);
    assert!(
        with_kit(&scenario.cluster, &old_kit, &["takeover"])
            .expect_code(FINDINGS)
            .text()
            .contains("Apply these sources")
    );
    scenario.assert_all_restore();
}

#[test]
fn takeover_keeps_archived_wal_and_archiving_resumes() {
    let mut fixture = Archiving::start("");
    fixture.server.execute("CREATE TABLE t (n int)");
    let _ = fixture.cluster.backup(archiving::SOURCE).ok();
    fixture.server.execute("INSERT INTO t VALUES (1)");
    fixture.archive_all();
    let archived = fixture.archived_names();
    let old_kit = reinit_cluster(&mut fixture.cluster);
    let _ = with_kit(&fixture.cluster, &old_kit, &["takeover"]).ok();
    assert_eq!(fixture.archived_names(), archived);
    join_again(&mut fixture.cluster, archiving::AGENT, fixture.server.data());
    // A WAL file that is pushed again is recognised as a duplicate.
    let duplicate = fixture
        .server
        .data()
        .join("pg_wal")
        .join(archived.iter().max().unwrap());
    let _ = fixture.agent(&["wal", "push", duplicate.to_str().unwrap()]).ok();
    fixture.server.execute("INSERT INTO t VALUES (2)");
    fixture.archive_all();
    let _ = fixture.cluster.ctl(["gc"]).ok();
    let to = fixture.path("restored");
    let _ = fixture.cluster.restore(archiving::SOURCE, &to).ok();
    let mut server = Server::at(&to, &fixture.path("restored.socket"));
    server.start();
    holdfast_integration::wait::until("the end of recovery", || {
        (server.query("SELECT pg_is_in_recovery()") == "f").then_some(())
    });
    assert_eq!(server.number("SELECT count(*) FROM t"), 2);
    let _ = fixture.cluster.ctl(["verify", "--read-data"]).ok();
}

#[test]
fn takeover_with_the_same_kit_restores_lost_controller_state() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("state lost"), 20);
    let id = scenario.backup();
    let cluster = &mut scenario.cluster;
    let _ = cluster.ctl(["snapshot", "hold", &id, "--reason", "audit"]).ok();
    let _ = cluster.ctl(["doctor"]).ok();
    cluster.kill_controller();
    fs::remove_dir_all(cluster.data_dir()).unwrap();
    cluster.start_controller(None);
    cluster.wait_ready();
    // By the time of the takeover, the newest catalog backup is that of the new, empty catalog. The takeover must still
    // restore the hold.
    let _ = cluster.ctl(["token", "create", "other"]).ok();
    let _ = cluster.ctl(["doctor"]).expect_code(FINDINGS);
    let _ = with_kit(cluster, &cluster.kit(), &["takeover"]).ok();
    assert!(cluster.ctl(["snapshot", "delete", &id]).stderr.contains("audit"));
    cluster.wait_connected(AGENT);
    scenario.change();
    scenario.backup();
    scenario.assert_all_restore();
}
