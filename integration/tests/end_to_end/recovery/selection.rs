//! Tests that `restore` and recovery plans select the same snapshot after a failed test restore.

use holdfast_integration::harness::{
    Archiving, Cluster, Server, archiving,
    exit_code::PARTIAL,
    git::{self, AGENT, SOURCE},
};
use std::fs;

#[test]
fn a_snapshot_that_failed_its_test_restore_is_skipped() {
    let mut cluster = Cluster::start();
    cluster.add_git_agent("");
    let (root, target) = (
        cluster.dir().join("git"),
        cluster.dir().join("agent-restores/git"),
    );
    let app = root.join("app");
    git::commit(&app, "file", "content");
    cluster.apply_git(&format!("roots: [{root:?}]"));
    let _ = cluster.backup(SOURCE).ok();
    let intact = git::checked_refs(&app.join(".git"));

    // Truncate an object file, as a power cut would.
    let id = git::git(&app, "rev-parse HEAD:file");
    let object = app.join(format!(".git/objects/{}/{}", &id[..2], id[2..].trim()));
    fs::remove_file(&object).unwrap();
    fs::write(&object, "").unwrap();
    let _ = cluster.backup(SOURCE).ok();
    // A second test restore fails too: it examines the newest snapshot again instead of skipping it.
    for _ in 0..2 {
        assert_ne!(
            cluster.ctl(["verify", SOURCE, "--test-restore", "--wait"]).code,
            0
        );
    }

    let local_dir = cluster.dir().join("here");
    let restored = cluster.restore(SOURCE, &local_dir).ok();
    assert!(
        restored.stderr.contains("failed its test restore"),
        "{restored:?}"
    );
    assert_eq!(git::checked_refs(&local_dir.join("app/.git")), intact);

    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: git\nsteps: [{{name: git, restore: {{source: {SOURCE}, agent: {AGENT}, to: {target:?}}}}}]\n"
    ));
    for verb in ["check", "run"] {
        let text = cluster.ctl(["plan", verb, "git"]).ok().text();
        assert!(text.contains("failed its test restore, so an older"), "{text}");
    }
    assert_eq!(git::checked_refs(&target.join("app/.git")), intact);

    // Without the older snapshot, the failed one is restored, and the exit code says so.
    let older = cluster.snapshots(SOURCE).remove(1);
    let _ = cluster.ctl(["snapshot", "delete", &older]).ok();
    let restored = cluster
        .restore(SOURCE, &cluster.dir().join("last"))
        .expect_code(PARTIAL);
    assert!(
        restored.stderr.contains("which failed its test restore"),
        "{restored:?}"
    );
}

#[test]
fn a_gap_in_the_wal_outweighs_a_failed_test_restore() {
    let mut world = Archiving::start("fsync = off");
    let scratch = world.path("scratch");
    Server::make_dir(&scratch);
    world.reconfigure(|text| format!("scratch = {scratch:?}\n{text}"));
    let (cluster, server, source) = (&world.cluster, &world.server, archiving::SOURCE);
    let _ = cluster.backup(source).ok();
    world.archive_all();

    let command = server.query("SHOW archive_command");
    server.set("archive_command", "true");
    server.execute("CREATE TABLE unarchived ()");
    let lost = server.query("SELECT pg_walfile_name(pg_switch_wal())");
    world.wait_archived(&lost);
    server.set("archive_command", &command);

    // The running server has this page in memory, but a restored one cannot start without it.
    fs::write(server.data().join("pg_multixact/offsets/0000"), "").unwrap();
    let _ = cluster.backup(source).ok();
    world.archive_all();
    assert_ne!(
        cluster.ctl(["verify", source, "--test-restore", "--wait"]).code,
        0
    );

    let to = world.path("restored").display().to_string();
    let preview = cluster
        .ctl(["restore", source, "--latest", "--dry-run", "--to", &to])
        .expect_code(PARTIAL);
    assert!(
        preview.stderr.contains("which failed its test restore"),
        "{preview:?}"
    );
}
