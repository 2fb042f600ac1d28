//! A test cluster of one controller and its agents, set up from scratch with the commands that an operator uses.

use super::{
    binaries::Binaries,
    output::Output,
    ports::free_port,
    process::{Process, Trap, command_killed_with_parent},
};
use crate::{tree, wait};
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Deviations from the default test cluster.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Parent of the cluster's directory. Defaults to the system's temporary directory.
    pub base: Option<PathBuf>,
    /// Overrides the controller's `data_dir`, for example with a file system under test.
    pub data_dir: Option<PathBuf>,
    /// Overrides the store's directory.
    pub store_dir: Option<PathBuf>,
    /// Overrides the parent of the agents' state directories.
    pub agents_dir: Option<PathBuf>,
    /// The store's `reserve`, such as `1MiB`.
    pub reserve: Option<String>,
    /// Receiver of traces, such as `http://127.0.0.1:4317`.
    pub otlp_endpoint: Option<String>,
    /// Additional environment variables for every process.
    pub env: Vec<(String, String)>,
    /// Overrides the harness's log filter.
    pub log: Option<String>,
    /// Settings for the `pipeline` section of `agent.toml`, such as `("workers", 2)`.
    pub pipeline: Vec<(String, i64)>,
    /// The umask of every process, such as `022`. Defaults to that of the test.
    pub umask: Option<&'static str>,
    /// Keeps the automatic test restores that `join` configures. Off by default, because most tests count jobs or move
    /// the clock.
    pub automatic_tests: bool,
    /// Keeps discovery on. Off by default, because agents would find the servers of other tests.
    pub discovery: bool,
    /// The first controller's address. Defaults to a free loopback port.
    pub address: Option<String>,
    /// A directory of programs to run instead of those under test, such as an earlier release.
    pub programs: Option<PathBuf>,
    /// Additional arguments of `holdfastctl init`.
    pub init_args: Vec<String>,
}

/// An agent's process and its files.
#[derive(Debug)]
pub struct Agent {
    pub name: String,
    /// Its `agent.toml`.
    pub config: PathBuf,
    /// Its `state_dir`.
    pub state_dir: PathBuf,
    /// Its process, if it is running.
    pub process: Option<Process>,
}

/// A cluster in its own temporary directory. Dropping it kills the processes and removes the directory.
#[derive(Debug)]
pub struct Cluster {
    // Declared before `dir`, so that the processes exit before their files are removed.
    controller: Option<Process>,
    agents: BTreeMap<String, Agent>,
    options: Options,
    binaries: Binaries,
    address: String,
    /// The controller's working directory, if it is not the cluster's.
    controller_cwd: Option<&'static str>,
    dir: tempfile::TempDir,
}

impl Cluster {
    /// Initialises a cluster and starts its controller.
    pub fn start() -> Self {
        Self::start_with(Options::default())
    }

    /// Like `start`, with options.
    pub fn start_with(options: Options) -> Self {
        let mut cluster = Self::init(options);
        cluster.start_controller(None);
        cluster.wait_ready();
        cluster
    }

    /// Like `start_with`, for a controller that listens on `port` and that clients reach at `public_port`, such as that
    /// of a proxy. If the ports differ, clients cannot read the store directly, so all data passes through the proxy.
    pub fn start_behind(public_port: u16, port: u16, options: Options) -> Self {
        let address = format!("127.0.0.1:{public_port}");
        let mut cluster = Self::init(Options {
            address: Some(address.clone()),
            ..options
        });
        cluster.move_controller(&format!("127.0.0.1:{port}"));
        // Clients prefer the addresses that a cluster advertises.
        let mut config = fs::read_to_string(cluster.controller_config()).unwrap();
        if public_port != port {
            // This path leads to the store only from the root directory, in which only the controller runs.
            let store = cluster.store_dir().display().to_string();
            assert!(config.contains(&store), "{config}");
            config = config.replace(&store, &format!("/proc/self/cwd{store}"));
            cluster.controller_cwd = Some("/");
        }
        let node = format!("[node]\nadvertise = {address:?}\n");
        fs::write(cluster.controller_config(), config.replace("[node]\n", &node)).unwrap();
        cluster.start_controller(None);
        cluster.wait_ready();
        cluster
    }

