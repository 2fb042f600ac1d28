//! Docker and Podman volumes. The tests with a real engine are ignored by default; `integration/run.sh --long` runs them.

mod coverage;
pub(crate) mod mock;
mod on_change;
pub(super) mod podman;

use super::redis::assert_reports;
use holdfast_integration::{
    harness::{
        Cluster, Options, Output,
        exit_code::{FINDINGS, PARTIAL},
    },
    seed::Rng,
    wait,
};
use mock::{Mock, Quirk, SECRET};
use std::{fs, path::Path};

/// A limit that keeps a backup of new data running until it is cancelled.
const SLOW: &str = "limits: {bandwidth: 1KiB/s}";

fn start_with_discovery() -> Cluster {
    Cluster::start_with(Options {
        discovery: true,
        ..Options::default()
    })
}

/// Starts the agent `web1`, and declares a source for each of its sections.
pub(super) fn add_agent(cluster: &mut Cluster, socket: &Path, sections: &[(&str, &str)]) {
    let text: Vec<_> = sections
        .iter()
        .map(|(name, settings)| format!("[volumes.{name}]\nsocket = {socket:?}\n{settings}"))
        .collect();
    cluster.add_agent_with("web1", None, &text.join("\n"));
    let documents: Vec<_> = sections.iter().map(|(name, _)| document(name, "")).collect();
    cluster.apply(&documents.join("---\n"));
}

fn document(name: &str, extra: &str) -> String {
    format!("kind: Source\nname: web1/{name}\nvolumes: {{}}\n{extra}\n")
}

fn ctl(cluster: &Cluster, line: &str) -> Output {
    cluster.ctl(line.split_whitespace())
}

/// Writes 1 MiB of incompressible data, and returns it.
pub(super) fn write_random(file: &Path, rng: &mut Rng) -> Vec<u8> {
    let mut data = vec![0; 1 << 20];
    rng.fill(&mut data);
    fs::write(file, &data).unwrap();
    data
}

#[test]
fn containers_are_resumed_however_the_backup_ends() {
    let mut cluster = Cluster::start_with(Options {
        log: Some("debug,h2=off,rustls=off,sled=off".into()),
        ..Options::default()
    });
    let engine = Mock::start(cluster.dir());
    let (file, mut rng) = (engine.dir("data").join("file"), Rng::new(1));
    let sections = [
        ("paused", "names = ['data']\nquiesce = 'pause'"),
        ("stopped", "names = ['data']\nquiesce = 'stop'"),
        (
            "late",
            "names = ['data']\nquiesce = 'pause'\nbackup_timeout = '1s'",
        ),
    ];
    add_agent(&mut cluster, &engine.socket, &sections);
    let wait_for = |state: &str| wait::until(state, || (engine.state() == state).then_some(()));

    // Only the running container with write access is touched, and not by a check.
    write_random(&file, &mut rng);
    assert_reports(ctl(&cluster, "check web1/stopped"), 0, "not tried");
    let _ = cluster.backup("web1/paused").ok();
    let _ = cluster.backup("web1/stopped").ok();
    assert_eq!(
        engine.take_calls(),
        ["app/pause", "app/unpause", "app/stop", "app/start"]
    );

    // A second source waits for the first, which is cancelled.
    write_random(&file, &mut rng);
    cluster.apply(&document("paused", SLOW));
    let first = cluster.start_backup("web1/paused");
    wait_for("paused");
    let second = cluster.start_backup("web1/stopped");
    let _ = cluster.ctl(["job", "cancel", &first]).ok();
    cluster.wait_for_job(&second, "succeeded", |job| job["state"] == "succeeded");
    assert_eq!(
        engine.take_calls(),
        ["app/pause", "app/unpause", "app/stop", "app/start"]
    );
    assert_eq!(cluster.snapshots("web1/paused").len(), 1);

    write_random(&file, &mut rng);
    cluster.apply(&document("late", SLOW));
    assert_failure(cluster.backup("web1/late"), "raise `backup_timeout`");
    assert_eq!(engine.state(), "running");

    // A container that stays paused is reported, and resumed later.
    cluster.apply(&document("paused", ""));
    engine.refuse("unpause");
    assert_reports(
        cluster.backup("web1/paused"),
        FINDINGS,
        "container app may still be PAUSED",
    );
    assert!(ctl(&cluster, "status").text().contains("may still be PAUSED"));
    engine.refuse("");
    let _ = cluster.backup("web1/paused").ok();
    assert_eq!(engine.state(), "running");

    write_random(&file, &mut rng);
    cluster.apply(&document("paused", SLOW));
    engine.refuse("unpause");
    let job = cluster.start_backup("web1/paused");
    wait_for("paused");
    let _ = cluster.ctl(["job", "cancel", &job]).ok();
    // The controller ends a cancelled job without the agent's result.
    wait::until("the check to name the container", || {
        let found = ctl(&cluster, "check web1/paused").text();
        found.contains("container app has not been resumed").then_some(())
    });

    engine.refuse("stop");
    assert_failure(cluster.backup("web1/stopped"), "failed to stop it");
    assert_eq!(engine.state(), "running");
    engine.refuse("");

    // The next start needs neither the section nor the controller.
    write_random(&file, &mut rng);
    cluster.apply(&document("stopped", SLOW));
    let _ = cluster.start_backup("web1/stopped");
    wait_for("exited");
    let logged = cluster.agent_process("web1").lines();
    assert!(!logged.iter().any(|line| line.contains(SECRET)));
    cluster.kill_agent("web1");
    cluster.kill_controller();
    let config = cluster.agent("web1").config.clone();
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, text.split("[volumes.").next().unwrap()).unwrap();
    assert_eq!(engine.state(), "exited");
    cluster.start_agent("web1", None);
    wait_for("running");
    assert!(engine.take_calls().iter().all(|call| call.starts_with("app/")));
}

