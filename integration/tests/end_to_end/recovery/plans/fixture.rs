//! A mock application for recovery plan tests. Its commands and its notification write their names to a log. A test can
//! *hold* them, which blocks them until they are released; the health check fails while it is held.

use holdfast_integration::{
    harness::{Cluster, Options, Output, http_mock},
    seed::Rng,
    wait,
};
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
};

pub(crate) const SOURCE: &str = "app/files";
const FILE_LEN: usize = 2 << 20;

/// A cluster with the agent `app` and its source.
pub(crate) struct App {
    pub(crate) cluster: Cluster,
}

/// Finds the step `name` in the JSON report of a run.
pub(crate) fn step<'r>(run: &'r Value, name: &str) -> &'r Value {
    let mut steps = run["steps"].as_array().unwrap().iter();
    steps
        .find(|step| step["name"] == name)
        .unwrap_or_else(|| panic!("no step {name} in {run}"))
}

/// Returns a command, as a TOML array, that logs its name and then blocks while it is held. The command named `fail`
/// fails.
fn logging_command(dir: &Path, name: &str) -> String {
    let script = format!(
        "cat >/dev/null; echo {name} >>{dir}/log; while [ -e {dir}/hold-{name} ]; do sleep 0.05; done; [ {name} != fail ]",
        dir = dir.display()
    );
    format!("['/bin/sh', '-c', '{script}']")
}

/// Adds the notification channel `ops` to the configuration of a stopped controller.
pub(crate) fn add_channel(cluster: &Cluster, config: &Path) {
    let (text, program) = (
        fs::read_to_string(config).unwrap(),
        logging_command(cluster.dir(), "announce"),
    );
    fs::write(config, format!("{text}\n[notify.ops]\nprogram = {program}\n")).unwrap();
}

impl App {
    pub(crate) fn start() -> Self {
        let mut cluster = Cluster::init(Options::default());
        add_channel(&cluster, &cluster.controller_config());
        cluster.start_controller(None);
        cluster.wait_ready();
        let dir = cluster.dir().to_owned();
        let actions = ["stop", "prepare", "start", "unstop", "unstart", "fail"];
        let actions = actions
            .map(|name| format!("[action.{name}]\nrun = {}\n", logging_command(&dir, name)))
            .concat();
        let hold = dir.join("hold-health");
        let port = http_mock::serve(move |_| http_mock::response(if hold.exists() { 503 } else { 200 }, ""));
        let sections = format!("{actions}[check.health]\nhttp = 'http://127.0.0.1:{port}/'\n");
        cluster.add_agent_with("app", Some("data"), &sections);
        let mut content = vec![0; FILE_LEN];
        Rng::new(1).fill(&mut content);
        fs::write(dir.join("data/file"), content).unwrap();
        fs::create_dir_all(dir.join("agent-restores")).unwrap();
        cluster.apply_source(SOURCE, &dir.join("data"));
        Self { cluster }
    }

    /// Returns a plan with these steps: `stop`, then `files` and `prepare` in parallel, then `go`, `start`, `health`
    /// and `announce`.
    pub(crate) fn plan(&self) -> String {
        format!(
            "kind: RecoveryPlan
name: shop
rpo: 1h
rto: 1h
contacts: [Alice]
steps:
- name: stop
  command: {{agent: app, name: stop}}
  undo: {{command: {{agent: app, name: unstop}}}}
- parallel:
  - {{name: files, restore: {restore}}}
  - {{name: prepare, command: {{agent: app, name: prepare}}}}
- {{name: go, approval: {{message: Start the shop}}}}
- name: start
  command: {{agent: app, name: start}}
  undo: {{command: {{agent: app, name: unstart}}}}
- {{name: health, check: {{agent: app, name: health}}, timeout: 10m}}
- {{name: announce, notify: {{message: The shop is up}}}}
",
            restore = self.restore()
        )
    }

    /// The settings of a restore into [`Self::target`].
    pub(crate) fn restore(&self) -> String {
        let (to, data) = (self.target(), self.cluster.dir().join("data"));
        format!("{{source: {SOURCE}, agent: app, to: {to:?}, strip_prefix: {data:?}}}")
    }

    pub(crate) fn target(&self) -> PathBuf {
        self.cluster.dir().join("agent-restores/files")
    }

    pub(crate) fn assert_restored(&self) {
        let original = fs::read(self.cluster.dir().join("data/file")).unwrap();
        assert!(fs::read(self.target().join("file")).unwrap() == original);
    }

    /// Runs `holdfastctl`. The arguments are separated by spaces.
    pub(crate) fn ctl(&self, line: &str) -> Output {
        self.cluster.ctl(line.split(' '))
    }

    /// Applies a document as `plan.yaml`, with `options` before the command.
    pub(crate) fn apply(&self, options: &str, document: &str) -> Output {
        fs::write(self.cluster.dir().join("plan.yaml"), document).unwrap();
        self.ctl(&format!("{options}apply -f plan.yaml"))
    }

    pub(crate) fn restart_agent(&mut self) {
        self.cluster.start_agent("app", None);
        self.cluster.wait_connected("app");
    }

    pub(crate) fn hold(&self, name: &str) {
        fs::write(self.cluster.dir().join(format!("hold-{name}")), "").unwrap();
    }

    pub(crate) fn release(&self, name: &str) {
        fs::remove_file(self.cluster.dir().join(format!("hold-{name}"))).unwrap();
    }

    /// The commands and notifications that have started, in order.
    pub(crate) fn log(&self) -> Vec<String> {
        let text = fs::read_to_string(self.cluster.dir().join("log")).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    pub(crate) fn count(&self, name: &str) -> usize {
        self.log().iter().filter(|line| *line == name).count()
    }

    pub(crate) fn wait_for_log(&self, name: &str) {
        wait::until(&format!("{name} to start"), || {
            (self.count(name) > 0).then_some(())
        });
    }

    /// The current run, or `None` if the cluster cannot answer.
    pub(crate) fn run(&self) -> Option<Value> {
        let output = self.ctl("plan show shop -o json");
        (output.code == 0).then(|| output.json())
    }

    pub(crate) fn wait_for_run(&self, state: &str) -> Value {
        let found = wait::poll(wait::TIMEOUT, || self.run().filter(|run| run["state"] == state));
        found.unwrap_or_else(|| panic!("the run was never {state}: {:?}", self.run()))
    }
}
