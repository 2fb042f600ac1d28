//! A Sentinel group whose servers have configuration files and can be restarted.

use holdfast_integration::{
    harness::{
        Cluster, Output, Process, free_port,
        redis::{AGENT, Client},
    },
    wait,
};
use std::{
    fs,
    path::{Path, PathBuf},
};

const SERVER_SETTINGS: &str = "save ''\nrepl-backlog-size 1mb\nrepl-diskless-sync-delay 0\nenable-debug-command yes\nmasterauth data-secret";

/// A server or a Sentinel.
pub(super) struct Node {
    pub client: Client,
    pub port: u16,
    pub config: PathBuf,
    pub process: Process,
}

impl Node {
    pub fn server(cluster: &Cluster, settings: &str) -> Self {
        Self::start(
            cluster,
            "redis.conf",
            "data-secret",
            &format!("{SERVER_SETTINGS}\n{settings}"),
        )
    }

    fn start(cluster: &Cluster, file: &str, password: &str, settings: &str) -> Self {
        let port = free_port();
        let dir = cluster.dir().join(format!("node-{port}"));
        fs::create_dir(&dir).unwrap();
        let config = dir.join(file);
        fs::write(
            &config,
            format!("bind 127.0.0.1\nport {port}\ndir {dir:?}\nrequirepass {password}\n{settings}\n"),
        )
        .unwrap();
        let client = Client {
            url: format!("redis://:{password}@127.0.0.1:{port}"),
        };
        Self {
            process: spawn(cluster, &config, &client),
            client,
            port,
            config,
        }
    }

    pub fn restart(&mut self, cluster: &Cluster) {
        self.process.kill();
        self.process = spawn(cluster, &self.config, &self.client);
    }

    pub fn users(&self) -> Vec<String> {
        self.client.query("ACL USERS")
    }
}

fn spawn(cluster: &Cluster, config: &Path, client: &Client) -> Process {
    let mut command = cluster.command(Path::new("redis-server"));
    command
        .arg(config)
        .env("LC_ALL", "C")
        .args(config.ends_with("sentinel.conf").then_some("--sentinel"));
    let process = Process::start("redis", command, None);
    wait::until("Redis to start", || {
        assert!(process.exited().is_none(), "{}", process.tail(40));
        client.try_query::<()>("PING").ok()
    });
    process
}

/// The group `shop`. Its servers and its Sentinels have different passwords.
pub(super) struct Group {
    pub servers: Vec<Node>,
    pub sentinels: Vec<Node>,
}

impl Group {
    /// Starts `size` servers and as many Sentinels, and the agent.
    pub fn start(cluster: &mut Cluster, size: usize, settings: &str) -> Self {
        let mut servers = vec![Node::server(cluster, settings)];
        let primary = servers[0].port;
        for _ in 1..size {
            let replica = Node::server(cluster, &format!("{settings}\nreplicaof 127.0.0.1 {primary}"));
            replica.client.wait_for("master_link_status", "up");
            servers.push(replica);
        }
        let monitor = format!(
            "sentinel monitor shop 127.0.0.1 {primary} 2\nsentinel auth-pass shop data-secret\n\
             sentinel down-after-milliseconds shop 4000\nsentinel failover-timeout shop 10000"
        );
        let sentinels = (0..size)
            .map(|_| Node::start(cluster, "sentinel.conf", "watch-secret", &monitor))
            .collect();
        let group = Self { servers, sentinels };
        cluster.add_redis_agent("");
        let _ = cluster.ctl(["agent", "allow-protect", AGENT]).ok();
        group.wait_settled();
        group
    }

    /// The index of the primary, if all Sentinels agree on it.
    pub fn primary(&self) -> Option<usize> {
        self.servers.iter().position(|server| {
            let state = format!("name=shop,status=ok,address=127.0.0.1:{},", server.port);
            self.sentinels
                .iter()
                .all(|sentinel| sentinel.client.query::<String>("INFO").contains(&state))
        })
    }

    /// Waits until every replica follows the primary, and each Sentinel knows all nodes. Returns the primary's index.
    pub fn wait_settled(&self) -> usize {
        wait::until("the group to settle", || {
            let index = self.primary()?;
            let primary = self.servers[index].port;
            let follows = |server: &Node| {
                server.client.info("master_port") == primary.to_string()
                    && server.client.info("master_link_status") == "up"
                    && self
                        .sentinels
                        .iter()
                        .all(|sentinel| listed(sentinel, "REPLICAS").contains(&server.port))
            };
            let knows_others = |sentinel| listed(sentinel, "SENTINELS").len() + 1 == self.sentinels.len();
            (self
                .servers
                .iter()
                .filter(|server| server.port != primary)
                .all(follows)
                && self.sentinels.iter().all(knows_others))
            .then_some(index)
        })
    }

    /// Runs `protect redis` with the first Sentinel.
    pub fn protect(&self, cluster: &Cluster, options: &str) -> Output {
        protect(
            cluster,
            AGENT,
            &format!("--port {} {options}", self.sentinels[0].port),
        )
    }
}

/// The ports of the `REPLICAS` or `SENTINELS` that a Sentinel knows.
pub(super) fn listed(sentinel: &Node, kind: &str) -> Vec<u16> {
    let nodes: Vec<std::collections::BTreeMap<String, String>> =
        sentinel.client.query(&format!("SENTINEL {kind} shop"));
    nodes.iter().map(|node| node["port"].parse().unwrap()).collect()
}

pub(super) fn protect(cluster: &Cluster, agent: &str, options: &str) -> Output {
    let mut command = cluster.command(&cluster.binaries().agent());
    command
        .args(["protect", "redis", "--yes"])
        .args(options.split_whitespace());
    if !options.contains("--config") {
        command.arg("--config").arg(&cluster.agent(agent).config);
    }
    let output = Output::of(command);
    let printed = output.text() + &output.stderr;
    println!("$ protect redis {options}\n{printed}");
    assert!(!printed.contains("-secret"));
    output
}
