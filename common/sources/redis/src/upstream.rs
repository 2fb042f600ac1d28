//! Selects the server whose replication stream is followed, and determines how current that stream is.

use crate::{
    Address, Client, Connection, Info, ReadFrom, RedisError, Result,
    sentinel::HIDDEN_PORT,
    topology::{Mode, Topology},
};
use holdfast_core::{ErrorKind, format_size};
use redis::cmd;
use std::time::Duration;

/// Timeout for the reply to `INFO`. A later reply would be too old to confirm that the stream is current.
const INFO_TIMEOUT: Duration = Duration::from_secs(5);
/// The default of `repl-ping-replica-period`, in seconds.
const PING_PERIOD_DEFAULT: u64 = 10;
/// Seconds by which a primary's `PING` may be late before the replica's link counts as down.
const PING_DELAY_MAX: u64 = 2;
/// Minimum recommended backlog size. A smaller backlog rarely outlasts a restart of the agent on a busy server.
const BACKLOG_MIN: u64 = 16 << 20;
/// How long a replica of a Sentinel group is followed while it is disconnected from a running primary.
const LINK_DOWN_SECONDS_MAX: u64 = 5;
/// Maximum number of replicas that are counted.
const REPLICAS_MAX: u64 = 1024;

/// The server to follow.
pub struct Upstream {
    /// A connection to it.
    pub connection: Connection,
    /// Its state when it was selected.
    pub info: Info,
    /// The primary that Sentinel named; `None` without Sentinel.
    pub primary: Option<Address>,
}

impl Upstream {
    /// Connects to a server that has the requested role and current data.
    ///
    /// # Errors
    /// `Unsupported` for a cluster; `Unavailable` if no server can be followed now.
    pub fn select(client: &Client, from: ReadFrom) -> Result<Self> {
        let topology = Topology::discover(client)?;
        if topology.mode == Mode::Cluster {
            return Err(RedisError::unsupported(
                "`continuous` does not support Redis Cluster; remove it from the source",
            ));
        }
        let shard = &topology.shards[0];
        let mut connection = topology.connect(client, shard, from)?;
        let info = connection.info()?;
        info.version()?;
        let address = connection.address();
        if is_shutting_down(&info) {
            return Err(unavailable(format!("{address} is shutting down")));
        }
        let has_sentinel = topology.mode == Mode::Sentinel;
        if has_sentinel && !info.is_replica() {
            // Sentinel names the former primary until the failover has ended. Do not follow that server, because its
            // further commands will be discarded.
            let is_promoted = |replica: &Address| {
                let state = client.connect(replica).and_then(|mut replica| replica.info());
                state.is_ok_and(|state| {
                    !state.is_replica() && state.text("master_replid2") == info.text("master_replid")
                })
            };
            if shard.replicas.iter().any(is_promoted) {
                return Err(unavailable(format!("a failover from {address} is in progress")));
            }
        }
        Ok(Self {
            connection,
            info,
            primary: has_sentinel.then(|| shard.primary.clone()),
        })
    }

    /// Whether the server is a replica that has yet to reach this position.
    pub fn lags_behind(&self, id: &str, offset: u64) -> bool {
        let info = &self.info;
        info.is_replica() && info.text("master_replid") == id && info.number("master_repl_offset") < offset
    }

    /// Refuses a primary that sets `min-replicas-to-write`. It would count the agent's link, whatever that acknowledges,
    /// and accept writes that a failover discards. A promotion closes all links, so this check precedes every new one.
    ///
    /// # Errors
    /// `Unavailable` if the server is such a primary.
    pub fn check_fallback(&self) -> Result<()> {
        if requires_replicas(&self.info) {
            let remedy = match self.primary {
                Some(_) => "repair a replica, and do not set `read_from: primary` in the source",
                None => "protect a replica or the Sentinel group instead",
            };
            return Err(unavailable(format!(
                "the agent must not follow the primary {}, because it would count for min-replicas-to-write; {remedy}",
                self.connection.address()
            )));
        }
        Ok(())
    }
}

/// Whether Sentinel now names a primary other than `primary` or, with `seeks_replica`, a replica that can be followed.
pub fn has_moved(client: &Client, primary: &Address, seeks_replica: bool) -> bool {
    Topology::discover(client).is_ok_and(|topology| {
        let shard = &topology.shards[0];
        shard.primary != *primary
            || (seeks_replica && topology.connect(client, shard, ReadFrom::Replica).is_ok())
    })
}

/// Queries the followed server and, if Sentinel names it, its primary.
pub struct Monitor {
    server: PolledServer,
    primary: Option<PolledServer>,
}

/// The state of the followed server.
pub struct Sample {
    /// Its reply to `INFO`.
    pub info: Info,
    /// The offset that covers every command executed so far, or the reason why it is unknown.
    pub current: Result<u64>,
}

impl Monitor {
    /// A monitor that connects when it is first used.
    pub fn new(upstream: &Upstream) -> Self {
        let primary = if upstream.info.is_replica() {
            upstream.primary.as_ref()
        } else {
            None
        };
        Self {
            server: PolledServer::new(upstream.connection.address()),
            primary: primary.map(PolledServer::new),
        }
    }

    /// Takes a sample.
    pub fn sample(&mut self, client: &Client) -> Result<Sample> {
        let info = self.server.info(client)?;
        let current = self.current_offset(client, &info);
        // Sentinel does not replace a replica that cannot reach a healthy primary, so the follower must move itself.
        if info.number("master_link_down_since_seconds") >= LINK_DOWN_SECONDS_MAX
            && (self.primary.as_mut()).is_some_and(|primary| primary.info(client).is_ok())
        {
            return Err(unavailable(format!(
                "the replica {} has lost its primary",
                self.server.address
            )));
        }
        Ok(Sample { info, current })
    }

