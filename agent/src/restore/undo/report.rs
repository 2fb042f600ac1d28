//! Reduces the results of an undo to what the controllers may see and store: the names of objects, and counts.

use holdfast_core::{Fault, exact_time};
use holdfast_job::undo::REPORT_MAX;
use holdfast_job::undo::Report;
use holdfast_net::durable;
use holdfast_restore::events::Findings;
use serde_json::json;
use std::{cmp::Reverse, path::Path};

/// Maximum number of changes that a list shows of one incident.
const CHANGES_MAX: usize = 20;

/// Renders a report with fewer and fewer entries, until it fits.
fn fitted(render: impl Fn(usize) -> serde_json::Value) -> String {
    let counts = std::iter::successors(Some(512), |count| (*count > 0).then_some(count * 3 / 4));
    counts
        .map(|count| render(count).to_string())
        .find(|json| json.len() <= REPORT_MAX)
        .unwrap_or_default()
}

pub(super) fn of_undo(mut report: Report) -> String {
    for item in &mut report.outcome.items {
        (item.examples, item.conflict_examples) = Default::default();
    }
    fitted(|count| {
        let mut report = report.clone();
        report.left_out.truncate(count);
        let outcome = &mut report.outcome;
        if outcome.items.len() > count + 1 {
            outcome
                .items
                .sort_by_key(|item| Reverse((item.conflicts, item.restored + item.reverted + item.removed)));
            let rest = outcome.items.split_off(count + 1);
            let sum = &mut outcome.items[count];
            sum.name = format!("({} other tables)", rest.len() + 1);
            for item in rest {
                sum.restored += item.restored;
                sum.reverted += item.reverted;
                sum.removed += item.removed;
                sum.already_undone += item.already_undone;
                sum.conflicts += item.conflicts;
            }
        }
        for list in [&mut outcome.objects, &mut outcome.notes] {
            if list.len() > count {
                let omitted = list.split_off(count).len();
                list.push(format!("and {omitted} more, which --into shows"));
            }
        }
        json!(report)
    })
}

pub(super) fn of_events(findings: &Findings) -> String {
    let entries = findings.incidents();
    fitted(|count| {
        let omitted = entries.len().saturating_sub(count);
        let incidents = entries[omitted..].iter().map(|entry| {
            json!({
                "id": entry.event.id,
                "time": exact_time(entry.event.at),
                "ended_at": exact_time(entry.ended_at),
                "transactions": entry.transactions,
                "changes": Vec::from_iter(entry.event.damage.iter().chain(&entry.lesser).take(CHANGES_MAX)),
                "recurring": entry.job.is_some(),
                "undone_at": entry.undone_at.map(exact_time),
                "partly_undone_at": entry.partly_undone_at.map(exact_time),
                "discarded": findings.discarded.contains(&entry.event.id),
                "restore_command": findings.restore_commands.get(&entry.event.id),
            })
        });
        json!({
            "incidents": Vec::from_iter(incidents),
            "earlier_omitted": omitted,
            "scanned_until": findings.scanned().map(|(_, until)| exact_time(until)),
            "not_scanned": findings.omissions(),
        })
    })
}

/// The error of a statement can quote a row, so it is written to `file` instead of being reported.
pub(super) fn without_values(mut fault: Fault, file: &Path) -> Fault {
    if fault.message.contains("ERROR:") {
        fault.message = match durable::write(
            file,
            format!("{}\n", fault.message).as_bytes(),
            durable::PRIVATE_FILE,
        ) {
            Ok(()) => format!(
                "a statement failed; its error may quote data, so it is in {} on the agent's host",
                file.display()
            ),
            Err(error) => format!("a statement failed, and its error could not be saved: {error}"),
        };
    }
    Fault::new(
        fault.kind,
        Vec::from_iter([fault.message].into_iter().chain(fault.hint)).join("; next: "),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_job::undo::Item;

    #[test]
    fn a_large_report_keeps_its_totals_and_has_no_rows() {
        let mut report = Report::default();
        report.outcome.items = vec![
            Item {
                name: "public.orders".into(),
                restored: 2,
                conflicts: 1,
                examples: vec!["secret".into()],
                ..Item::default()
            };
            3000
        ];
        let json = of_undo(report);
        let outcome = serde_json::from_str::<Report>(&json).unwrap().outcome;
        assert!(json.len() <= REPORT_MAX && !json.contains("secret"));
        assert_eq!((outcome.changed(), outcome.conflicts()), (6000, 3000));
    }
}
