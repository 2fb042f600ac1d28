//! The hosts of a cluster's nodes. Each has its own agent, with the configuration that `join` writes.

use holdfast_integration::{
    harness::{
        Cluster, Output, Process, Server,
        exit_code::{CONFLICT, PARTIAL},
    },
    wait,
};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fs,
    ops::RangeInclusive,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

/// The exit code of a set-up that needs a step on another host.
pub(super) const UNFINISHED: i32 = PARTIAL;
pub(super) const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE 'holdfast%'";
/// Whether a standby has the agent's slot, and it retains at most two segments.
pub(super) const SLOT_IS_CURRENT: &str = "SELECT count(*) = 1 FROM pg_replication_slots WHERE slot_name LIKE 'holdfast%' \
    AND pg_last_wal_replay_lsn() - restart_lsn <= 2 * pg_size_bytes(current_setting('wal_segment_size'))";

pub(super) struct Hosts {
    pub agents: BTreeMap<String, Process>,
    pub cluster: Cluster,
}

impl Hosts {
    /// Each token is an agent's name, followed by any options of `token create`.
    pub fn start(tokens: &[&str]) -> Self {
        let cluster = Cluster::start();
        fs::set_permissions(cluster.dir(), fs::Permissions::from_mode(0o711)).unwrap();
        let agents = BTreeMap::new();
        let mut this = Self { agents, cluster };
        for token in tokens {
            this.join(token);
        }
        this
    }

    pub fn dir(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    /// Installs a host from scratch.
    pub fn join(&mut self, token: &str) {
        let name = token.split(' ').next().unwrap();
        self.agents.remove(name);
        let _ = fs::remove_dir_all(self.dir(name));
        fs::create_dir(self.dir(name)).unwrap();
        let _ = self
            .ctl(&format!(
                "token create {token} --allow-protect --out {name}/token"
            ))
            .ok();
        let _ = self
            .agent(
                name,
                &format!("join --token-file {name}/token --state-dir {name}/state"),
            )
            .ok();
        // Other tests run servers on this machine, and automatic test restores would only cost time.
        let file = self.dir(name).join("agent.toml");
        let text = fs::read_to_string(&file)
            .unwrap()
            .replace("= \"automatic\"", "= \"on-request\"");
        fs::write(file, format!("discovery = false\n{text}")).unwrap();
        self.start_agent(name);
    }

    pub fn start_agent(&mut self, name: &str) {
        let mut command = self.cluster.command(&self.cluster.binaries().agent());
        command
            .args(["run", "--config"])
            .arg(self.dir(name).join("agent.toml"));
        let agent = Process::start(name, command, None);
        let is_connected = |line: &str| line.contains("connected to the controllers");
        assert!(agent.wait_for_line(0, wait::TIMEOUT, is_connected).is_some());
        self.agents.insert(name.into(), agent);
    }

    pub fn agent(&self, name: &str, line: &str) -> Output {
        let mut command = self.cluster.command(&self.cluster.binaries().agent());
        command
            .args(line.split_whitespace())
            .arg("--config")
            .arg(self.dir(name).join("agent.toml"));
        let output = Output::of(command);
        println!(
            "{name}$ holdfast-agent {line}\n{}{}",
            output.text(),
            output.stderr
        );
        output
    }

    pub fn protect(&self, name: &str, data: &Path, options: &str) -> Output {
        self.agent(
            name,
            &format!(
                "protect postgres --user postgres --data-dir {} --yes {options}",
                data.display()
            ),
        )
    }

    pub fn ctl(&self, line: &str) -> Output {
        self.cluster.ctl(line.split_whitespace())
    }

    /// Runs the `holdfastctl agent` command in a message, as it is printed.
    pub fn follow_advice(&self, message: &str) {
        let (_, rest) = message.split_once("holdfastctl agent ").expect(message);
        let _ = self
            .ctl(&format!("agent {}", rest.split(['\n', '`']).next().unwrap()))
            .ok();
    }

    pub fn sources(&self) -> Vec<String> {
        self.ctl("get sources -o name")
            .ok()
            .text()
            .lines()
            .map(str::to_owned)
            .collect()
    }

    /// Waits until `status` satisfies a condition, and returns it.
    #[track_caller]
    pub fn await_status(&self, description: &str, is_met: impl Fn(&Value) -> bool) -> Value {
        let status = wait::poll(wait::TIMEOUT, || {
            Some(self.ctl("status -o json").json()).filter(&is_met)
        });
        status.unwrap_or_else(|| panic!("expected {description}:\n{}", self.ctl("status -o wide").text()))
    }

    /// Waits until a field of a node's row in `status` has a value, and returns the row.
    pub fn await_node(&self, name: &str, field: &str, value: impl Into<Value>) -> Value {
        let value = value.into();
        let row = |status: &Value| {
            let mut rows = status["source_members"].as_array().unwrap().iter();
            rows.find(|row| row["name"] == name && row[field] == value)
                .cloned()
        };
        row(
            &self.await_status(&format!("{name} with {field} = {value}"), |status| {
                row(status).is_some()
            }),
        )
        .unwrap()
    }

    /// Waits until `agent` streams the source, everything is protected, and the present moment is recoverable.
    pub fn await_protected(&self, source: &str, agent: &str) {
        let now = jiff::Timestamp::try_from(holdfast_core::now()).unwrap();
        self.await_status(&format!("{agent} to protect {source}"), |status| {
            let mut streams = status["streams"].as_array().unwrap().iter();
            let mut states = status["protection"].as_array().unwrap().iter();
            streams.any(|stream| {
                let until = stream["recoverable_until"]
                    .as_str()
                    .and_then(|time| time.parse().ok());
                stream["source"] == source && stream["agent"] == agent && until > Some(now)
            }) && states.all(|source| source["state"] == "protected")
        });
    }

    /// The periods that a source's journal reports as gaps.
    pub fn gaps(&self, source: &str) -> Vec<RangeInclusive<jiff::Timestamp>> {
        let journal = self
            .ctl(&format!("describe journal {source} -o json"))
            .ok()
            .json();
        let time = |value: &Value| value.as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
        (journal["periods"].as_array().unwrap().iter())
            .filter(|period| period["state"] == "gap")
            .map(|period| time(&period["from"])..=time(&period["to"]))
            .collect()
    }

    /// Takes a backup, and returns the agent that took it.
    pub fn back_up(&self, source: &str) -> String {
        let output = wait::until("another backup to finish", || {
            Some(self.ctl(&format!("backup run {source} --wait -o json")))
                .filter(|output| output.code != CONFLICT)
        });
        output.ok().json()["agent"].as_str().unwrap().into()
    }

    /// Restores and starts a copy, and returns the result of a query.
    pub fn query_copy(&self, selection: &str, query: &str) -> String {
        self.try_query_copy(selection, query).unwrap_or_else(|output| {
            panic!("cannot restore {selection}:\n{}{}", output.text(), output.stderr)
        })
    }

    /// Like [`Self::query_copy`], but returns the output of a restore that fails.
    pub fn try_query_copy(&self, selection: &str, query: &str) -> Result<String, Output> {
        let base = Server::base();
        let copy = Server::at(&base.path().join("data"), &base.path().join("socket")).adopt();
        let (line, options) = (
            format!("restore {selection} --to {} --start", copy.data().display()),
            copy.options(),
        );
        let output = self
            .cluster
            .ctl(line.split_whitespace().chain(["--server-options", &options]));
        if output.code != 0 {
            return Err(output);
        }
        Ok(copy.query(query))
    }
}