    /// Initialises a cluster without starting any process.
    pub fn init(options: Options) -> Self {
        let base = options.base.clone().unwrap_or_else(std::env::temp_dir);
        let dir = tempfile::Builder::new()
            .prefix("holdfast-it-")
            .tempdir_in(base)
            .expect("a temporary directory");
        let address = options
            .address
            .clone()
            .unwrap_or_else(|| format!("127.0.0.1:{}", free_port()));
        let cluster = Self {
            controller: None,
            agents: BTreeMap::new(),
            binaries: options.programs.clone().map_or_else(Binaries::find, Binaries::at),
            options,
            address,
            controller_cwd: None,
            dir,
        };
        fs::create_dir_all(cluster.controller_dir()).unwrap();
        fs::write(cluster.controller_config(), cluster.controller_toml()).unwrap();
        let kit = cluster.kit();
        let controller_dir = cluster.controller_dir();
        let _ = cluster
            .ctl(
                [
                    OsStr::new("init"),
                    OsStr::new("--name"),
                    OsStr::new("test"),
                    OsStr::new("--address"),
                    OsStr::new(&cluster.address),
                    OsStr::new("--recovery-kit"),
                    kit.as_os_str(),
                    OsStr::new("--controller-dir"),
                    controller_dir.as_os_str(),
                ]
                .into_iter()
                .chain(cluster.options.init_args.iter().map(OsStr::new)),
            )
            .ok();
        cluster.confirm_kit();
        cluster
    }

