//! Checks that Patroni, which drops the slots that it does not know, keeps the agent's.

use super::{concerns::finding, slot::ServerView};
use crate::{detect::PATRONI_FILE, source::Finding};
use holdfast_engine::detect::small_text;
use serde_json::Value;

/// The dynamic configuration of the Patroni cluster that manages a server.
fn configuration(view: &ServerView) -> Option<Value> {
    let dir = view.data_directory.as_ref()?;
    let config = serde_json::from_str(&small_text(dir.join(PATRONI_FILE))).ok()?;
    // A copy of the data directory has Patroni's file, but is not started with its arguments.
    small_text(dir.join("postmaster.opts"))
        .contains("--cluster_name=")
        .then_some(config)
}

/// Whether the slot is one of Patroni's permanent slots.
pub(super) fn is_kept_by_patroni(view: &ServerView, slot: &str) -> bool {
    configuration(view).is_some_and(|config| config["slots"].get(slot).is_some())
}

/// A finding if Patroni manages the server, and drops the slot whenever it is not in use.
pub(super) fn patroni_finding(view: &ServerView, slot: &str) -> Option<Finding> {
    let config = configuration(view).filter(|_| !view.needs_temporary_slot())?;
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