#[test]
fn unusual_containers_are_refused_or_reported() {
    let mut cluster = Cluster::start();
    let engine = Mock::start(cluster.dir());
    fs::write(engine.dir("data").join("file"), "content").unwrap();
    let sections = [
        ("paused", "names = ['data']\nquiesce = 'pause'"),
        ("stopped", "names = ['data']\nquiesce = 'stop'"),
    ];
    add_agent(&mut cluster, &engine.socket, &sections);

    engine.set_quirk(Quirk::InnerVolume);
    let found = ctl(&cluster, "check web1/paused");
    assert!(!found.text().contains("tools:3"), "{}", found.text());
    assert_reports(found, FINDINGS, "mounts it inside volume data");

    engine.set_quirk(Quirk::SharedNetwork);
    assert_failure(cluster.backup("web1/stopped"), "reader would lose its network");

    engine.set_quirk(Quirk::Restarting);
    assert_reports(cluster.backup("web1/paused"), FINDINGS, "may be inconsistent");
    assert_reports(cluster.backup("web1/stopped"), FINDINGS, "app is NOT RUNNING");
    assert_eq!(engine.take_calls(), ["app/stop", "app/start"]);

    engine.set_quirk(Quirk::Killed);
    assert_reports(cluster.backup("web1/stopped"), FINDINGS, "app was killed");

    engine.set_quirk(Quirk::Removed);
    assert_reports(
        cluster.backup("web1/stopped"),
        FINDINGS,
        "app was removed while it was stopped",
    );
}

#[test]
fn unreadable_selections_and_forbidden_restores_are_refused() {
    let mut cluster = start_with_discovery();
    let engine = Mock::start(cluster.dir());
    fs::write(engine.dir("data").join("PG_VERSION"), "17").unwrap();
    let cases = [
        ("none", "", "no volume is selected"),
        ("name", "names = ['data', 'typo']", "volume typo does not exist"),
        (
            "label",
            "names = ['data']\nlabels = ['backup=no']",
            "no volume has the label",
        ),
        ("project", "projects = ['sho']", "no volume belongs"),
        (
            "except",
            "projects = ['shop']\nexcept = ['data']",
            "no volume is selected",
        ),
        ("empty", "names = ['empty']", "are empty"),
        ("nfs", "names = ['data', 'nfs']", "not a plain local volume"),
        ("plugin", "names = ['data', 'plugin']", "not a plain local volume"),
        (
            "hidden",
            "names = ['data', 'hidden']",
            "cannot reach volume hidden",
        ),
        (
            "exec",
            "names = ['data']\nexec = [{container = 'idle', pre = ['x']}]",
            "idle is not running",
        ),
        (
            "frozen",
            "names = ['empty']\nquiesce = 'pause'\n[hooks.frozen]\npre = 'true'\nread_from = {'/a' = '/b'}",
            "`read_from` cannot be combined",
        ),
    ];
    let mut sections = cases.map(|(name, settings, _)| (name, settings)).to_vec();
    sections.push(("live", "labels = ['backup']\nrestore_into = ['data', 'copy-*']"));
    add_agent(&mut cluster, &engine.socket, &sections);
    for (name, _, reason) in cases {
        assert_failure(cluster.backup(&format!("web1/{name}")), reason);
    }
    assert_failure(ctl(&cluster, "check web1/hidden"), "cannot reach volume hidden");
    assert_reports(ctl(&cluster, "check web1/live"), FINDINGS, "method: replication");
    assert_reports(cluster.backup("web1/live"), FINDINGS, "the copy may be unusable");
    let found = ctl(&cluster, "discover").ok().text();
    assert!(
        found.contains("volume with a PostgreSQL database, used by app, frozen, idle: not covered"),
        "{found}"
    );

    for (options, reason) in [
        ("--into live", "--agent HOST"),
        ("--agent web1 --into name", "`restore_into`"),
        ("--agent web1 --into live --volume data=other", "`restore_into`"),
        ("--agent web1 --into live --volume data=../copy-1", "NAME=TARGET"),
        ("--agent web1 --into live --volume typo=copy-1", "it has data"),
        ("--agent web1 --into live --replace", "app, frozen, reader"),
    ] {
        assert_failure(ctl(&cluster, &format!("restore web1/live {options}")), reason);
    }
    let dry_run = "restore web1/live --agent web1 --into live --volume data=copy-1 --dry-run";
    assert_reports(ctl(&cluster, dry_run), PARTIAL, "not tried: creating");
    assert_eq!(engine.take_calls(), [""; 0]);
}

/// Asserts that a command has failed, rather than ended with a partial result or a warning.
#[track_caller]
fn assert_failure(output: Output, text: &str) {
    let printed = output.text() + &output.stderr;
    assert!(
        ![0, 3, 4].contains(&output.code) && printed.contains(text),
        "expected a failure with {text:?}: {output:?}"
    );
}
