//! What the operator learns about an unfinished instant restore, and what a lost terminal does to it.

use super::{Fixture, kill};
use holdfast_integration::{
    harness::{
        Cluster, Output, Process,
        archiving::{AGENT, SOURCE},
    },
    wait,
};
use rustix::process::{Pid, Signal, kill_process};
use std::{env, fs};

/// Waits until `status` has a warning from `reporter` that contains `state`, and returns it.
fn warning(cluster: &Cluster, reporter: &str, state: &str) -> String {
    wait::until(state, || {
        let is_wanted = |text: &String| text.starts_with(reporter) && text.contains(state);
        warnings(cluster).into_iter().find(is_wanted)
    })
}

/// The warnings of `status` that are about instant restores.
fn warnings(cluster: &Cluster) -> Vec<String> {
    let status = cluster.ctl(["status", "-o", "json"]).ok().json();
    let all: Vec<String> = serde_json::from_value(status["warnings"].clone()).unwrap();
    all.into_iter()
        .filter(|text| text.contains("instant restore"))
        .collect()
}

/// The command that a warning advises.
fn advice(warning: &str) -> &str {
    warning.rsplit_once("run: ").unwrap().1
}

fn run_as_printed(cluster: &Cluster, command: &str) {
    let (ctl, mut shell) = (cluster.binaries().ctl(), cluster.command("sh".as_ref()));
    let path = format!(
        "{}:{}",
        ctl.parent().unwrap().display(),
        env::var("PATH").unwrap()
    );
    shell.env("PATH", path).args(["-c", command]);
    let _ = Output::of(shell).ok();
}

fn signal(pid: impl TryInto<i32>, signal: Signal) {
    kill_process(pid.try_into().ok().and_then(Pid::from_raw).unwrap(), signal).unwrap();
}

#[test]
fn status_names_the_command_that_continues_a_restore_and_finish_survives_a_hangup() {
    let mut fixture = Fixture::start(false);
    let data = fixture.archiving.server.data().to_owned();
    let cluster = &fixture.archiving.cluster;
    let (agent, dir) = (format!("agent {AGENT}"), data.as_path());
    let _ = cluster.backup(SOURCE).ok();
    let record = cluster.agent(AGENT).state_dir.join("servers.json");
    wait::until("the agent to learn the data directory", || {
        let text = fs::read_to_string(&record).ok()?;
        text.contains(dir.to_str().unwrap()).then_some(())
    });
    fixture.archiving.server.stop_with("fast");
    let restored = fixture.restore(dir, &["restore", SOURCE, "--immediate", "--in-place", "--yes"]);
    let copy = &restored.server;
    copy.execute("CREATE TABLE kept AS SELECT 1 i");
    for reporter in ["this machine", &agent] {
        assert!(advice(&warning(cluster, reporter, "is unfinished")).contains("instant finish"));
    }

    // The background process is killed.
    kill(&restored.status()["pid"]);
    let _ = warning(cluster, &agent, "is interrupted");
    let text = warning(cluster, "this machine", "is interrupted");
    assert_ne!(cluster.ctl(["status", "--check"]).code, 0);
    assert!(cluster.ctl(["doctor"]).text().contains(advice(&text)));
    run_as_printed(cluster, advice(&text));
    assert_eq!(copy.number("SELECT i FROM kept"), 1);
    let _ = warning(cluster, &agent, "is unfinished");

    // As after a reboot, neither the server nor the mount exists.
    let _ = restored.instant("stop", &[]).ok();
    let text = warning(cluster, &agent, "is interrupted");
    let mut check = cluster.command(&cluster.binaries().agent());
    check
        .args(["run", "--check", "--config"])
        .arg(&cluster.agent(AGENT).config);
    for output in [
        cluster.ctl(["check", SOURCE]),
        cluster.ctl(["doctor"]),
        Output::of(check),
    ] {
        let all = output.text() + &output.stderr;
        assert!(all.contains(advice(&text)), "{all}");
    }
    run_as_printed(cluster, advice(&text));
    assert_eq!(copy.number("SELECT i FROM kept"), 1);

    // The shutdown lasts for as long as the checkpointer is suspended.
    fixture.set_paused(false);
    wait::until("the fetch", || {
        (restored.status()["phase"] == "fetched").then_some(())
    });
    let checkpointer = copy.number("SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'");
    let mut command = cluster.command(&cluster.binaries().ctl());
    command.args(["instant", "finish"]).arg(dir);
    signal(checkpointer, Signal::STOP);
    let finish = Process::start("finish", command, None);
    let is_stopping = wait::poll(wait::TIMEOUT, || {
        let state = fs::read_to_string(dir.join("postmaster.pid")).ok()?;
        state.contains("stopping").then_some(())
    });
    signal(finish.pid(), Signal::HUP);
    signal(checkpointer, Signal::CONT);
    assert!(is_stopping.is_some(), "{}", finish.tail(10));
    let exit = wait::until("the restart", || finish.exited());
    assert!(exit.success(), "{exit}: {}", finish.tail(10));
    assert_eq!(copy.number("SELECT i FROM kept"), 1);
    wait::until("the end of the warnings", || {
        warnings(cluster).is_empty().then_some(())
    });
}
