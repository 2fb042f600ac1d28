//! Watches the settings that the slot depends on: `max_slot_wal_keep_size`, which can be removed or be missing after a
//! failover, and Patroni's `ignore_slots`.

use super::{
    concerns::{alter_system, finding, is_filling_disk},
    slot::ServerView,
};
use crate::{detect::PATRONI_FILE, source::Finding};
use holdfast_core::shell;
use holdfast_engine::detect::small_text;
use holdfast_net::durable;
use serde_json::Value;
use std::path::Path;

/// The file in the follower's directory that holds the server's last limit, in bytes.
const LIMIT_FILE: &str = "slot-limit";
const LIMIT_FILE_MAX: usize = 32;
const SETTING: &str = "max_slot_wal_keep_size";

/// Saves the server's limit in `dir`. If the server no longer has one, adds a warning.
pub(super) fn track_limit(dir: &Path, view: &ServerView, warnings: &mut Vec<Finding>) {
    match (view.slot_limit, last_limit(dir)) {
        (Some(limit), last) if last != Some(limit) => {
            let text = limit.to_string();
            if let Err(error) = durable::write(&dir.join(LIMIT_FILE), text.as_bytes(), durable::PRIVATE_FILE) {
                tracing::warn!(%error, "cannot save the slot limit");
            }
        }
        (None, Some(last)) if warnings.iter().all(|warning| warning.what != SETTING) => warnings.push(finding(
            SETTING,
            "it is no longer set: if the agent stops, the slot retains WAL until the disk is full and the server stops",
            format!(
                "set it again, in the cluster manager if there is one, or with:\n{}",
                alter_system(SETTING, &format!("{}MB", last >> 20))
            ),
        )),
        _ => {}
    }
}

/// The name and the dynamic configuration of the Patroni cluster that manages a server.
struct PatroniCluster {
    name: String,
    config: Value,
}

impl PatroniCluster {
    fn of(view: &ServerView) -> Option<Self> {
        let dir = view.data_directory.as_ref()?;
        let config = serde_json::from_str(&small_text(dir.join(PATRONI_FILE))).ok()?;
        // A copy of the data directory has Patroni's file, but is not started with its arguments.
        let arguments = small_text(dir.join("postmaster.opts"));
        let (_, rest) = arguments.split_once("--cluster_name=")?;
        let name = rest.split('"').next()?.to_owned();
        Some(Self { name, config })
    }
}

/// Adds a finding if the server lacks the limit in Patroni's configuration. Patroni skips changes while a node is
/// starting, and omits invalid values.
///
/// The finding replaces others about the limit. They advise `ALTER SYSTEM`, which would override Patroni on this node.
pub(super) fn report_unapplied_limit(view: &ServerView, findings: &mut Vec<Finding>) {
    if view.slot_limit.is_some() {
        return;
    }
    let Some(cluster) = PatroniCluster::of(view) else {
        return;
    };
    let limit = &cluster.config["postgresql"]["parameters"][SETTING];
    if limit.is_null() || limit == -1 || limit == "-1" {
        return;
    }
    findings.retain(|other| other.what != SETTING);
    findings.push(finding(
        SETTING,
        format!(
            "Patroni's configuration sets it to {limit}, but this server has no limit: if it is the primary and its \
             agent stops, the slot retains WAL until the disk is full and the server stops"
        ),
        format!(
            "remove the setting from postgresql.auto.conf and from Patroni's configuration file if it is there, then \
             run `patronictl -c FILE reload {}` with that file; if this message remains, see Patroni's log",
            shell::word(&cluster.name)
        ),
    ));
}

/// A finding if Patroni manages the server, and drops the slot whenever it is not in use.
pub(super) fn patroni_finding(view: &ServerView, slot: &str) -> Option<Finding> {
    let config = PatroniCluster::of(view)?.config;
    let matches = |entry: &Value| {
        let wanted = [
            ("name", slot),
            ("type", "physical"),
            ("database", ""),
            ("plugin", ""),
        ];
        wanted
            .iter()
            .all(|(key, value)| entry[key].is_null() || entry[key] == *value)
    };
    let is_kept = config["ignore_slots"]
        .as_array()
        .into_iter()
        .flatten()
        .any(matches)
        || config["slots"].get(slot).is_some()
        || config["postgresql"]["use_slots"] == false;
    (!is_kept).then(|| {
        finding(
            "ignore_slots",
            "Patroni drops the agent's slot during any interruption, which can leave a gap in the stream",
            format!("add {{name: {slot}}} to that list with `patronictl edit-config`"),
        )
    })
}

/// Whether the slot endangers the server. If the agent cannot see the free space, the server's last limit applies.
pub(super) fn is_excessive(dir: &Path, view: &ServerView) -> bool {
    is_filling_disk(view)
        || (view.is_unbounded && last_limit(dir).is_some_and(|limit| view.retained_bytes > limit))
}

fn last_limit(dir: &Path) -> Option<u64> {
    let bytes = durable::read(&dir.join(LIMIT_FILE), LIMIT_FILE_MAX).ok()?;
    str::from_utf8(&bytes).ok()?.parse().ok()
}
