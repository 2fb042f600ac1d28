//! A group's members are backed up in order, and each run is restored and retained as a unit.
//!
//! A run's *spread* is the time between its members' snapshots, which `max_spread` limits. Expected exit codes: 2 is
//! invalid input, 3 is a partial result, 4 is problems or differences found, 10 is not found, 11 is a conflict, 12 is
//! access denied, and 14 is approval needed.

mod retention;

use crate::stores::takeover::{reinit_cluster, with_kit};
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Output, Server, archiving, entries,
        exit_code::{APPROVAL_NEEDED, CONFLICT, DENIED, FINDINGS, INVALID, NOT_FOUND, PARTIAL},
        git, redis, restored_root, source_document,
    },
    wait,
};
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// Runs `holdfastctl` with arguments that are separated by spaces.
pub(crate) fn ctl(cluster: &Cluster, line: &str) -> Output {
    cluster.ctl(line.split(' '))
}

/// The runs of the group `shop`, newest first.
pub(crate) fn runs(cluster: &Cluster) -> Vec<Value> {
    ctl(cluster, "get group-runs shop -o json").ok().rows()
}

/// Creates a directory with the file `version`, and returns the document of a source that inherits its group's policy.
pub(crate) fn create_member(cluster: &Cluster, source: &str, version: &str) -> String {
    let root = root_of(cluster, source);
    fs::create_dir_all(&root).unwrap();
    fs::write(root.join("version"), version).unwrap();
    source_document(source, &root, &[]) + "policy: none\n---\n"
}

/// The directory that the source `AGENT/NAME` backs up: `AGENT/NAME` below the cluster's directory.
fn root_of(cluster: &Cluster, source: &str) -> PathBuf {
    cluster.dir().join(source)
}

/// The file `version` of a member that was restored below `target`.
pub(crate) fn restored_version(cluster: &Cluster, target: &Path, source: &str) -> String {
    let root = restored_root(&target.join(source), &root_of(cluster, source));
    fs::read_to_string(root.join("version")).unwrap()
}

/// The ID of the run's snapshot of the member at index `member`.
fn snapshot_of(run: &Value, member: usize) -> &str {
    run["members"][member]["snapshot"].as_str().unwrap()
}

fn status(cluster: &Cluster) -> String {
    ctl(cluster, "status -o json").json().to_string()
}

#[test]
fn a_database_redis_uploads_and_git_are_restored_together() {
    let mut world = Archiving::start("");
    let dir = world.cluster.dir().to_owned();
    let cache = redis::Server::start(&dir.join("redis"), "--repl-diskless-sync-delay 0");
    world.cluster.add_agent_with(
        "app1",
        Some("app1"),
        &format!("[redis.main]\nurl = '{}'", cache.url),
    );
    let (cluster, repositories) = (&world.cluster, dir.join("app1/git"));
    world.server.execute("CREATE TABLE versions (n int)");
    let members = [archiving::SOURCE, "app1/main", "app1/uploads", "app1/git"];
    let documents = format!(
        "kind: Group\nname: shop\nmembers: {members:?}\npolicy: none\n---\n{}\
         kind: Source\nname: db1/main\npostgres: {{fast_checkpoint: true}}\npolicy: none\n---\n\
         kind: Source\nname: app1/main\nredis: {{}}\npolicy: none\n---\n\
         kind: Source\nname: app1/git\ngit: {{roots: [{repositories:?}]}}\npolicy: none\n",
        write_version(&world, &cache, 1)
    );
    cluster.apply(&documents);
    let first = back_up_group(cluster).ok().json();
    write_version(&world, &cache, 2);
    let second = back_up_group(cluster).ok().json();
    write_version(&world, &cache, 3);
    world.archive_all();

    members_run_in_order(cluster, members, &second);
    earlier_time_is_restored(&world, &first);
    failed_run_is_skipped(&world);
    agent_without_keys_restores_nothing(cluster, &dir);
    occupied_target_prevents_the_restore(cluster, &dir);
    run_needs_all_its_snapshots(cluster, &dir, &first, &second);
}

/// Each member starts after its predecessor has finished.
fn members_run_in_order(cluster: &Cluster, members: [&str; 4], second: &Value) {
    let mut times = Vec::new();
    for (index, source) in members.into_iter().enumerate() {
        let line = format!("get snapshots {} -o json", snapshot_of(second, index));
        let snapshot = ctl(cluster, &line).ok().rows().remove(0);
        assert_eq!(snapshot["source"], source);
        times.extend(["started_at", "finished_at"].map(|field| snapshot[field].as_str().unwrap().to_owned()));
    }
    assert!(times.is_sorted(), "{times:?}");
    assert_eq!(second["recovery_point"], times[0]);
}

