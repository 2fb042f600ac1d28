//! Contract tests for the behaviour that every source kind must have. A kind implements [`Fixture`] and calls [`run`]
//! from one test.

mod bucket;
mod command;
mod git;
mod kubernetes;
mod postgres_dump;
mod redis;
mod volumes;

use crate::sources::redis::assert_reports;
use holdfast_integration::harness::{
    Cluster, Members, Output,
    exit_code::{FINDINGS, PARTIAL},
};
use std::path::Path;

/// A source of one kind, with its agent and its data.
pub(crate) trait Fixture: Sized {
    /// The source's name, as `AGENT/NAME`.
    const SOURCE: &str;

    /// Creates the data, and starts an agent that has a `scratch` directory and may back the data up.
    fn start(cluster: &mut Cluster) -> Self;

    /// The kind's part of the Source document, such as `redis: {}`.
    fn settings(&self) -> String;

    /// Adds at least 1 MB of incompressible data, and returns a digest of all data.
    fn change(&mut self) -> String;

    /// Runs a backup whose input ends early. Afterwards, backups must work again.
    fn back_up_truncated(&self, cluster: &Cluster) -> Output;

    /// The digest of the data that was restored with `--to DIR`.
    fn digest_of(&self, dir: &Path) -> String;
}

/// Checks backup, restore, dry runs, truncated input, cancellation, a leader failover, and an offline restore.
pub(crate) fn run<F: Fixture>() {
    let mut cluster = Cluster::start();
    let mut fixture = F::start(&mut cluster);
    let members = Members::three(&mut cluster);
    let (cluster, source) = (&cluster, F::SOURCE);
    let document = format!("kind: Source\nname: {source}\n{}\n", fixture.settings());
    cluster.apply(&document);
    // The output of `get` can be applied again without a difference.
    let listed = cluster.ctl(["get", "sources", "-o", "yaml"]).ok().text();
    std::fs::write(cluster.dir().join("listed.yaml"), listed).unwrap();
    let _ = cluster.ctl(["diff", "-f", "listed.yaml"]).ok();

    let first_digest = fixture.change();
    assert_reports(cluster.ctl(["check", source]), 0, "no problems found");
    let _ = cluster.backup(source).ok();
    let (local_dir, agent_dir) = (
        cluster.dir().join("here"),
        cluster.dir().join("agent-restores/there"),
    );
    let _ = cluster.restore(source, &local_dir).ok();
    assert_eq!(fixture.digest_of(&local_dir), first_digest, "local restore");
    let agent = source.split('/').next().unwrap();
    let _ = cluster
        .ctl([
            "restore",
            source,
            "--agent",
            agent,
            "--to",
            agent_dir.to_str().unwrap(),
        ])
        .ok();
    assert_eq!(
        fixture.digest_of(&agent_dir),
        first_digest,
        "restore on the agent"
    );
    let _ = cluster.ctl(["verify", source, "--test-restore", "--wait"]).ok();
    check_predicts_the_restore(cluster, &fixture, &first_digest);

    fixture.change();
    let truncated = fixture.back_up_truncated(cluster);
    // Exit code 3 would mean a partial snapshot.
    assert!(truncated.code != 0 && truncated.code != PARTIAL, "{truncated:?}");
    assert_eq!(cluster.snapshots(source).len(), 1, "truncated input was stored");

    // The bandwidth limit keeps a backup running until the limit is removed.
    let start_slow_backup = || {
        cluster.apply(&format!("{document}limits: {{bandwidth: 1KiB/s}}\n"));
        let (agent, mark) = (cluster.agent_process(agent), cluster.agent_process(agent).mark());
        let job = cluster.start_backup(source);
        agent.wait_for_phase(mark, "upload");
        job
    };
    let job = start_slow_backup();
    let _ = cluster.ctl(["job", "cancel", &job]).ok();
    cluster.wait_for_job(&job, "cancelled", |job| job["state"] == "cancelled");
    assert_eq!(
        cluster.snapshots(source).len(),
        1,
        "a cancelled backup was stored"
    );

    // A running backup survives the loss of the leader.
    let second_digest = fixture.change();
    let job = start_slow_backup();
    let old_leader = cluster.wait_in_sync();
    members.process(&old_leader).kill();
    cluster.wait_for_members("led by another member", |rows| {
        rows.iter()
            .any(|row| row["role"] == "leader" && row["name"] != old_leader.as_str())
    });
    cluster.apply(&document);
    let _ = cluster.ctl(["job", "watch", &job]).ok();
    let snapshots = cluster.snapshots(source);
    assert_eq!(snapshots.len(), 2);

    // With every process stopped, both snapshots are restored from one member's store.
    cluster.agent_process(agent).kill();
    let survivors = members.except(&old_leader);
    survivors.iter().for_each(|name| members.process(name).kill());
    let store = members.all[&survivors[0]].store_dir.to_str().unwrap();
    for (snapshot, digest) in snapshots.iter().zip([second_digest, first_digest]) {
        let _ = cluster
            .ctl([
                "recover", snapshot, "--from", store, "--kit", "kit.txt", "--to", snapshot,
            ])
            .ok();
        assert_eq!(
            fixture.digest_of(&cluster.dir().join(snapshot)),
            digest,
            "recovery"
        );
    }
}

/// Checks that `--dry-run` and `plan check` accept exactly the targets that the restore accepts, and change nothing.
fn check_predicts_the_restore<F: Fixture>(cluster: &Cluster, fixture: &F, digest: &str) {
    let (source, dir) = (F::SOURCE, cluster.dir().join("agent-restores/checked"));
    let agent = source.split('/').next().unwrap();
    let restore = ["restore", source, "--agent", agent, "--to", dir.to_str().unwrap()];
    let dry_run = || cluster.ctl([&restore[..], &["--dry-run"]].concat());
    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: contract\n\
         steps: [{{name: data, restore: {{source: {source}, agent: {agent}, to: {dir:?}}}}}]\n"
    ));
    std::fs::create_dir_all(dir.join("lost+found")).unwrap();
    std::fs::write(dir.join("unrelated"), "").unwrap();
    let _ = cluster.ctl(["plan", "check", "contract"]).expect_code(FINDINGS);
    let refused = cluster.ctl(restore);
    assert!(refused.code != 0 && dry_run().code == refused.code, "{refused:?}");

    std::fs::remove_file(dir.join("unrelated")).unwrap();
    let _ = cluster.ctl(["plan", "check", "contract"]).ok();
    let _ = dry_run().ok();
    assert_eq!(
        std::fs::read_dir(&dir).unwrap().count(),
        1,
        "a dry run wrote to the target"
    );
    let _ = cluster.ctl(["plan", "run", "contract"]).ok();
    assert_eq!(fixture.digest_of(&dir), digest, "restore by a plan");
}
