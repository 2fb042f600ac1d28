//! Filters an audit log. The times of its records are not sorted, because the catalog can undo a leap of the clock.

use crate::{
    catalog::{
        CatalogView, Queries as _,
        audit::{log_prefix, record_key},
        model::Audit,
    },
    error::Result,
    wire::wire_audit,
};
use holdfast_core::limits;
use holdfast_net::audit::OK;
use holdfast_proto::v1;

/// Maximum number of catalog pages that one response examines.
const PAGES_MAX: usize = 100;

/// Returns up to `limit` matching records that are older than the key `after`, newest first.
pub(super) fn page(
    view: &CatalogView,
    log: u32,
    mut after: Option<Vec<u8>>,
    limit: usize,
    filter: &v1::SearchAuditRequest,
) -> Result<v1::ListAuditResponse> {
    let mut records: Vec<v1::AuditRecord> = Vec::new();
    for _ in 0..PAGES_MAX {
        let batch = view.list::<Audit>(&log_prefix(log), after.as_deref(), limits::LIST_PAGE)?;
        let selected = batch.items.iter().filter(|record| is_selected(filter, record));
        records.extend(selected.take(limit - records.len()).map(wire_audit));
        if records.len() == limit {
            after = records.last().map(|last| record_key(log, last.sequence));
            break;
        }
        after = batch.next;
        if after.is_none() {
            break;
        }
    }
    Ok(v1::ListAuditResponse {
        records,
        next: after.map(hex::encode).unwrap_or_default(),
        ..Default::default()
    })
}

fn is_selected(filter: &v1::SearchAuditRequest, record: &Audit) -> bool {
    filter.since.is_none_or(|since| since <= record.at)
        && filter.until.is_none_or(|until| record.at < until)
        && !(filter.omit_routine && is_routine(record))
}

/// Whether the record is the success of a backup, test or copy that no person requested.
fn is_routine(record: &Audit) -> bool {
    let is_person = matches!(record.actor.split_once('/'), Some(("admin" | "user", _)));
    !is_person
        && record.outcome == OK
        && matches!(
            record.action.as_str(),
            "backup.finish" | "test-restore.finish" | "backup.copy"
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_filter_keeps_the_failures_and_the_actions_of_people_in_its_period() {
        let filter = v1::SearchAuditRequest {
            since: Some(10),
            until: Some(20),
            omit_routine: true,
            ..Default::default()
        };
        for (at, actor, outcome, expected) in [
            (10, "policy/hourly", OK, false),
            (10, "policy/hourly", "io: failed", true),
            (19, "admin/ann", OK, true),
            (9, "admin/ann", OK, false),
            (20, "admin/ann", OK, false),
        ] {
            let record = Audit {
                sequence: 1,
                at,
                actor: actor.into(),
                action: "backup.finish".into(),
                object: String::new(),
                outcome: outcome.into(),
                hash: [0; 32],
            };
            assert_eq!(is_selected(&filter, &record), expected, "{record:?}");
        }
    }
}