    /// Records that a copy of the recovery kit is stored elsewhere.
    pub fn confirm_kit(&self) {
        fs::write(self.config_dir().join("kit.json"), r#"{"is_confirmed": true}"#).unwrap();
    }

    fn controller_toml(&self) -> String {
        let telemetry = self.telemetry_toml();
        let reserve = self.options.reserve.as_deref().unwrap_or("1MiB");
        format!(
            "data_dir = {data:?}\nidentity_dir = {identity:?}\n\n[node]\nid = 1\nlisten = {address:?}\n\n\
             [[store]]\nsite = \"primary\"\npath = {store:?}\nreserve = {reserve:?}\n\n{telemetry}",
            data = self.data_dir(),
            identity = self.controller_dir().join("identity"),
            address = self.address,
            store = self.store_dir(),
        )
    }

    fn telemetry_toml(&self) -> String {
        let otlp = self
            .options
            .otlp_endpoint
            .as_ref()
            .map_or_else(String::new, |url| format!("otlp_endpoint = {url:?}\n"));
        format!("[telemetry]\nlog = \"console\"\n{otlp}")
    }

    // --- Paths --------------------------------------------------------------

    /// The cluster's root directory. Tests may put their own files in it.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Where `init` wrote the controller's files.
    pub fn controller_dir(&self) -> PathBuf {
        self.dir.path().join("controller")
    }

    /// The controller's configuration.
    pub fn controller_config(&self) -> PathBuf {
        self.controller_dir().join("controller.toml")
    }

    /// The directory of the Raft log, the catalog and the chunk index.
    pub fn data_dir(&self) -> PathBuf {
        self.options
            .data_dir
            .clone()
            .unwrap_or_else(|| self.controller_dir().join("data"))
    }

    /// The directory of the primary store.
    pub fn store_dir(&self) -> PathBuf {
        self.options
            .store_dir
            .clone()
            .unwrap_or_else(|| self.dir.path().join("store"))
    }

    /// The directory of the administrator's context and keys.
    pub fn config_dir(&self) -> PathBuf {
        self.dir.path().join("admin")
    }

    /// The recovery kit.
    pub fn kit(&self) -> PathBuf {
        self.dir.path().join("kit.txt")
    }

    /// The controller's address.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The programs.
    pub fn binaries(&self) -> &Binaries {
        &self.binaries
    }

    /// A command that runs `program` with this cluster's environment.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = match self.options.umask {
            Some(umask) => {
                let mut shell = command_killed_with_parent(Path::new("/bin/sh"));
                shell
                    .args(["-c", r#"umask "$0" && exec "$@""#, umask])
                    .arg(program);
                shell
            }
            None => command_killed_with_parent(program),
        };
        command
            .current_dir(self.dir.path())
            .env("HOLDFAST_CONFIG_DIR", self.config_dir())
            .env("XDG_CACHE_HOME", self.dir().join("cache"))
            .env("XDG_STATE_HOME", self.dir().join("user-state"))
            .env(
                "HOLDFAST_LOG",
                self.options
                    .log
                    .as_deref()
                    .unwrap_or("info,holdfast::phase=debug"),
            )
            .env("NO_COLOR", "1")
            .env("RUST_BACKTRACE", "1")
            .env_remove("NOTIFY_SOCKET")
            .envs(self.options.env.iter().map(|(key, value)| (key, value)));
        command
    }

    // --- Controller ---------------------------------------------------------

    /// Starts the controller. A `trap` can kill it during startup.
    pub fn start_controller(&mut self, trap: Option<Trap>) {
        self.controller = None;
        let mut command = self.command(&self.binaries.controller());
        command.args(["run", "--config"]).arg(self.controller_config());
        if let Some(dir) = self.controller_cwd {
            command.current_dir(dir);
        }
        self.controller = Some(Process::start("controller", command, trap));
    }

    /// The controller's process.
    pub fn controller(&self) -> &Process {
        self.controller.as_ref().expect("the controller was started")
    }

    pub(super) fn take_controller(&mut self) -> Option<Process> {
        self.controller.take()
    }

    /// Kills the controller with SIGKILL.
    pub fn kill_controller(&mut self) {
        if let Some(process) = self.controller.take() {
            process.kill();
        }
    }

    /// Stops the controller with SIGTERM and asserts that it exits cleanly.
    pub fn stop_controller(&mut self) {
        if let Some(process) = self.controller.take() {
            let status = process.terminate();
            assert!(
                status.success(),
                "the controller exited with {status} after SIGTERM\n{}",
                process.tail(40)
            );
        }
    }

    /// A free address for another controller.
    pub fn next_address(&self) -> String {
        format!("127.0.0.1:{}", free_port())
    }

    /// Changes the address on which the stopped controller listens after its next start.
    pub fn move_controller(&mut self, address: &str) {
        let config = fs::read_to_string(self.controller_config()).unwrap();
        fs::write(self.controller_config(), config.replace(&self.address, address)).unwrap();
        address.clone_into(&mut self.address);
    }

    /// Waits until the controller answers.
    pub fn wait_ready(&self) {
        wait::until("the controller to answer", || {
            let controller = self.controller();
            if let Some(status) = controller.exited() {
                panic!("the controller exited with {status}\n{}", controller.tail(40));
            }
            (self.ctl(["status"]).code == 0).then_some(())
        });
    }

    /// Waits until the controller accepts connections. Unlike [`Self::wait_ready`], this needs no valid credentials.
    pub fn wait_listening(&self) {
        wait::until("the controller to listen", || {
            std::net::TcpStream::connect(&self.address).ok()
        });
    }

    // --- Agents -------------------------------------------------------------

    /// Creates a token, joins and starts a new agent that may read `allow`. Returns once it is connected.
    pub fn add_agent(&mut self, name: &str, allow: &[&Path]) {
        self.join_agent(name, allow);
        self.start_agent(name, None);
        self.wait_connected(name);
    }

    /// Starts an agent with a scratch directory and these `agent.toml` sections. It may read the directory `allowed`,
    /// which is created in the cluster's directory.
    pub fn add_agent_with(&mut self, name: &str, allowed: Option<&str>, sections: &str) {
        let allowed = allowed.map(|allowed| self.dir().join(allowed));
        if let Some(allowed) = &allowed {
            fs::create_dir_all(allowed).unwrap();
        }
        self.join_agent(name, allowed.as_deref().as_slice());
        let (config, scratch) = (&self.agent(name).config, self.dir().join("scratch"));
        let joined = fs::read_to_string(config).unwrap();
        fs::write(config, format!("scratch = {scratch:?}\n{joined}\n{sections}\n")).unwrap();
        self.start_agent(name, None);
        self.wait_connected(name);
    }

    /// Creates a token and joins an agent, without starting it.
    pub fn join_agent(&mut self, name: &str, allow: &[&Path]) {
        let token = self.dir.path().join(format!("{name}.token"));
        let _ = self
            .ctl([
                OsStr::new("token"),
                OsStr::new("create"),
                OsStr::new(name),
                OsStr::new("--out"),
                token.as_os_str(),
            ])
            .ok();
        self.rejoin_agent(name, &token, allow);
    }

    /// Joins an agent with a token that the test created, using the agent's usual directories.
    pub fn rejoin_agent(&mut self, name: &str, token: &Path, allow: &[&Path]) {
        let base = self
            .options
            .agents_dir
            .clone()
            .unwrap_or_else(|| self.dir.path().join("agents"));
        let state_dir = base.join(name);
        let config = self.dir.path().join(format!("{name}.toml"));
        let mut command = self.command(&self.binaries.agent());
        command.args(["join", "--token-file"]).arg(token);
        for path in allow {
            command.arg("--allow").arg(path);
        }
        command
            .arg("--config")
            .arg(&config)
            .arg("--state-dir")
            .arg(&state_dir);
        let _ = Output::of(command).ok();
        self.adjust_agent_toml(&config);
        let agent = Agent {
            name: name.into(),
            config,
            state_dir,
            process: None,
        };
        self.agents.insert(name.into(), agent);
    }

    /// Adds the harness's settings: telemetry, the pipeline options, and a restore target on the agent's host.
    fn adjust_agent_toml(&self, config: &Path) {
        let mut table: toml::Table = fs::read_to_string(config).unwrap().parse().unwrap();
        let telemetry: toml::Table = self.telemetry_toml().parse().unwrap();
        table.extend(telemetry);
        if self.options.automatic_tests {
            // Other tests keep the machine busy.
            table.insert("test_pressure_limit".into(), 100.into());
        } else {
            table.remove("test_restores");
        }
        // An earlier release may not know the setting.
        if !self.options.discovery && self.options.programs.is_none() {
            table.insert("discovery".into(), false.into());
        }
        let target = self
            .dir
            .path()
            .join("agent-restores")
            .to_string_lossy()
            .into_owned();
        table.insert(
            "restore_targets".into(),
            toml::Value::Array(vec![toml::Value::String(target)]),
        );
        let settings = self.options.pipeline.iter();
        let pipeline: toml::Table = settings
            .map(|(name, value)| (name.clone(), toml::Value::Integer(*value)))
            .collect();
        table.insert("pipeline".into(), toml::Value::Table(pipeline));
        fs::write(config, toml::to_string(&table).unwrap()).unwrap();
    }

    /// Makes a joined agent connect only to `address`, from its next start.
    pub fn set_controller_address(&self, agent: &str, address: &str) {
        let path = self.agent(agent).state_dir.join("identity/agent.json");
        let stored = fs::read(&path).expect("a joined agent");
        let mut membership: serde_json::Value = serde_json::from_slice(&stored).expect("JSON");
        membership["addresses"] = serde_json::json!([address]);
        fs::write(&path, membership.to_string()).expect("a writable state directory");
    }

    /// Starts a joined agent. A `trap` can kill it in a given phase.
    pub fn start_agent(&mut self, name: &str, trap: Option<Trap>) {
        let mut command = self.command(&self.binaries.agent());
        let agent = self.agents.get_mut(name).expect("a joined agent");
        agent.process = None;
        command.args(["run", "--config"]).arg(&agent.config);
        agent.process = Some(Process::start(name, command, trap));
    }

    /// A joined agent.
    pub fn agent(&self, name: &str) -> &Agent {
        self.agents.get(name).expect("a joined agent")
    }

    /// The process of a started agent.
    pub fn agent_process(&self, name: &str) -> &Process {
        self.agent(name).process.as_ref().expect("a started agent")
    }

    /// Kills the agent with SIGKILL.
    pub fn kill_agent(&mut self, name: &str) {
        if let Some(process) = self.agents.get_mut(name).and_then(|agent| agent.process.take()) {
            process.kill();
        }
    }

    /// Waits until the agent is connected to the controller.
    pub fn wait_connected(&self, name: &str) {
        wait::until(&format!("agent {name} to connect"), || {
            if let Some(process) = &self.agent(name).process
                && let Some(status) = process.exited()
            {
                panic!("agent {name} exited with {status}\n{}", process.tail(40));
            }
            self.is_connected(name).then_some(())
        });
    }

    /// Whether the agent is currently connected to the controller.
    pub fn is_connected(&self, name: &str) -> bool {
        let output = self.ctl(["get", "agents", "-o", "json"]);
        output.code == 0
            && output
                .rows()
                .iter()
                .any(|row| row["name"] == name && row["connected"] == true)
    }

    // --- Operator -----------------------------------------------------------

    /// Runs `holdfastctl` to completion. Calling `ok` on the result asserts that it succeeded.
    pub fn ctl<A: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = A>) -> Output {
        let mut command = self.command(&self.binaries.ctl());
        command.args(args);
        Output::of(command)
    }

