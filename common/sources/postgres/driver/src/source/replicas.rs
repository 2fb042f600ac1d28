//! Lists the standbys that could replace a server.

use super::{
    node::{STANDBYS_QUERY, timed},
    session::{Session, column},
};
use holdfast_core::{Result, limits::LISTED_REPLICAS_MAX};

/// Lists the physical slots that no client uses. The standby of such a slot may only be disconnected.
const INACTIVE_SLOTS_QUERY: &str =
    "SELECT slot_name::text FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT active ORDER BY 1";
/// The slots of backup programs have these names, which may be followed by `_` and a suffix.
const BACKUP_SLOTS: [&str; 8] = [
    "holdfast",
    "pg_basebackup",
    "pg_receivewal",
    "barman",
    "pg_probackup",
    "pghoard",
    "walg",
    "wal_g",
];

/// Lists the connected standbys by application name, and then the inactive slots as `slot NAME`. Returns `None` if the
/// standbys are unknown.
pub(super) async fn list(session: Session) -> Option<Vec<String>> {
    timed(query(session))
        .await
        .inspect_err(|error| tracing::warn!(%error, "cannot list the PostgreSQL server's standbys"))
        .ok()
        .flatten()
}

async fn query(session: Session) -> Result<Option<Vec<String>>> {
    let sql = format!("SELECT ARRAY({STANDBYS_QUERY}), ARRAY({INACTIVE_SLOTS_QUERY}), pg_is_in_recovery()");
    let row = session
        .last_row("query the PostgreSQL server's standbys", &sql)
        .await?;
    let slots: Vec<&str> = column(&row, 1)?;
    let names = merge(column(&row, 0)?, &slots);
    // A standby does not list the other standbys of its primary, so its empty list proves nothing.
    let is_standby: bool = column(&row, 2)?;
    Ok((!is_standby || !names.is_empty()).then_some(names))
}

fn merge(connected: Vec<String>, inactive_slots: &[&str]) -> Vec<String> {
    let slots = inactive_slots
        .iter()
        .filter(|slot| !is_backup_slot(slot))
        .map(|slot| format!("slot {slot}"));
    connected
        .into_iter()
        .chain(slots)
        .take(LISTED_REPLICAS_MAX)
        .collect()
}

fn is_backup_slot(slot: &str) -> bool {
    BACKUP_SLOTS
        .into_iter()
        .filter_map(|name| slot.strip_prefix(name))
        .any(|suffix| suffix.is_empty() || suffix.starts_with('_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inactive_slots_follow_the_connected_standbys() {
        assert_eq!(
            merge(vec!["db2".into()], &["db3", "walgrove"]),
            ["db2", "slot db3", "slot walgrove"]
        );
    }

    #[test]
    fn the_slots_of_backup_programs_are_not_standbys() {
        let slots = ["holdfast_db1_main", "barman", "pg_probackup_slot", "walg"];
        assert_eq!(merge(Vec::new(), &slots), Vec::<String>::new());
    }

    #[test]
    fn the_list_is_bounded() {
        let connected = vec!["walreceiver".to_owned(); LISTED_REPLICAS_MAX];
        assert_eq!(merge(connected.clone(), &["db3"]), connected);
    }
}
