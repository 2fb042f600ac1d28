//! The rules and findings that the restore jobs of all source kinds share.

use holdfast_core::Code;
use holdfast_proto::v1::CheckFinding;
use holdfast_restore::{RestoreReport, shown};

/// Maximum number of entries listed in the finding about privileges that were not restored.
const LISTED_PRIVILEGES_MAX: usize = 10;

/// The finding that lists the entries whose privileges were not restored, up to a limit.
pub fn privileges_finding(report: &RestoreReport) -> Option<CheckFinding> {
    let skipped = &report.privileges_left;
    let listed = skipped.listed.iter().take(LISTED_PRIVILEGES_MAX);
    let mut listed: Vec<String> = listed
        .map(|entry| format!("{} ({})", shown(&entry.path), entry.reason))
        .collect();
    let more = skipped.count.saturating_sub(listed.len() as u64);
    if more > 0 {
        listed.push(format!("and {more} more"));
    }
    (skipped.count > 0).then(|| {
        CheckFinding::new(
            Code::Privileges,
            format!(
                "privileges are not restored from another host's snapshot; affected: {}",
                listed.join(", ")
            ),
        )
        .with_fix(
            "to restore them, set restore_foreign_privileges = true in agent.toml on that host, and restore \
             again with --in-place",
        )
    })
}

/// Describes the paths that could not be restored.
pub fn describe_problems(report: &RestoreReport) -> String {
    let first = report
        .problems
        .listed
        .first()
        .map_or_else(String::new, |problem| {
            format!("; the first is {}: {}", shown(&problem.path), problem.reason)
        });
    let hint = report
        .problems
        .hint()
        .map_or_else(String::new, |hint| format!("; {hint}"));
    let paths = match report.problems.count {
        1 => "path",
        _ => "paths",
    };
    format!(
        "{} {paths} could not be restored{first}{hint}",
        report.problems.count
    )
}
