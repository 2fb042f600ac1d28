//! A cancelled job leaves nothing behind, and the next job can start at once.
//!
//! Expected exit codes: 2 is invalid input, 10 is not found, 11 is a conflict, and 130 is interrupted.

use holdfast_integration::{
    harness::{
        Cluster, Output, entries,
        exit_code::{CONFLICT, INTERRUPTED, INVALID, NOT_FOUND},
        restored_root, threads,
    },
    seed::{self, Rng},
    tree, wait,
};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    thread::JoinHandle,
};

const AGENT: &str = "web1";
const SOURCE: &str = "web1/data";
/// At this rate the test data takes minutes to upload, so every cancellation interrupts a running job.
const SLOW_LIMITS: &str = "{bandwidth: 128KiB/s}";

fn start(test: &str) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("source");
    fs::create_dir_all(root.join("small")).unwrap();
    let mut rng = Rng::new(seed::of_run(test));
    let mut write = |name: &str, len: usize| {
        let mut bytes = vec![0; len];
        rng.fill(&mut bytes);
        fs::write(root.join(name), bytes).unwrap();
    };
    write("large", 40 << 20);
    (0..100).for_each(|n| write(&format!("small/{n}"), 10_000));
    cluster.add_agent(AGENT, &[&root]);
    cluster.apply_source(SOURCE, &root);
    (cluster, root)
}

fn files_below(dir: &Path) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    for path in entries(dir) {
        if path.is_dir() {
            found.extend(files_below(&path));
        } else {
            found.insert(path);
        }
    }
    found
}

/// Waits until the agent has no job threads and the store has no uploads in progress.
fn wait_until_idle(cluster: &Cluster) {
    let pid = cluster.agent_process(AGENT).pid();
    wait::until("threads and uploads of the cancelled job to end", || {
        let busy = [threads(pid, "backup-"), threads(pid, "restore-")].concat();
        (busy.is_empty() && cluster.uploads_in_progress().is_empty()).then_some(())
    });
}

fn cancel(cluster: &Cluster, job: &str) {
    let printed = cluster.ctl(["job", "cancel", job]).ok().text();
    assert_eq!(printed.trim(), format!("job {job}: cancelled"));
    assert_eq!(cluster.job(job)["state"], "cancelled");
    assert!(
        cluster.job(job)["error"]
            .as_str()
            .unwrap()
            .contains("cancelled by admin/")
    );
    // A second cancellation is refused.
    let again = cluster.ctl(["job", "cancel", job]).expect_code(CONFLICT);
    assert!(
        again.stderr.contains("already finished: cancelled"),
        "{}",
        again.stderr
    );
}

#[test]
fn a_cancelled_backup_leaves_nothing_and_the_next_one_works() {
    let (cluster, root) = start("job_cancel");
    let _ = cluster.backup(SOURCE).ok();
    let agent_files = files_below(&cluster.agent(AGENT).state_dir);
    // Change all the data, so that none of it is deduplicated.
    #[expect(clippy::disallowed_methods, reason = "test data needs no durability")]
    fs::rename(root.join("large"), root.join("other")).unwrap();
    let mut bytes = fs::read(root.join("other")).unwrap();
    bytes.iter_mut().for_each(|byte| *byte ^= 0x5a);
    fs::write(root.join("other"), bytes).unwrap();
    cluster.apply_limits(SOURCE, &root, SLOW_LIMITS);

    let job = cluster.start_backup(SOURCE);
    let watching = cluster.ctl_in_background(&["job", "watch", &job]);
    wait::until("an upload to be in progress", || {
        (!cluster.uploads_in_progress().is_empty()).then_some(())
    });
    cancel(&cluster, &job);
    let watched = watching.join().unwrap().expect_code(INTERRUPTED);
    assert!(watched.stderr.contains("was cancelled"), "{}", watched.stderr);
    wait_until_idle(&cluster);
    assert_eq!(files_below(&cluster.agent(AGENT).state_dir), agent_files);
    let source = cluster
        .ctl(["get", "sources", SOURCE, "-o", "json"])
        .ok()
        .rows()
        .remove(0);
    assert!(source["running_job"].is_null(), "{source:#}");
    // Garbage collection is refused while any session is open, so this shows that none is left.
    let _ = cluster.ctl(["gc"]).ok();
    assert_eq!(cluster.snapshots(SOURCE).len(), 1);

    cluster.apply_source(SOURCE, &root);
    let _ = cluster.backup(SOURCE).ok();
    assert_eq!(cluster.snapshots(SOURCE).len(), 2);
    cluster.assert_restores(SOURCE, &root, &tree::read(&root));
    let _ = cluster.ctl(["verify", "--read-data"]).ok();
}

#[test]
fn the_next_backup_may_begin_while_the_cancelled_one_ends() {
    let (cluster, root) = start("job_cancel_next");
    cluster.apply_limits(SOURCE, &root, SLOW_LIMITS);
    for _ in 0..3 {
        let job = cluster.start_backup(SOURCE);
        wait::until("an upload to be in progress", || {
            (!cluster.uploads_in_progress().is_empty()).then_some(())
        });
        cancel(&cluster, &job);
    }
    cluster.apply_source(SOURCE, &root);
    let _ = cluster.backup(SOURCE).ok();
    cluster.assert_restores(SOURCE, &root, &tree::read(&root));
    wait_until_idle(&cluster);
}

