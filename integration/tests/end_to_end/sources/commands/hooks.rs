//! Tests the hooks that run before and after a backup.

use super::{AGENT, SECRET, add_agent, apply, assert_no_secret, wait_for_exit, wait_for_pid};
use crate::sources::redis::{assert_reports, ctl};
use holdfast_integration::{
    harness::{
        Cluster,
        exit_code::{FAILURE, FINDINGS},
    },
    wait,
};
use std::{fs, path::Path};

const SOURCE: &str = "db1/site";

#[test]
fn the_post_hook_always_runs_and_its_failure_is_reported() {
    let mut cluster = Cluster::start();
    let dir = cluster.dir().to_owned();
    add_agent(
        &mut cluster,
        &format!(
            "[hooks.stie]\npre = 'false'\n[hooks.site]\npre = '. DIR/pre'\nenv = {{ TOKEN = '{SECRET}' }}\n\
             post = 'echo $HOLDFAST_SOURCE $HOLDFAST_RESULT $HOLDFAST_SNAPSHOT >> DIR/calls; . DIR/post'"
        ),
    );
    cluster.apply_source(SOURCE, &dir.join("files/made"));

    misspelled_section_is_reported(&cluster);
    post_hook_runs_after_a_failure(&cluster, &dir);
    failed_post_hook_keeps_the_snapshot(&cluster, &dir);
    post_hook_runs_after_a_cancellation(&cluster, &dir);

    let marker = cluster.agent(AGENT).state_dir.join("commands/site.post-pending");
    post_hook_runs_after_a_restart(&mut cluster, &dir, &marker);
    killed_post_hook_is_repeated(&mut cluster, &dir, &marker);

    cluster.stop_controller();
    assert_no_secret(&cluster.controller_dir());
    assert_no_secret(&cluster.store_dir());
}

fn misspelled_section_is_reported(cluster: &Cluster) {
    wait::until("the misspelled section to be reported", || {
        let text = ctl(cluster, "doctor").text();
        assert!(!text.contains("[hooks.site]"), "{text}");
        text.contains("[hooks.stie] in agent.toml matches no source")
            .then_some(())
    });
}

fn post_hook_runs_after_a_failure(cluster: &Cluster, dir: &Path) {
    set_hooks(dir, "echo $TOKEN; exit 3", "echo $TOKEN >&2; exit 4");
    let failed = cluster.backup(SOURCE);
    assert!(
        failed.stderr.contains("the post-hook exited with status 4"),
        "{failed:?}"
    );
    assert_reports(failed, FAILURE, "the pre-hook exited with status 3");
    assert_eq!(calls(dir,), "db1/site failed\n");

    // The source's directory does not exist yet, so the backup itself fails.
    set_hooks(dir, "true", "true");
    assert_ne!(cluster.backup(SOURCE).code, 0);
    assert_eq!(calls(dir,), "db1/site failed\n");
    assert!(cluster.snapshots(SOURCE).is_empty());
}

fn failed_post_hook_keeps_the_snapshot(cluster: &Cluster, dir: &Path) {
    set_hooks(
        dir,
        "mkdir files/made; echo dump > files/made/dump",
        "echo $TOKEN; exit 5",
    );
    assert_reports(
        cluster.backup(SOURCE),
        FINDINGS,
        "created a snapshot, but the post-hook exited with status 5",
    );
    assert_eq!(
        calls(dir,),
        format!("db1/site succeeded {}\n", cluster.snapshots(SOURCE)[0])
    );
    let path = dir.join("files/made/dump");
    assert_eq!(
        cluster.ctl(["cat", SOURCE, path.to_str().unwrap()]).ok().text(),
        "dump\n"
    );
    assert!(status(cluster).contains("post-hook"), "{}", status(cluster));
}

fn post_hook_runs_after_a_cancellation(cluster: &Cluster, dir: &Path) {
    let blocking_script = "sleep 600 & echo $! > pid; wait";
    set_hooks(dir, blocking_script, "true");
    let job = cluster.start_backup(SOURCE);
    let pid = wait_for_pid(&dir.join("pid"));
    let _ = cluster.ctl(["job", "cancel", &job]).ok();
    wait_for_exit(pid);
    wait::until("the post-hook", || {
        (calls(dir) == "db1/site interrupted\n").then_some(())
    });
    assert!(!cluster.agent_process(AGENT).lines().concat().contains(SECRET));
}

