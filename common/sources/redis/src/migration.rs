//! Detects atomic slot migrations, which `CLUSTER NODES` does not show.
//!
//! During such a migration, the importing shard holds outdated keys of slots that it does not own.

use crate::{Connection, Info, Product, RedisError, Result};
use redis::{Value, cmd};
use std::collections::BTreeMap;

/// The command with which nodes perform an atomic migration.
const ATOMIC_COMMAND: &str = "cluster|syncslots";
/// The command with which a node receives a key during a classic migration.
const CLASSIC_COMMAND: &str = "restore-asking";
/// The final states of a Valkey migration.
const FINAL_STATES: [&str; 3] = ["success", "failed", "cancelled"];

/// What a primary reports about slot migrations.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Migrations {
    /// Whether a migration is running, or its keys are still being removed.
    pub is_active: bool,
    /// The number of migration commands executed. It also reveals a migration that began and was cancelled between two readings.
    pub commands: u64,
    /// The ACL rule that the agent's user lacks, if the server has taken part in an atomic migration but denies the
    /// query about its state.
    pub missing_rule: Option<&'static str>,
}

impl Migrations {
    pub fn read(primary: &mut Connection) -> Result<Self> {
        let sections = ["server", "memory", "commandstats"];
        let reply: Vec<u8> = primary.query(cmd("INFO").arg(&sections))?;
        let info = Info::parse(&String::from_utf8_lossy(&reply));
        let server = info.version()?;
        let (is_active, rule) = match server.product {
            Product::Redis if server.version >= [8, 4, 0] => (redis_is_active(primary)?, "+cluster|info"),
            Product::Valkey if server.version >= [9, 0, 0] => {
                (valkey_is_active(primary, &info)?, "+cluster|getslotmigrations")
            }
            // Older servers have no atomic migration.
            _ => (Some(false), ""),
        };
        let atomic_calls = info.calls(ATOMIC_COMMAND);
        Ok(Self {
            is_active: is_active == Some(true),
            commands: atomic_calls.saturating_add(info.calls(CLASSIC_COMMAND)),
            missing_rule: (is_active.is_none() && atomic_calls > 0).then_some(rule),
        })
    }
}

/// Whether a Redis server is migrating slots. Returns `None` if it does not permit the query.
fn redis_is_active(primary: &mut Connection) -> Result<Option<bool>> {
    let reply: Option<String> = primary.query_optional(cmd("CLUSTER").arg("INFO"))?;
    Ok(reply.map(|text| {
        let state = Info::parse(&text);
        state.number("cluster_slot_migration_active_tasks") > 0
            || state.number("cluster_slot_migration_active_trim_running") > 0
    }))
}

/// Whether a Valkey server is migrating slots. Returns `None` if it does not permit the query and `INFO` shows no
/// migration link.
fn valkey_is_active(primary: &mut Connection, info: &Info) -> Result<Option<bool>> {
    let jobs: Option<Vec<BTreeMap<String, Value>>> =
        primary.query_optional(cmd("CLUSTER").arg("GETSLOTMIGRATIONS"))?;
    let Some(jobs) = jobs else {
        let has_link =
            info.number("mem_cluster_slot_import") > 0 || info.number("mem_cluster_slot_export") > 0;
        return Ok(has_link.then_some(true));
    };
    let mut is_active = false;
    for mut job in jobs {
        let state = job.remove("state").map(redis::from_redis_value::<String>);
        let Some(Ok(state)) = state else {
            return Err(RedisError::corrupt(
                "unexpected reply to CLUSTER GETSLOTMIGRATIONS",
            ));
        };
        is_active |= !FINAL_STATES.contains(&state.as_str());
    }
    Ok(Some(is_active))
}
