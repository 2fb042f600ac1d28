//! What is wrong with a store that is read without a controller, in words.

use crate::{
    error::{Result, fault},
    output::{count_of, short_time},
};
use holdfast_core::{ErrorKind, SnapshotId, SourceRef, message};
use holdfast_net::Fault;
use holdfast_restore::{Cause, Gaps, Recovery, Refused};
use std::collections::BTreeMap;

/// Warnings of one kind that are printed.
const WARNINGS_MAX: usize = 20;

pub(super) fn warn_refused(refused: &[Refused]) {
    warn(
        refused
            .iter()
            .map(|refused| format!("{} is refused: {}", refused.object, refused.reason)),
    );
}

/// Names what is missing, of one source or of all.
pub(super) fn warn_gaps(gaps: &Gaps, only: Option<&SourceRef>) {
    let counts = |source: &SourceRef| only.is_none_or(|only| only == source);
    warn(
        gaps.missing
            .iter()
            .filter(|(source, ..)| counts(source))
            .map(|(source, id, at)| {
                format!(
                    "snapshot {id} of {source}, finished {}, is missing in this store",
                    short_time(*at)
                )
            }),
    );
    warn(
        gaps.pages
            .iter()
            .filter(|(source, _)| counts(source))
            .map(|(source, count)| {
                format!(
                    "this store lacks archived WAL of {source} ({}): a recovery may end early",
                    count_of(*count, "page")
                )
            }),
    );
}

fn warn(mut lines: impl Iterator<Item = String>) {
    for line in lines.by_ref().take(WARNINGS_MAX) {
        message!("warning: {line}");
    }
    if let more @ 1.. = lines.count() {
        message!("warning: and {more} more");
    }
}

/// Adds what helps to the error about a snapshot that cannot be opened.
pub(super) fn explain(recovery: &Recovery, id: SnapshotId, error: Fault) -> Fault {
    let refused = recovery
        .refused()
        .iter()
        .find(|refused| refused.object.ends_with(&id.to_string()));
    match refused {
        Some(refused) => error.with_hint(refused.cause.hint()),
        None if recovery
            .missing_roots()
            .missing
            .iter()
            .any(|missing| missing.1 == id) =>
        {
            error.with_hint(Cause::Incomplete.hint())
        }
        None => error,
    }
}

/// Names what is missing; an error unless all is there and can be used.
pub(in super::super) fn verdict(refused: &[Refused], gaps: &Gaps) -> Result<()> {
    warn_gaps(gaps, None);
    let mut causes: BTreeMap<Cause, u64> = BTreeMap::new();
    for refused in refused {
        *causes.entry(refused.cause).or_default() += 1;
    }
    let mut parts: Vec<String> = causes
        .iter()
        .map(|(cause, count)| format!("{} of the store {}", count_of(*count, "object"), cause.words()))
        .collect();
    let first = causes.keys().next().copied().unwrap_or(Cause::Incomplete);
    let lacks = [
        (
            !gaps.missing.is_empty(),
            count_of(gaps.missing.len() as u64, "snapshot"),
        ),
        (
            !gaps.incomplete.is_empty(),
            format!(
                "content of {}",
                count_of(gaps.incomplete.len() as u64, "snapshot")
            ),
        ),
        (!gaps.pages.is_empty(), "archived WAL".into()),
        // One that cannot be read or opened is not missing.
        (
            gaps.lacks_catalog && first >= Cause::Incomplete,
            "a copy of the catalog, which would say whether there were more snapshots".into(),
        ),
    ];
    let lacks: Vec<String> = lacks
        .into_iter()
        .filter_map(|(lacks, what)| lacks.then_some(what))
        .collect();
    if !lacks.is_empty() {
        parts.push(format!(
            "the store is not complete: it lacks {}",
            lacks.join(", ")
        ));
    }
    if parts.is_empty() {
        return Ok(());
    }
    Err(fault(ErrorKind::Findings, parts.join("; ")).with_hint(first.hint()))
}
