//! A real Patroni cluster with etcd. Each node listens on its own loopback address.

use holdfast_integration::{
    harness::{Output, Process, Server, as_server, free_port},
    wait,
};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

pub(super) const NAMES: [&str; 3] = ["db1", "db2", "db3"];

pub(super) struct Patroni {
    pub nodes: Vec<Node>,
    _etcd: Process,
    _base: tempfile::TempDir,
}

pub(super) struct Node {
    pub name: &'static str,
    pub dir: PathBuf,
    pub address: String,
    port: u16,
    process: Option<Process>,
}

/// A command that runs in `dir` as the servers' user.
fn command(dir: &Path, program: &str) -> Command {
    let mut command = as_server(&Server::at(dir, dir), Path::new(program));
    command.env("HOME", dir);
    command
}

/// Runs statements, and returns their output if they succeed.
pub(super) fn psql(connection: &str, statements: &[&str]) -> Option<String> {
    let mut command = Server::tool("psql");
    command.args(["-XAtq", "-v", "ON_ERROR_STOP=1", connection]);
    command.args(statements.iter().flat_map(|sql| ["-c", sql]));
    let output = Output::of(command);
    (output.code == 0).then(|| output.text().trim().to_owned())
}

impl Patroni {
    /// Starts `count` nodes, of which the first is the leader.
    pub fn start(count: usize) -> Self {
        let (base, etcd_port) = (Server::base(), free_port());
        let [client, peer] = [etcd_port, free_port()].map(|port| format!("http://127.0.0.1:{port}"));
        let mut etcd = command(base.path(), "etcd");
        etcd.args([
            "--name",
            "etcd",
            "--listen-client-urls",
            &client,
            "--advertise-client-urls",
            &client,
        ])
        .args([
            "--listen-peer-urls",
            &peer,
            "--initial-advertise-peer-urls",
            &peer,
        ])
        .args(["--initial-cluster", &format!("etcd={peer}")]);
        let mut this = Self {
            nodes: (0..count)
                .map(|index| Node::configure(base.path(), index, etcd_port))
                .collect(),
            _etcd: Process::start("etcd", etcd, None),
            _base: base,
        };
        for index in 0..count {
            this.nodes[index].start();
            this.leader();
        }
        this.await_healthy();
        this
    }

    /// The connection string with which an application reaches the primary.
    pub fn connection(&self) -> String {
        let list = |item: fn(&Node) -> String| Vec::from_iter(self.nodes.iter().map(item)).join(",");
        format!(
            "host={} port={} user=postgres connect_timeout=5 target_session_attrs=read-write",
            list(|node| node.dir.display().to_string()),
            list(|node| node.port.to_string())
        )
    }

    /// Waits until a node accepts writes, and returns its index.
    pub fn leader(&self) -> usize {
        wait::until("a primary", || self.nodes.iter().position(Node::is_primary))
    }

    /// Waits until Patroni has a leader from which all other nodes stream.
    pub fn await_healthy(&self) {
        let query = "SELECT count(*) FROM pg_stat_replication WHERE usename = 'replicator' AND state = 'streaming' \
                     AND application_name LIKE 'db_'";
        let standbys = self.nodes.len() - 1;
        wait::until("the standbys", || {
            psql(&self.connection(), &[query]).filter(|count| count.parse() == Ok(standbys))
        });
        wait::until("Patroni to list the standbys", || {
            (self.ctl("list").text().matches("streaming").count() == standbys).then_some(())
        });
    }

    pub fn ctl(&self, line: &str) -> Output {
        let mut command = command(&self.nodes[0].dir, "patronictl");
        command.args(["-c", "config.yml"]).args(line.split(' '));
        Output::of(command)
    }

    pub fn switch_over(&self, to: usize) {
        let output = self
            .ctl(&format!("switchover --candidate {} --force", NAMES[to]))
            .ok();
        wait::until(&output.text(), || self.nodes[to].is_primary().then_some(()));
    }
}

impl Node {
    fn configure(base: &Path, index: usize, etcd_port: u16) -> Self {
        let (name, address) = (NAMES[index], format!("127.0.0.{}", 11 + index));
        let (dir, port, rest_port) = (base.join(name), free_port(), free_port());
        Server::make_dir(&dir);
        let config = format!(
            r#"scope: shop
name: {name}
restapi: {{listen: "{address}:{rest_port}", connect_address: "{address}:{rest_port}"}}
etcd3: {{hosts: "127.0.0.1:{etcd_port}"}}
watchdog: {{mode: "off"}}
bootstrap:
  initdb: [data-checksums, no-sync, {{wal-segsize: "1"}}]
  dcs:
    ttl: 20
    loop_wait: 2
    retry_timeout: 9
    maximum_lag_on_failover: 1073741824
    postgresql:
      use_pg_rewind: true
      parameters: {{shared_buffers: 16MB}}
      pg_hba:
        - local all postgres trust
        - host all postgres 127.0.0.0/8 scram-sha-256
        - host replication replicator 127.0.0.0/8 scram-sha-256
postgresql:
  listen: {address}:{port}
  connect_address: {address}:{port}
  data_dir: {dir}/data
  bin_dir: /usr/lib/postgresql/15/bin
  pgpass: {dir}/pgpass
  basebackup: [{{checkpoint: fast}}, no-sync]
  authentication: {{superuser: {{username: postgres, password: one}}, replication: {{username: replicator, password: two}}}}
  parameters: {{unix_socket_directories: {dir}}}
"#,
            dir = dir.display()
        );
        fs::write(dir.join("config.yml"), config).unwrap();
        Self {
            name,
            dir,
            address,
            port,
            process: None,
        }
    }

    pub fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    pub fn query(&self, sql: &str) -> Option<String> {
        psql(
            &format!("host={} port={} user=postgres", self.dir.display(), self.port),
            &[sql],
        )
    }

    pub fn is_primary(&self) -> bool {
        self.query("SELECT pg_is_in_recovery()")
            .is_some_and(|value| value == "f")
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.join("log")).unwrap_or_default()
    }

    pub fn start(&mut self) {
        // The server outlives Patroni, and would keep a pipe open.
        let mut shell = command(&self.dir, "sh");
        shell.args(["-c", "exec patroni config.yml >>log 2>&1"]);
        self.process = Some(Process::start(self.name, shell, None));
    }

    pub fn stop(&mut self) {
        assert!(self.process.take().unwrap().terminate().success());
    }

    /// Kills Patroni, and stops the server without a checkpoint.
    pub fn crash(&mut self) {
        self.process = None;
        let mut stop = Server::tool("pg_ctl");
        stop.args(["stop", "--mode=immediate", "--pgdata"])
            .arg(self.data());
        let _ = Output::of(stop);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<_> = log.lines().filter(|line| !line.contains("no action")).collect();
            eprintln!(
                "--- Patroni on {}\n{}",
                self.name,
                lines[lines.len().saturating_sub(30)..].join("\n")
            );
        }
        self.crash();
    }
}