    /// Declares a source of one directory.
    pub fn apply_source(&self, source: &str, root: &Path) {
        self.apply(&source_document(source, root, &[]));
    }

    /// Applies YAML documents. Unless they name a policy, sources get `policy: none`, so that scheduled backups do not
    /// interfere with the test.
    pub fn apply(&self, document: &str) {
        self.apply_with(document, &[]);
    }

    /// Like [`Self::apply`], with further options of the command.
    pub fn apply_with(&self, document: &str, options: &[&str]) {
        let file = self.dir.path().join("applied.yaml");
        let document = if document.contains("policy:") {
            document.to_owned()
        } else {
            document.replace("kind: Source\n", "kind: Source\npolicy: none\n")
        };
        fs::write(&file, document).unwrap();
        let _ = self
            .ctl([&["apply", "-f", file.to_str().unwrap()], options].concat())
            .ok();
    }

    /// Runs a backup and waits for it to finish, whether or not it succeeds.
    pub fn backup(&self, source: &str) -> Output {
        self.ctl(["backup", "run", source, "--wait"])
    }

    /// Restores `selector` (`SOURCE`, `SOURCE@SNAPSHOT`, …) to a local directory.
    pub fn restore(&self, selector: &str, to: &Path) -> Output {
        self.ctl([
            OsStr::new("restore"),
            OsStr::new(selector),
            OsStr::new("--to"),
            to.as_os_str(),
        ])
    }