/// The databases are restored to that time, and the files from the first snapshots after it.
fn earlier_time_is_restored(world: &Archiving, first: &Value) {
    let cluster = &world.cluster;
    assert_group_restores(
        world,
        "earlier",
        &format!(" --at {}", first["finished_at"].as_str().unwrap()),
        1,
        2,
    );
    let _ = ctl(
        cluster,
        "restore --group shop --to none --at 2020-01-01T00:00:00Z",
    )
    .expect_code(NOT_FOUND);
}

/// A failed member makes the run fail, but the next member is still backed up.
fn failed_run_is_skipped(world: &Archiving) {
    let cluster = &world.cluster;
    fs::remove_dir_all(root_of(cluster, "app1/uploads")).unwrap();
    let failed = back_up_group(cluster).expect_code(PARTIAL).json();
    assert_eq!(failed["state"], "failed", "{failed}");
    assert!(failed["members"][2]["error"].is_string() && failed["members"][3]["snapshot"].is_string());
    assert!(status(cluster).contains("group shop: run 3 failed: app1/uploads"));
    let messages = assert_group_restores(world, "latest", "", 2, 2);
    assert!(messages.contains("skipping newer run 3"), "{messages}");
    let _ = ctl(cluster, "restore --group shop --to none --run 3").expect_code(NOT_FOUND);
}

/// The agent has no keys for the database's vault, so no member is restored.
fn agent_without_keys_restores_nothing(cluster: &Cluster, dir: &Path) {
    let target = dir.join("agent-restores/shop");
    fs::create_dir_all(dir.join("agent-restores")).unwrap();
    let line = format!("restore --group shop --agent app1 --to {}", target.display());
    let refused = ctl(cluster, &line).expect_code(DENIED);
    assert!(
        refused.stderr.contains("failed members: db1/main\n"),
        "{refused:?}"
    );
    assert!(!target.exists());
}

/// The directory of the last member is in use.
fn occupied_target_prevents_the_restore(cluster: &Cluster, dir: &Path) {
    let occupied = dir.join("occupied");
    fs::create_dir_all(occupied.join("app1/git")).unwrap();
    fs::write(occupied.join("app1/git/file"), "").unwrap();
    let refused = ctl(
        cluster,
        &format!("restore --group shop --to {}", occupied.display()),
    )
    .expect_code(CONFLICT);
    assert!(
        refused
            .stderr
            .contains("nothing was written; failed members: app1/git\n"),
        "{refused:?}"
    );
    assert!(!occupied.join("db1").exists() && !occupied.join("app1/uploads").exists());
}

fn run_needs_all_its_snapshots(cluster: &Cluster, dir: &Path, first: &Value, second: &Value) {
    for run in [first, second] {
        let _ = ctl(cluster, &format!("snapshot delete {}", snapshot_of(run, 1))).ok();
    }
    assert_eq!(runs(cluster)[1]["state"], "incomplete");
    assert!(status(cluster).contains("group shop: it has no good run"));
    let _ = ctl(cluster, "restore --group shop --to none").expect_code(NOT_FOUND);
    assert!(!dir.join("none").exists());
    let _ = ctl(cluster, &format!("snapshot undelete {}", snapshot_of(second, 1))).ok();
    assert_eq!(runs(cluster)[1]["state"], "good");
}

fn write_version(world: &Archiving, cache: &redis::Server, version: u32) -> String {
    let (cluster, repositories) = (&world.cluster, world.cluster.dir().join("app1/git"));
    world
        .server
        .execute(&format!("INSERT INTO versions VALUES ({version})"));
    cache.run(&format!("SET version {version}"));
    git::commit(&repositories.join("site"), "version", version.to_string());
    create_member(cluster, "app1/uploads", &version.to_string())
}

fn back_up_group(cluster: &Cluster) -> Output {
    ctl(cluster, "backup run --group shop --wait -o json")
}

fn assert_group_restores(
    world: &Archiving,
    name: &str,
    options: &str,
    version: u32,
    files_version: u32,
) -> String {
    let cluster = &world.cluster;
    let target = world.path(name);
    let line = format!("restore --group shop --to {} -o json{options}", target.display());
    let output = ctl(cluster, &line).ok();
    assert_eq!(output.json()["number"], version);
    assert_eq!(output.json()["members"][2]["report"]["files"], 1);
    let mut server = Server::at(
        &target.join(archiving::SOURCE),
        &world.path(&format!("{name}.socket")),
    );
    server.start();
    wait::until("the end of recovery", || {
        (server.query("SELECT pg_is_in_recovery()") == "f").then_some(())
    });
    assert_eq!(server.number("SELECT max(n) FROM versions"), i64::from(version));
    let restored = redis::Server::start(&target.join("app1/main"), "");
    assert_eq!(restored.query::<u32>("GET version"), version);
    assert_eq!(
        restored_version(cluster, &target, "app1/uploads"),
        files_version.to_string()
    );
    let site = target.join("app1/git/site/.git");
    assert_eq!(
        git::git(&site, "--git-dir=. show HEAD:version"),
        files_version.to_string()
    );
    output.stderr
}