/// After the agent is killed, its next start runs the post-hook before the backup is repeated.
fn post_hook_runs_after_a_restart(cluster: &mut Cluster, dir: &Path, marker: &Path) {
    wait::until("the post-hook to finish", || (!marker.exists()).then_some(()));
    set_hooks(
        dir,
        "echo $$ > pid; while kill -0 $PPID; do sleep 0.1; done",
        "true",
    );
    let job = cluster.start_backup(SOURCE);
    let pid = wait_for_pid(&dir.join("pid"));
    cluster.kill_agent(AGENT);
    wait_for_exit(pid);
    set_hooks(dir, "true", "true");
    cluster.start_agent(AGENT, None);
    let _ = cluster.ctl(["job", "watch", &job]).ok();
    assert!(
        calls(dir,).starts_with("db1/site interrupted\ndb1/site succeeded"),
        "{}",
        calls(dir,)
    );
    assert!(!status(cluster).contains("post-hook"));
}

/// A post-hook that is killed is repeated immediately, and again when the agent next starts.
fn killed_post_hook_is_repeated(cluster: &mut Cluster, dir: &Path, marker: &Path) {
    set_hooks(dir, "true", "kill -TERM $$");
    assert_reports(cluster.backup(SOURCE), FINDINGS, "killed by signal 15");
    assert_eq!(calls(dir,).lines().count(), 2);
    cluster.kill_agent(AGENT);
    set_hooks(dir, "true", "true");
    cluster.start_agent(AGENT, None);
    wait::until("the post-hook to finish", || (!marker.exists()).then_some(()));
    assert_eq!(calls(dir,), "db1/site interrupted\n");
}

fn set_hooks(dir: &Path, pre: &str, post: &str) {
    for (name, script) in [("pre", pre), ("post", post)] {
        fs::write(dir.join(name), format!("cd {}; {script}", dir.display())).unwrap();
    }
    fs::write(dir.join("calls"), "").unwrap();
    let _ = fs::remove_file(dir.join("pid"));
}

fn calls(dir: &Path) -> String {
    fs::read_to_string(dir.join("calls")).unwrap()
}

fn status(cluster: &Cluster) -> String {
    ctl(cluster, "status").text()
}

#[test]
fn the_post_hook_runs_within_a_limit_without_the_controller() {
    let mut cluster = Cluster::start();
    let dir = cluster.dir().to_owned();
    let blocking_script =
        |name| format!("echo $$ > DIR/{name}.pid; until test -e DIR/go; do sleep 0.1; done; echo data");
    let post = |name| format!("[hooks.{name}]\npost = 'echo $HOLDFAST_RESULT > DIR/{name}.result'");
    let sections = [
        format!(
            "[command.long]\nbackup = 'sleep 600'\n{}\nbackup_timeout = '1s'",
            post("long")
        ),
        format!(
            "[command.upload]\nbackup = '{}'\ntimeout = '8s'\n{}",
            blocking_script("upload"),
            post("upload")
        ),
        format!(
            "[command.outage]\nbackup = '{}'\n{}\npre = 'true'\ntimeout = '8s'",
            blocking_script("outage"),
            post("outage")
        ),
    ];
    add_agent(&mut cluster, &sections.join("\n"));
    apply(&cluster, &["long", "upload", "outage"]);
    // Waits for the post-hook of a source, and returns the `HOLDFAST_RESULT` that it received.
    let result = |name: &str| {
        wait::until("the post-hook", || {
            let text = fs::read_to_string(dir.join(format!("{name}.result"))).ok()?;
            Some(text.strip_suffix('\n')?.to_owned())
        })
    };
    assert_reports(cluster.backup("db1/long"), FAILURE, "raise `backup_timeout`");
    assert_eq!(result("long"), "failed");

    // The post-hooks also run if the controller is lost during the backup.
    for name in ["outage", "upload"] {
        let _ = cluster.start_backup(&format!("db1/{name}"));
        wait_for_pid(&dir.join(format!("{name}.pid")));
    }
    cluster.kill_controller();
    fs::write(dir.join("go"), "").unwrap();
    assert_ne!(result("upload"), "succeeded");
    assert_eq!(result("outage"), "interrupted");
}
