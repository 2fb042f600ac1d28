//! Reports the problems of a store that is read without a controller.
//!
//! A *refused* object is in the store but cannot be used. *Gaps* are backups, or parts of them, that the store lacks.

use crate::output::{count_of, short_time};
use holdfast_core::{Fault, Result, SnapshotId, SourceRef, fault::findings, message};
use holdfast_restore::{Cause, Gaps, OfflineRepository, Refused, Snapshot};
use holdfast_store::ObjectName;
use std::collections::BTreeMap;

/// Maximum number of warnings of one kind that are printed.
pub(in super::super) const WARNINGS_MAX: usize = 20;

pub(in super::super) fn warn_refused(refused: &[Refused]) {
    warn(refused.iter().map(|refused| {
        let note = match refused.cause {
            Cause::OtherKit => {
                " (it belongs to another recovery kit, such as the one from before a takeover)"
            }
            _ => "",
        };
        format!("skipping {}: {}{note}", refused.object, refused.reason)
    }));
}

/// Warns about refused objects, and about an unfinished export.
pub(super) fn warn_opened(repository: &OfflineRepository) {
    warn_refused(repository.refused());
    if repository.is_unfinished_export() {
        message!(
            "warning: this export is unfinished, or an incomplete copy; repeat the `holdfastctl export` command, or copy it again"
        );
    }
}

/// Warns about missing snapshots and WAL, for the source `only` or for all sources.
pub(super) fn warn_gaps(gaps: &Gaps, only: Option<&SourceRef>) {
    let is_selected = |source: &SourceRef| only.is_none_or(|only| only == source);
    warn(
        gaps.missing
            .iter()
            .filter(|(source, ..)| is_selected(source))
            .map(|(source, id, at)| {
                format!(
                    "snapshot {id} of {source}, finished {}, is missing from this store",
                    short_time(*at)
                )
            }),
    );
    warn(
        gaps.pages
            .iter()
            .filter(|(source, _)| is_selected(source))
            .map(|(source, count)| {
                format!(
                    "archived WAL of {source} is missing from this store ({}): a recovery may stop early",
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

/// Fails if the storage service refuses to return a root object that may hold WAL from after this snapshot, or if an
/// export may lack such WAL. WAL replay would silently stop before that WAL.
pub(super) fn check_later_roots(repository: &OfflineRepository, snapshot: &Snapshot) -> Result<()> {
    let clear = &snapshot.root().clear;
    let snapshot_root_name = ObjectName::root(&clear.vault, &clear.snapshot);
    // Within a vault, the names of root objects sort by creation time.
    let is_later = |refused: &&Refused| {
        refused.cause == Cause::Inaccessible && refused.object.as_str() > snapshot_root_name.as_str()
    };
    match repository.refused().iter().find(is_later) {
        None if repository.export_may_end_early(&clear.source) => Err(findings(format!(
            "this export is incomplete, so the recovery of {} could stop before its latest state",
            clear.source
        ))
        .with_hint(
            "finish the export or copy it again, or add --accept-loss to recover from the WAL that it has",
        )),
        None => Ok(()),
        Some(refused) => Err(Fault::new(
            refused.kind,
            format!("{} may hold later WAL, but cannot be read", refused.object),
        )
        .with_hint("make it readable, use another store, or add --accept-loss to recover without it")),
    }
}

/// Adds a hint to the error for a snapshot that cannot be opened.
pub(super) fn add_cause_hint(repository: &OfflineRepository, id: SnapshotId, error: Fault) -> Fault {
    let refused = repository
        .refused()
        .iter()
        .find(|refused| refused.object.ends_with(&id.to_string()));
    match refused {
        Some(refused) => error.with_hint(refused.cause.hint()),
        None if repository
            .missing_roots()
            .missing
            .iter()
            .any(|(_, missing_id, _)| *missing_id == id) =>
        {
            error.with_hint(Cause::Incomplete.hint())
        }
        None => error,
    }
}

/// Warns about missing objects, and fails unless the store is complete and every object is usable.
pub(in super::super) fn require_complete_store(refused: &[Refused], gaps: &Gaps) -> Result<()> {
    warn_refused(&gaps.unreadable);
    warn_gaps(gaps, None);
    let mut causes: BTreeMap<Cause, u64> = BTreeMap::new();
    for refused in refused.iter().chain(&gaps.unreadable) {
        *causes.entry(refused.cause).or_default() += 1;
    }
    let mut parts: Vec<String> = causes
        .iter()
        .map(|(cause, count)| {
            format!(
                "{} in the store {} {}",
                count_of(*count, "object"),
                if *count == 1 { "is" } else { "are" },
                cause.words()
            )
        })
        .collect();
    // `Cause` is ordered by which problem should be fixed first.
    let most_urgent = causes.keys().next().copied().unwrap_or(Cause::Incomplete);
    let mut lacks: Vec<String> = Vec::new();
    if !gaps.missing.is_empty() {
        lacks.push(count_of(gaps.missing.len() as u64, "snapshot"));
    }
    if !gaps.incomplete.is_empty() {
        let snapshots = count_of(gaps.incomplete.len() as u64, "snapshot");
        lacks.push(format!("content of {snapshots}"));
    }
    if !gaps.pages.is_empty() {
        lacks.push("archived WAL".into());
    }
    // An unreadable or undecryptable object may be the catalog backup, which then does not count as missing. Those
    // causes sort before `Incomplete`.
    if gaps.lacks_catalog && most_urgent >= Cause::Incomplete {
        lacks.push("a catalog backup, so missing snapshots cannot be detected".into());
    }
    if !lacks.is_empty() {
        parts.push(format!("the store is incomplete: it lacks {}", lacks.join(", ")));
    }
    if parts.is_empty() {
        return Ok(());
    }
    Err(findings(parts.join("; ")).with_hint(most_urgent.hint()))
}
