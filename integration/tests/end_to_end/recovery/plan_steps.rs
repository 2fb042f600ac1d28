//! Tests that agents execute the steps of recovery plans, and only the steps that `agent.toml` defines.

mod checks;
mod standby;

use holdfast_integration::{
    harness::{Cluster, Output, exit_code::FINDINGS},
    wait,
};
use serde_json::Value;
use std::{fs, path::Path, process::Command};

const AGENT: &str = "web1";

/// Applies a recovery plan. `steps` has one YAML mapping per line.
fn apply(cluster: &Cluster, plan: &str, steps: &str) {
    let steps: Vec<&str> = steps.lines().map(str::trim).collect();
    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: {plan}\nsteps: [{}]\n",
        steps.join(", ")
    ));
}

/// Runs `holdfastctl plan` and returns its JSON output, regardless of the exit status.
fn plan(cluster: &Cluster, args: &[&str]) -> Value {
    cluster
        .ctl([&["plan"][..], args, &["-o", "json"]].concat())
        .json()
}

/// Asserts that the step `name` has this state and that its message contains `message`. Returns the step.
#[track_caller]
fn assert_step<'r>(run: &'r Value, name: &str, state: &str, message: &str) -> &'r Value {
    let steps = run["steps"].as_array().unwrap();
    let step = steps.iter().find(|step| step["name"] == name).expect(name);
    let actual = step["message"].as_str().unwrap_or_default();
    assert!(
        step["state"] == state && actual.contains(message),
        "{name}: {run:#}"
    );
    step
}

#[track_caller]
fn assert_findings(run: &Value, expected: &[&str]) {
    let findings = run["findings"].to_string();
    assert!(expected.iter().all(|text| findings.contains(text)), "{run:#}");
}

#[test]
fn only_configured_commands_run_and_their_daemons_survive() {
    let mut cluster = Cluster::start();
    let dir = cluster.dir().join("files");
    // The daemon waits for the file `go`. It also exits if the test's directory is removed.
    let sections = format!(
        r#"[action.daemon]
        env = {{ DIR = {dir:?} }}
        run = '(until [ -e "$DIR/go" ] || [ ! -d "$DIR" ]; do sleep 0.1; done; echo output; touch "$DIR/survived") &'
        [action.failing]
        run = "echo SECRET; exit 7"
        [action.slow]
        run = "sleep 600"
        timeout = "1s"
        [action.uninstalled]
        run = ["/nonexistent/program"]"#
    );
    cluster.add_agent_with(AGENT, Some("files"), &sections);
    fs::write(dir.join("file"), "content").unwrap();
    cluster.apply_source("web1/files", &dir);
    let _ = cluster.backup("web1/files").ok();
    apply(
        &cluster,
        "shop",
        "{name: daemon, command: {agent: web1, name: daemon}}
         {name: failing, command: {agent: web1, name: failing}, optional: true}
         {name: slow, command: {agent: web1, name: slow}, optional: true}
         {name: uninstalled, command: {agent: web1, name: uninstalled}, optional: true}
         {name: unknown, command: {agent: web1, name: unknown}}",
    );
    let log = |name: &str| cluster.agent(AGENT).state_dir.join(format!("actions/{name}.log"));
    let checked = plan(&cluster, &["check", "shop"]);
    assert_findings(&checked, &["/nonexistent/program", "no section [action.unknown]"]);
    assert!(!log("daemon").exists(), "the check ran a command");

    let run = plan(&cluster, &["run", "shop"]);
    assert_step(&run, "daemon", "succeeded", "");
    assert_step(&run, "failing", "failed", "exited with status 7");
    assert_step(&run, "slow", "failed", "exceeded its timeout");
    assert_step(&run, "uninstalled", "failed", "not an executable file");
    assert_step(&run, "unknown", "failed", "no section [action.unknown]");
    assert!(!run.to_string().contains("SECRET"), "{run:#}");
    assert_eq!(fs::read_to_string(log("failing")).unwrap(), "SECRET\n");

    let (outside, occupied) = (
        cluster.dir().join("outside"),
        cluster.dir().join("agent-restores/old"),
    );
    fs::create_dir_all(occupied.join("kept")).unwrap();
    let restore = |name: &str, to: &Path| {
        format!("{{name: {name}, restore: {{source: web1/files, agent: web1, to: {to:?}}}}}")
    };
    apply(
        &cluster,
        "wrong",
        &[restore("a", &outside), restore("b", &occupied)].join("\n"),
    );
    assert_findings(
        &plan(&cluster, &["check", "wrong"]),
        &["restore_targets", "is not empty"],
    );
    // An occupied target passes the check if an earlier command may empty it. An undo command runs too late for that,
    // so the check fails (exit code 4).
    let command = "{agent: web1, name: daemon}";
    let late = format!("{{name: a, notify: {{message: hello}}, undo: {{command: {command}}}}}");
    for (first, code) in [(format!("{{name: a, command: {command}}}"), 0), (late, FINDINGS)] {
        apply(&cluster, "old", &[first, restore("b", &occupied)].join("\n"));
        let text = cluster.ctl(["plan", "check", "old"]).expect_code(code).text();
        assert!(text.contains("is not empty"), "{text}");
    }
    let fresh = cluster.dir().join("agent-restores/new");
    apply(&cluster, "right", &restore("a", &fresh));
    let _ = cluster.ctl(["plan", "check", "right"]).ok();
    assert!(!fresh.exists() && !outside.exists());

    fs::remove_file(log("failing")).unwrap();
    let command = "command: {agent: web1, name: failing}";
    let steps = format!(
        "{}\n{{name: b, {command}, drill: {{{command}}}}}",
        restore("a", &fresh)
    );
    apply(&cluster, "careless", &steps);
    let report = cluster.ctl(["plan", "drill", "careless"]);
    let text = report.text() + &report.stderr;
    assert!(report.code != 0 && text.contains("is for production"), "{text}");
    assert!(!log("failing").exists(), "a drill ran a production command");

    cluster.kill_agent(AGENT);
    fs::write(dir.join("go"), "").unwrap();
    wait::until("the daemon to write", || {
        dir.join("survived").exists().then_some(())
    });
}