#[test]
fn runs_are_judged_by_their_spread_and_survive_the_loss_of_the_controller() {
    let mut cluster = Cluster::start();
    cluster.add_agent_with("web1", Some("web1"), "[hooks.b]\npre = 'sleep 1.1'");
    let sources = create_member(&cluster, "web1/a", "1") + &create_member(&cluster, "web1/b", "1");
    let group = "kind: Group\nname: shop\nmembers: [web1/a, web1/b]\npolicy: none\n";
    let apply = |cluster: &Cluster, command: &str, documents: &str| {
        fs::write(cluster.dir().join("group.yaml"), documents).unwrap();
        ctl(cluster, &format!("{command} -f group.yaml"))
    };
    let _ = apply(&cluster, "apply", group).expect_code(NOT_FOUND);
    let _ = apply(&cluster, "apply", &group.replace("web1/b", "web1/a")).expect_code(INVALID);
    let _ = apply(&cluster, "apply", &format!("{sources}{group}max_spread: 1s\n")).ok();
    let _ = apply(&cluster, "apply", &group.replace("shop", "other")).expect_code(CONFLICT);
    let _ = ctl(&cluster, "delete source web1/b").expect_code(CONFLICT);
    // The hook delays the second member by 1.1 seconds, which exceeds `max_spread`.
    let late = ctl(&cluster, "backup run --group shop --wait").expect_code(PARTIAL);
    assert!(late.stderr.contains("max_spread is 1 s"), "{late:?}");
    assert_eq!(
        ctl(&cluster, "get groups -o json").ok().rows()[0]["state"],
        "at-risk"
    );

    let _ = apply(&cluster, "diff", group).expect_code(FINDINGS);
    let _ = apply(&cluster, "apply", group).ok();
    let _ = apply(&cluster, "diff", group).ok();
    let _ = ctl(&cluster, "backup run --group shop --wait").ok();
    let before = runs(&cluster);
    let _ = ctl(&cluster, "user create bob --role admin --out bob").ok();
    let _ = ctl(&cluster, "approve --enable").ok();
    let _ = apply(&cluster, "apply", &format!("{sources}{group}")).ok();
    let _ = apply(&cluster, "apply", &group.replace(", web1/b", "")).expect_code(APPROVAL_NEEDED);
    let _ = ctl(&cluster, "delete group shop").expect_code(APPROVAL_NEEDED);

    // `doctor` also writes a current catalog backup.
    let _ = ctl(&cluster, "doctor");
    let old_kit = reinit_cluster(&mut cluster);
    // A repeated takeover must not duplicate the runs.
    for _ in 0..2 {
        let _ = with_kit(&cluster, &old_kit, &["takeover"]).ok();
        assert_eq!(runs(&cluster), before);
    }
    let _ = apply(&cluster, "diff", group).ok();

    // The approval rule has survived the takeover.
    let _ = ctl(&cluster, "user reissue bob --out new-bob").ok();
    let _ = ctl(&cluster, "delete group shop").expect_code(APPROVAL_NEEDED);
    let request = ctl(&cluster, "approve -o json").ok().rows().remove(0);
    let _ = ctl(
        &cluster,
        &format!("--config-dir new-bob approve {} --yes", request["id"]),
    )
    .ok();

    // Runs outlive their group.
    let _ = ctl(&cluster, "delete group shop").ok();
    let _ = ctl(&cluster, "get groups shop").expect_code(NOT_FOUND);
    let _ = ctl(&cluster, "restore --group shop --to restored").ok();
    assert_eq!(
        restored_version(&cluster, &cluster.dir().join("restored"), "web1/b"),
        "1"
    );

    // Corruption makes a run incomplete.
    let damaged = snapshot_of(&before[0], 0);
    let vaults = entries(&cluster.store_dir().join("roots"));
    let root_objects = entries(&vaults[0]);
    let root_object = root_objects
        .iter()
        .find(|root_object| root_object.to_string_lossy().contains(damaged));
    fs::write(root_object.unwrap(), "corrupt").unwrap();
    let _ = ctl(&cluster, "verify").expect_code(FINDINGS);
    let run = runs(&cluster).remove(0);
    assert_eq!(run["state"], "incomplete", "{run}");
    let _ = ctl(&cluster, "restore --group shop --to none").expect_code(NOT_FOUND);
}
