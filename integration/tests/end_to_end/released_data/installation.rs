//! Runs the programs under test on an unpacked fixture, at the time when the fixture was written.

use holdfast_integration::{
    harness::{Binaries, Output, Process, Server},
    wait,
};
use jiff::Timestamp;
use serde_json::Value;
use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    path::{Path, PathBuf},
    process::Command,
};

/// Runs a program with its wall clock shifted by `$0` seconds. An offset file can set back the clock of only one
/// process, so each process gets its own file.
const SHIFT_CLOCK: &str =
    r#"export HOLDFAST_TEST_CLOCK=/run/clock.$$ && echo "0 $$ $0" >"$HOLDFAST_TEST_CLOCK" && exec "$@""#;

/// An unpacked fixture and its running processes.
pub(super) struct Installation {
    dir: PathBuf,
    binaries: Binaries,
    clock_offset_seconds: i64,
    processes: Vec<Process>,
}

impl Installation {
    /// Uses the fixture in `dir`. The clocks of the programs run from `time`.
    pub(super) fn new(dir: &Path, binaries: Binaries, time: Timestamp) -> Self {
        let now = Timestamp::try_from(holdfast_core::now()).unwrap();
        Self {
            dir: dir.into(),
            binaries,
            clock_offset_seconds: time.as_second() - now.as_second(),
            processes: Vec::new(),
        }
    }

    /// Starts MinIO on the directory `minio`, with the endpoint and keys in `keys.toml`. MinIO uses the real time, to
    /// which the programs adjust their signatures.
    pub(super) fn start_minio(&mut self) {
        let keys: toml::Table = fs::read_to_string(self.dir.join("keys.toml"))
            .unwrap()
            .parse()
            .unwrap();
        let setting = |name: &str| keys[name].as_str().unwrap();
        let address = setting("endpoint").strip_prefix("http://").unwrap();
        let mut command = Command::new("minio");
        command
            .args([
                "server",
                "--quiet",
                "--certs-dir",
                "certs",
                "--address",
                address,
                "minio",
            ])
            .current_dir(&self.dir)
            .envs([
                ("MINIO_ROOT_USER", setting("access_key_id")),
                ("MINIO_ROOT_PASSWORD", setting("secret_access_key")),
                ("MINIO_UPDATE", "off"),
                ("MINIO_BROWSER", "off"),
                ("MINIO_CALLHOME_ENABLE", "off"),
            ]);
        self.processes.push(Process::start("minio", command, None));
        self.wait_until("MinIO to be ready", || {
            minio_health(address).is_ok_and(|response| response.starts_with("HTTP/1.0 200"))
        });
    }

    /// Starts the controllers in these directories, and waits until the cluster answers.
    pub(super) fn start_controllers(&mut self, names: &[&str]) {
        for name in names {
            let line = format!("run --config {name}/controller.toml");
            let command = self.command(&self.binaries.controller(), &line);
            self.processes.push(Process::start(name, command, None));
        }
        self.wait_until("the controllers to answer", || {
            Output::of(self.ctl_command("get sources")).code == 0
        });
    }

    /// Starts the agent with its stored configuration and state, and waits until it is connected.
    pub(super) fn start_agent(&mut self) {
        self.processes
            .push(Process::start("agent", self.agent_command("run"), None));
        self.wait_until("the agent to connect", || {
            self.list("get agents")
                .iter()
                .any(|agent| agent["connected"] == true)
        });
    }

    /// Waits for a condition. Panics if a process exits in the meantime.
    pub(super) fn wait_until(&self, description: &str, condition: impl Fn() -> bool) {
        wait::until(description, || {
            for process in &self.processes {
                assert_eq!(process.exited(), None, "{process:?} exited");
            }
            condition().then_some(())
        });
    }

    /// Runs `holdfastctl`, which must succeed.
    pub(super) fn ctl(&self, line: &str) -> Output {
        Output::of(self.ctl_command(line)).ok()
    }

    /// The rows that a `holdfastctl` command lists.
    pub(super) fn list(&self, line: &str) -> Vec<Value> {
        self.ctl(&format!("{line} -o json")).rows()
    }

    /// The row of `holdfastctl get KIND` with this name, which must exist.
    pub(super) fn get(&self, kind: &str, name: &str) -> Value {
        let rows = self.list(&format!("get {kind}"));
        let row = rows.iter().find(|row| row["name"] == name);
        row.unwrap_or_else(|| panic!("{name} is not among the {kind}: {rows:#?}"))
            .clone()
    }

    /// Runs a `restore` or `recover` command, and returns the new directory that it has written.
    pub(super) fn restored(&self, line: &str) -> PathBuf {
        let to = tempfile::tempdir().unwrap().keep().join("to");
        self.ctl(&format!("{line} --to {}", to.display()));
        to
    }

    /// Runs a `restore` command with `--start`, and returns the PostgreSQL server.
    pub(super) fn restored_server(&self, line: &str) -> Server {
        let base = Server::base().keep();
        let server = Server::at(&base.join("data"), &base.join("socket")).adopt();
        let mut command = self.ctl_command(line);
        command
            .args(["--start", "--server-options", &server.options(), "--to"])
            .arg(server.data());
        let _ = Output::of(command).ok();
        server
    }

    /// Runs a `restore` command with `--into`.
    pub(super) fn restore_into(&self, line: &str, server: &Server) {
        let mut command = self.ctl_command(line);
        command.args(["--into", &server.connection()]);
        let _ = Output::of(command).ok();
    }

    /// A `holdfastctl` command with the administrator's context.
    pub(super) fn ctl_command(&self, line: &str) -> Command {
        self.command(&self.binaries.ctl(), line)
    }

    /// A `holdfast-agent` command with the stored configuration.
    pub(super) fn agent_command(&self, line: &str) -> Command {
        let mut command = self.command(&self.binaries.agent(), line);
        command.arg("--config").arg(self.dir.join("agent.toml"));
        command
    }

    /// A command that runs in the fixture's directory, with the arguments in `line` split at spaces.
    fn command(&self, program: &Path, line: &str) -> Command {
        let mut command = Command::new("sh");
        command
            .args(["-c", SHIFT_CLOCK, &self.clock_offset_seconds.to_string()])
            .arg(program)
            .args(line.split(' '))
            .current_dir(&self.dir)
            .env("HOLDFAST_CONFIG_DIR", self.dir.join("admin"))
            .env("NO_COLOR", "1")
            .env_remove("NOTIFY_SOCKET");
        command
    }
}

fn minio_health(address: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(wait::TIMEOUT))?;
    stream.write_all(b"GET /minio/health/cluster HTTP/1.0\r\nhost: 127.0.0.1\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}