    /// Returns the offset that covers every command executed so far, or the reason why it is unknown.
    fn current_offset(&mut self, client: &Client, info: &Info) -> Result<u64> {
        if info.is_replica() && info.text("master_link_status") != "up" {
            let address = &self.server.address;
            return Err(unavailable(format!(
                "the replica {address} is disconnected from its primary"
            )));
        }
        let Some(primary) = &mut self.primary else {
            // No primary is known, so use the server's own offset, unless it is a replica whose primary has missed a
            // `PING`.
            let silence = info.number("master_last_io_seconds_ago");
            let overdue = silence.saturating_sub(PING_DELAY_MAX);
            if overdue > PING_PERIOD_DEFAULT && overdue > self.server.ping_period()? {
                return Err(unavailable(format!(
                    "the replica {} has received nothing from its primary for {silence} seconds; if the primary has a longer \
                     repl-ping-replica-period, set the same value on the replica and grant +config|get",
                    self.server.address
                )));
            }
            return Ok(info.number("master_repl_offset"));
        };
        // A replica cannot tell how far it lags, so ask its primary for the offset.
        let primary_info = primary.info(client)?;
        if primary_info.is_replica() || primary_info.text("master_replid") != info.text("master_replid") {
            return Err(unavailable(format!(
                "{} is no longer the primary",
                primary.address
            )));
        }
        Ok(primary_info.number("master_repl_offset"))
    }
}

/// A connection for polling, which is reopened after a failure.
pub(crate) struct PolledServer {
    address: Address,
    connection: Option<Connection>,
}

impl PolledServer {
    pub fn new(address: &Address) -> Self {
        Self {
            address: address.clone(),
            connection: None,
        }
    }

    pub fn info(&mut self, client: &Client) -> Result<Info> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => client.connect(&self.address)?,
        };
        connection.set_timeout(INFO_TIMEOUT);
        let reply: Vec<u8> = connection.query(cmd("INFO").arg(&["server", "replication", "keyspace"]))?;
        self.connection = Some(connection);
        Ok(Info::parse(&String::from_utf8_lossy(&reply)))
    }

    /// Returns the server's `repl-ping-replica-period`. The primary's value is the one that matters, but the primary is
    /// not queried, so the replica is assumed to have the same.
    fn ping_period(&mut self) -> Result<u64> {
        let Some(mut connection) = self.connection.take() else {
            return Ok(PING_PERIOD_DEFAULT);
        };
        let reply: Option<Vec<(String, u64)>> =
            connection.query_optional(cmd("CONFIG").arg("GET").arg("repl-ping-replica-period"))?;
        self.connection = Some(connection);
        let setting = reply.and_then(|mut settings| settings.pop());
        Ok(setting.map_or(PING_PERIOD_DEFAULT, |(_, seconds)| seconds))
    }
}

/// A setting or state of the followed server that needs attention.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    /// The setting or command.
    pub subject: &'static str,
    /// What is wrong.
    pub problem: String,
    /// What to do.
    pub remedy: &'static str,
}

/// The warnings for a followed server.
pub fn warnings(address: &Address, info: &Info) -> Vec<Warning> {
    let replicas = real_replicas(info).count();
    let backlog = info.number("repl_backlog_size");
    let mut warnings = Vec::new();
    if requires_replicas(info) {
        warnings.push(Warning {
            subject: "min-replicas-to-write",
            problem: format!(
                "the agent counts as a replica for min-replicas-to-write on {address} (other replicas: {replicas}), so the \
                 server can accept writes with one replica too few"
            ),
            remedy: "lower min-replicas-to-write if you raised it for the agent, and then follow a replica instead",
        });
    }
    if backlog < BACKLOG_MIN {
        warnings.push(Warning {
            subject: "repl-backlog-size",
            problem: format!(
                "repl-backlog-size on {address} is only {}, so a brief outage of the agent can leave a gap",
                format_size(backlog)
            ),
            remedy: "set repl-backlog-size on every server to several minutes of writes, and to at least 16mb",
        });
    }
    if replicas == 0 && info.text("master_failover_state") == "waiting-for-sync" {
        warnings.push(Warning {
            subject: "FAILOVER",
            problem: format!(
                "FAILOVER has paused writes on {address}, which has no replica that can take over"
            ),
            remedy: "run FAILOVER ABORT on that server",
        });
    }
    warnings
}

/// Whether the server is waiting for its replicas before it shuts down.
pub fn is_shutting_down(info: &Info) -> bool {
    !info.text("shutdown_in_milliseconds").is_empty()
}

/// Whether the server is a primary with `min-replicas-to-write` in effect. Only then does `INFO` have the field that is
/// tested.
pub fn requires_replicas(info: &Info) -> bool {
    !info.is_replica() && !info.text("min_slaves_good_slaves").is_empty()
}

/// The descriptions of a server's replicas, without the links of agents.
pub(crate) fn real_replicas(info: &Info) -> impl Iterator<Item = &str> {
    let is_agent_port = |field: &str| matches!(field.strip_prefix("port="), Some("0" | HIDDEN_PORT));
    (0..info.number("connected_slaves").min(REPLICAS_MAX))
        .map(|index| info.text(&format!("slave{index}")))
        .filter(move |replica| !replica.split(',').any(is_agent_port))
}

fn unavailable(message: String) -> RedisError {
    RedisError::new(ErrorKind::Unavailable, message)
}
