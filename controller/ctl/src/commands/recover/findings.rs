//! Reports the problems of a store that is read without a controller.
//!
//! A *refused* object is in the store but cannot be used. *Gaps* are backups, or parts of them, that the store lacks.

use super::{RecoveryTarget, continuation_count};
use crate::output::{count_of, short_time};
use holdfast_client::restore::{RecoveryOptions, refuse_unfollowed_primary};
use holdfast_core::{Fault, Result, SnapshotId, escape, fault::findings, message};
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

/// Warns about missing snapshots and WAL.
fn warn_gaps(gaps: &Gaps) {
    warn(gaps.missing.iter().map(|(source, id, at)| {
        format!(
            "snapshot {id} of {source}, finished {}, is missing from this store",
            short_time(*at)
        )
    }));
    warn(gaps.pages.iter().map(|(source, count)| {
        format!(
            "archived WAL of {source} is missing from this store ({})",
            count_of(*count, "page")
        )
    }));
}

fn warn(mut lines: impl Iterator<Item = String>) {
    for line in lines.by_ref().take(WARNINGS_MAX) {
        message!("warning: {line}");
    }
    if let more @ 1.. = lines.count() {
        message!("warning: and {more} more");
    }
}

/// The lost pages of the history that follows a snapshot.
pub(super) fn lost_pages(repository: &OfflineRepository, snapshot: &Snapshot) -> Vec<SnapshotId> {
    repository.lost_pages_after(snapshot, continuation_count(repository, snapshot))
}

/// Fails if the store lacks, or cannot serve, a part of the journal after this snapshot. A replay to the end would
/// silently stop before it.
pub(super) fn check_later_roots(repository: &OfflineRepository, snapshot: &Snapshot) -> Result<()> {
    let clear = &snapshot.root().clear;
    let lost = lost_pages(repository, snapshot);
    let is_inaccessible = |refused: &&Refused| {
        let is_named = |id: &SnapshotId| ObjectName::root(&clear.vault, id).as_str() == refused.object;
        refused.cause == Cause::Inaccessible && lost.iter().any(is_named)
    };
    match repository.refused().iter().find(is_inaccessible) {
        Some(refused) => Err(Fault::new(
            refused.kind,
            format!("{} may hold later WAL, but cannot be read", refused.object),
        )
        .with_hint("make it readable, use another store, or add --accept-loss to recover without it")),
        None if repository.export_may_end_early(&clear.source) => Err(findings(format!(
            "this export is incomplete, so the recovery of {} could stop before its latest state",
            clear.source
        ))
        .with_hint(
            "finish the export or copy it again, or add --accept-loss to recover from the WAL that it has",
        )),
        None if lost.is_empty() => Ok(()),
        None => Err(findings(format!(
            "this store lacks or cannot read {} after snapshot {}, so the recovery of {} could stop before its \
             latest state; nothing was restored",
            count_of(lost.len() as u64, "journal page"),
            clear.snapshot,
            clear.source
        ))
        .with_hint("copy the store again in full, use another store, or add --accept-loss to recover without them")),
    }
}

/// Refuses the latest state of a source that had a second primary, as `restore` does. Other replays cause a warning.
pub(super) fn check_primaries(
    repository: &OfflineRepository,
    snapshot: &Snapshot,
    target: &RecoveryTarget,
    options: &RecoveryOptions,
) -> Result<()> {
    let source = &snapshot.root().clear.source;
    let Some(limit) = repository.unfollowed_primary(source).map(escape) else {
        return Ok(());
    };
    if *target == RecoveryTarget::Latest {
        let remedy = "if that server is the real primary, retain its data, because this store lacks it";
        refuse_unfollowed_primary(source, &limit, remedy, options)?;
    }
    if *target != RecoveryTarget::Immediate {
        message!("warning: according to the records in this store, {source} is {limit}");
    }
    Ok(())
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
    warn_gaps(gaps);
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
