//! Finds out over SQL whether Patroni would drop the slot of a server whose files the agent cannot read.
//!
//! Only a privileged role can read Patroni's configuration. For any other, a *marker* shows that the slot is listed: a
//! setting that is added to the configuration together with the entry in `ignore_slots`.

use super::{Finding, Session, column};
use crate::detect::PATRONI_FILE;
use holdfast_core::Result;

/// Maximum number of bytes that are read from Patroni's configuration.
const CONFIG_MAX: usize = 1 << 20;

/// The name of a slot's marker.
pub(crate) fn marker(slot: &str) -> String {
    format!("{slot}.ignored")
}

/// The check of one slot, whose name is safe to use in SQL. Each query returns one JSON boolean, as text.
pub struct SlotCheck {
    pub slot: String,
    /// Whether it is a logical slot of the session's database.
    pub is_logical: bool,
}

impl SlotCheck {
    /// Whether the role may read Patroni's configuration.
    pub const MAY_READ_QUERY: &str =
        "SELECT has_function_privilege('pg_read_file(text, bigint, bigint, boolean)', 'EXECUTE')::text";

    /// Whether Patroni would drop the slot. Patroni is recognised by the arguments with which it starts a server. Without
    /// a limit, the slot is temporary, and Patroni ignores it.
    pub fn at_risk_query(&self, may_read: bool) -> String {
        let slot = &self.slot;
        let properties = if self.is_logical {
            "'type', 'logical', 'plugin', 'test_decoding', 'database', current_database()"
        } else {
            "'type', 'physical'"
        };
        let is_kept = if may_read {
            format!(
                "SELECT config #> '{{postgresql,use_slots}}' = 'false' OR (config -> 'slots') ? '{slot}' \
                 OR EXISTS (SELECT FROM jsonb_path_query(config, '$.ignore_slots[*]') AS entries (entry) \
                 WHERE jsonb_strip_nulls(entry) <@ jsonb_build_object('name', '{slot}', {properties})) \
                 FROM (SELECT pg_read_file('{PATRONI_FILE}', 0, {CONFIG_MAX}, true)::jsonb) AS saved (config)"
            )
        } else {
            format!("current_setting('{}', true) <> ''", marker(slot))
        };
        format!(
            "SELECT (CASE WHEN count(*) = 3 AND current_setting('max_slot_wal_keep_size') <> '-1' \
             THEN ({is_kept}) IS NOT TRUE ELSE false END)::text FROM pg_settings \
             WHERE name IN ('cluster_name', 'track_commit_timestamp', 'wal_log_hints') AND source = 'command line'"
        )
    }

    /// The finding about a slot that is at risk.
    pub fn finding(&self, may_read: bool) -> Finding {
        let mut fix = format!(
            "add {{name: {}}} to that list with `patronictl edit-config`",
            self.slot
        );
        if !may_read {
            fix += &format!(
                ". The agent's role cannot read the list, so confirm the change with:\npatronictl edit-config -p {}=on",
                marker(&self.slot)
            );
        }
        Finding::problem(
            "ignore_slots",
            "Patroni drops the agent's slot during any interruption unless it is listed, which leaves a gap in the stream",
            fix,
        )
    }

    pub(super) async fn run(&self, session: &Session) -> Result<Option<Finding>> {
        let may_read = is_true(session, Self::MAY_READ_QUERY).await?;
        let is_at_risk = is_true(session, &self.at_risk_query(may_read)).await?;
        Ok(is_at_risk.then(|| self.finding(may_read)))
    }
}

async fn is_true(session: &Session, sql: &str) -> Result<bool> {
    let row = session.row("query Patroni's settings", sql, &[]).await?;
    Ok(column::<&str>(&row, 0)? == "true")
}