#[test]
fn command_is_not_rerun_when_its_job_is_offered_again() {
    let mut cluster = Cluster::start();
    let (runs, saved) = (cluster.dir().join("runs"), cluster.dir().join("saved"));
    cluster.add_agent_with(
        AGENT,
        None,
        &format!("[action.once]\nrun = 'echo ran >>{}'", runs.display()),
    );
    apply(
        &cluster,
        "shop",
        "{name: once, command: {agent: web1, name: once}}",
    );
    cluster.kill_agent(AGENT);
    let _ = cluster.ctl(["plan", "run", "shop", "--detach"]).ok();
    wait::until("the job to be created", || {
        let run = plan(&cluster, &["show", "shop"]);
        run["steps"][0]["jobs"].get(0).map(drop)
    });
    // Starts the controller and the agent, waits for the run to end, and stops both again.
    let finish = |cluster: &mut Cluster| {
        cluster.start_controller(None);
        cluster.start_agent(AGENT, None);
        cluster.wait_ready();
        let run = wait::until("the run to end", || {
            Some(plan(cluster, &["show", "shop"])).filter(|run| run["state"] != "running")
        });
        cluster.kill_agent(AGENT);
        cluster.stop_controller();
        run
    };
    let copy = |from: &Path, to: &Path| {
        let mut command = Command::new("cp");
        command.arg("-a").arg(from).arg(to);
        let _ = Output::of(command).ok();
    };
    cluster.stop_controller();
    copy(&cluster.data_dir(), &saved);
    assert_step(&finish(&mut cluster), "once", "succeeded", "");

    // Roll back to the saved catalog, in which the job is still waiting for its agent.
    fs::remove_dir_all(cluster.data_dir()).unwrap();
    copy(&saved, &cluster.data_dir());
    assert_step(&finish(&mut cluster), "once", "failed", "already started");
    assert_eq!(fs::read_to_string(runs).unwrap(), "ran\n");
}