#[test]
fn a_queued_job_is_cancelled_and_never_begins() {
    let (mut cluster, root) = start("job_cancel_queued");
    cluster.kill_agent(AGENT);
    wait::until("the agent to disconnect", || {
        (!cluster.is_connected(AGENT)).then_some(())
    });
    let job = cluster.start_backup(SOURCE);
    assert_eq!(cluster.job(&job)["state"], "queued");
    cancel(&cluster, &job);
    let _ = cluster.ctl(["job", "watch", &job]).expect_code(INTERRUPTED);
    cluster.start_agent(AGENT, None);
    cluster.wait_connected(AGENT);
    let _ = cluster.backup(SOURCE).ok();
    assert_eq!(cluster.snapshots(SOURCE).len(), 1);
    assert_eq!(cluster.job(&job)["state"], "cancelled");
    assert!(cluster.job(&job)["started_at"].is_null());
    cluster.assert_restores(SOURCE, &root, &tree::read(&root));
}

/// Starts a slow restore and waits until it is writing the large file. Returns the running command and the job's ID.
fn start_slow_restore(cluster: &Cluster, root: &Path, to: &Path) -> (JoinHandle<Output>, String) {
    let _ = cluster.backup(SOURCE).ok();
    cluster.apply_limits(SOURCE, root, "{bandwidth: 1MiB/s}");
    let restoring =
        cluster.ctl_in_background(&["restore", SOURCE, "--agent", AGENT, "--to", to.to_str().unwrap()]);
    let restored = restored_root(to, root);
    wait::until("the restore to create the large file", || {
        let mut dir_entries = fs::read_dir(&restored).ok()?.flatten();
        dir_entries.find(|entry| entry.metadata().is_ok_and(|stat| stat.len() == 40 << 20))
    });
    let jobs = cluster.ctl(["get", "jobs", "-o", "json"]).ok().rows();
    let job = jobs.iter().find(|job| job["kind"] == "restore").unwrap();
    (restoring, job["id"].as_str().unwrap().to_string())
}

/// Asserts that every restored file is complete, and that the interrupted large file is absent.
fn assert_no_partial_file(root: &Path, to: &Path) {
    let restored = restored_root(to, root);
    for path in files_below(to) {
        let original = root.join(path.strip_prefix(&restored).unwrap());
        assert!(
            original.is_file() && fs::read(&path).unwrap() == fs::read(&original).unwrap(),
            "{} differs from the original",
            path.display()
        );
    }
    assert!(!restored.join("large").exists());
}

#[test]
fn a_cancelled_restore_leaves_no_half_written_file() {
    let (cluster, root) = start("job_cancel_restore");
    let to = cluster.dir().join("agent-restores/one");
    let (restoring, job) = start_slow_restore(&cluster, &root, &to);
    cancel(&cluster, &job);
    let _ = restoring.join().unwrap().expect_code(INTERRUPTED);
    wait_until_idle(&cluster);
    assert_no_partial_file(&root, &to);

    cluster.apply_source(SOURCE, &root);
    let to = cluster.dir().join("agent-restores/two");
    let _ = cluster
        .ctl(["restore", SOURCE, "--agent", AGENT, "--to", to.to_str().unwrap()])
        .ok();
    tree::assert_same(
        "restore",
        &tree::read(&root),
        &tree::read(&restored_root(&to, &root)),
    );
}

#[test]
fn agent_that_missed_the_cancellation_stops_after_reconnecting() {
    let (mut cluster, root) = start("job_cancel_away");
    let to = cluster.dir().join("agent-restores/one");
    let (restoring, job) = start_slow_restore(&cluster, &root, &to);
    cluster.agent_process(AGENT).suspend();
    cancel(&cluster, &job);
    let _ = restoring.join().unwrap().expect_code(INTERRUPTED);
    // Killing the controller discards its undelivered cancellation message.
    cluster.kill_controller();
    cluster.start_controller(None);
    cluster.wait_ready();
    cluster.agent_process(AGENT).resume();
    wait_until_idle(&cluster);
    assert_no_partial_file(&root, &to);
    cluster.wait_connected(AGENT);
    assert_eq!(cluster.job(&job)["state"], "cancelled");
}

#[test]
fn cancel_distinguishes_finished_and_unknown_jobs() {
    let (cluster, _) = start("job_cancel_over");
    let job = cluster.start_backup(SOURCE);
    cluster.wait_for_job(&job, "succeeded", |job| job["state"] == "succeeded");
    let finished = cluster.ctl(["job", "cancel", &job]).expect_code(CONFLICT);
    assert!(
        finished.stderr.contains("already finished: succeeded"),
        "{}",
        finished.stderr
    );
    let unknown = "01ARZ3NDEKTSV4RRFFQ69G5FAV";
    let _ = cluster.ctl(["job", "cancel", unknown]).expect_code(NOT_FOUND);
    let _ = cluster.ctl(["job", "cancel", "nonsense"]).expect_code(INVALID);
    assert_eq!(cluster.snapshots(SOURCE).len(), 1);
}