    /// IDs of the visible snapshots of a source, newest first.
    pub fn snapshots(&self, source: &str) -> Vec<String> {
        self.ctl(["get", "snapshots", "-o", "json"])
            .ok()
            .rows()
            .iter()
            .filter(|row| row["source"] == source && row["state"] == "visible")
            .map(|row| row["id"].as_str().expect("a snapshot's id").to_string())
            .collect()
    }

    /// Restores a snapshot of a single-root source into a temporary directory and asserts that it equals `expected`.
    pub fn assert_restores(&self, selector: &str, source_root: &Path, expected: &tree::Tree) {
        let target = tempfile::Builder::new()
            .prefix("restore-")
            .tempdir_in(self.dir.path())
            .unwrap();
        let to = target.path().join("to");
        let _ = self.restore(selector, &to).ok();
        tree::assert_same(selector, expected, &tree::read(&restored_root(&to, source_root)));
    }
}

/// Where a restore puts the content of a source's root.
pub fn restored_root(target: &Path, source_root: &Path) -> PathBuf {
    target.join(source_root.strip_prefix("/").expect("an absolute root"))
}

/// A source document with a single root.
pub fn source_document(source: &str, root: &Path, exclude: &[&str]) -> String {
    let exclude: String = exclude
        .iter()
        .map(|pattern| format!("\n    - {pattern:?}"))
        .collect();
    let exclude = if exclude.is_empty() {
        String::new()
    } else {
        format!("  exclude:{exclude}\n")
    };
    format!("kind: Source\nname: {source}\nfiles:\n  roots:\n    - {root:?}\n{exclude}")
}
