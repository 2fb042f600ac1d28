//! Locates the recovery target in the WAL before the restore begins. Later WAL can then be omitted, and an unreachable
//! target is refused before anything is written.

use super::source::WalSource;
use crate::restore::{Manifest, RecoverTo, error::PostgresError};
use holdfast_core::UnixMillis;
use holdfast_postgres::{
    LastPart, Lsn, Recovery, RecoveryMode, RecoveryTarget, Segment, TargetAction, TargetScan, WalPlan,
};
use holdfast_restore::{BlobOpener, Result, error::check_cancelled};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::AtomicBool,
};

/// Where the recovery target is in the WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TargetLocation {
    /// In the segment with this number, or in an earlier one.
    InSegment(u64),
    /// Before the end of the backup, where a server cannot stop.
    BeforeBackupEnd,
    /// Not on the recovery path. Holds the time at which the last transaction ended.
    NotFound(Option<jiff::Timestamp>),
    /// Unknown until the server replays the WAL.
    Unknown,
}

/// The result of searching for the target.
#[derive(Debug, Clone, Copy)]
pub(super) struct TargetLookup {
    pub(super) location: TargetLocation,
    /// The position of the record that satisfies the target.
    pub(super) reached: Option<Lsn>,
    /// The position of the last transaction end (a commit, abort or prepare record) before the target. Zero if no
    /// transaction has ended since the backup; `None` if unknown.
    pub(super) last_before: Option<Lsn>,
}

impl From<TargetLocation> for TargetLookup {
    fn from(location: TargetLocation) -> Self {
        Self {
            location,
            reached: None,
            last_before: None,
        }
    }
}

impl TargetLookup {
    /// Converts a time target, or an exclusive transaction ID, to the LSN of the last wanted transaction. With the
    /// original target, the server would replay everything up to the next commit, including changes that no rollback
    /// undoes. Returns `None` for other targets, or if that LSN is unknown.
    pub(super) fn as_lsn_target(&self, recovery: &Recovery, end_of_backup: Lsn) -> Option<Recovery> {
        let stops_before = match recovery.target {
            RecoveryTarget::Time(_) => true,
            RecoveryTarget::Xid(_) => !recovery.inclusive,
            _ => false,
        };
        if !stops_before {
            return None;
        }
        let last = self.last_before?;
        Some(Recovery {
            target: RecoveryTarget::Lsn(last.max(end_of_backup)),
            inclusive: last >= end_of_backup,
            ..recovery.clone()
        })
    }
}

/// Searches the WAL on the recovery path, including the backup's own, for the target. Blocking.
pub(super) fn find<'s>(
    opener: &mut BlobOpener,
    recover_to: &RecoverTo,
    plan: &WalPlan,
    candidates: impl Iterator<Item = &'s Segment>,
    wal: WalSource<'_>,
    (manifest, cancel): (&Manifest, &AtomicBool),
) -> Result<TargetLookup> {
    let is_searchable = matches!(
        recover_to.recovery.target,
        RecoveryTarget::Time(_) | RecoveryTarget::Xid(_) | RecoveryTarget::Name(_) | RecoveryTarget::Lsn(_)
    );
    // A standby continues with WAL from its primary, so its target need not be in the archive.
    if !is_searchable || recover_to.recovery.mode == RecoveryMode::Standby {
        return Ok(TargetLocation::Unknown.into());
    }
    if let RecoveryTarget::Time(time) = recover_to.recovery.target
        && UnixMillis::try_from(time.as_millisecond()).is_ok_and(|time| time < manifest.started_at_ms)
    {
        return Ok(TargetLocation::BeforeBackupEnd.into());
    }
    let mut searcher = TargetSearch {
        opener,
        recover_to,
        wal,
        manifest,
        cancel,
    };
    // Exclude the last segment if only part of it may be replayed or if it is unavailable. A target that is not found
    // before it is left to the server.
    let excluded_segment = plan
        .part
        .filter(|part| part.until.is_some() || !wal.has(part.segment))
        .map(|part| part.segment);
    let candidates = candidates
        .copied()
        .filter(|segment| Some(*segment) != excluded_segment);
    // An LSN target may be reached in the segment after the one that contains the LSN. That segment need not exist, so
    // it is searched only if it is available.
    let first_optional = match recover_to.recovery.target {
        RecoveryTarget::Lsn(lsn) => manifest.wal_segment_size.number_at(lsn).saturating_add(1),
        _ => u64::MAX,
    };
    let candidates = candidates.filter(|segment| segment.number() < first_optional || wal.has(*segment));
    let (path, is_complete) = readable_suffix(candidates, |segment| wal.has(segment));
    let mut lookup = searcher.search(&path)?;
    // If the search covered all WAL since the backup and found no transaction before the target, record that as zero.
    // The backup's own WAL is always replayed, so it need not have been searched.
    let starts_in_backup = path
        .first()
        .is_some_and(|first| first.start() <= manifest.stop_lsn);
    let is_time = matches!(recover_to.recovery.target, RecoveryTarget::Time(_));
    let is_found_xid =
        matches!(recover_to.recovery.target, RecoveryTarget::Xid(_)) && lookup.reached.is_some();
    if (is_time || is_found_xid) && starts_in_backup && lookup.location != TargetLocation::Unknown {
        lookup.last_before.get_or_insert(Lsn::ZERO);
    }
    // "Not found" is certain only if the whole path was searched. For a time target, a suffix is enough if a
    // transaction ended in it before that time.
    let is_suffix_enough = is_time && lookup.last_before.is_some();
    let is_search_conclusive = excluded_segment.is_none() && (is_complete || is_suffix_enough);
    Ok(match lookup.location {
        TargetLocation::NotFound(_) if !is_search_conclusive => TargetLocation::Unknown.into(),
        _ => lookup,
    })
}

/// Selects the segments that a server reads, one per number, and drops everything up to the last unavailable one. Also
/// returns whether all were available.
fn readable_suffix(
    candidates: impl Iterator<Item = Segment>,
    is_available: impl Fn(Segment) -> bool,
) -> (Vec<Segment>, bool) {
    let mut found: BTreeMap<u64, Option<Segment>> = BTreeMap::new();
    for segment in candidates {
        let best = found.entry(segment.number()).or_default();
        // The server prefers the newest timeline.
        *best = (*best).max(Some(segment).filter(|segment| is_available(*segment)));
    }
    let len = found.len();
    let mut path: Vec<Segment> = found
        .into_values()
        .rev()
        .map_while(std::convert::identity)
        .collect();
    path.reverse();
    let is_complete = path.len() == len;
    (path, is_complete)
}

struct TargetSearch<'l> {
    opener: &'l mut BlobOpener,
    recover_to: &'l RecoverTo,
    wal: WalSource<'l>,
    manifest: &'l Manifest,
    cancel: &'l AtomicBool,
}

impl TargetSearch<'_> {
    /// Searches `path` for the target. Starts at the first segment that can contain it, and reads earlier segments only
    /// as far as is needed to find `last_before`.
    fn search(&mut self, path: &[Segment]) -> Result<TargetLookup> {
        let size = self.manifest.wal_segment_size;
        // A segment that was archived before the target time was also written before it, as far as the clocks agree.
        let first_index = match self.recover_to.recovery.target {
            RecoveryTarget::Lsn(lsn) => {
                let is_later = |segment: &Segment| segment.number() >= size.number_at(lsn);
                let first_index = path.iter().position(is_later).unwrap_or(path.len());
                return self.scan_segments(&path[first_index..]);
            }
            RecoveryTarget::Time(time) => {
                let time = UnixMillis::try_from(time.as_millisecond()).unwrap_or_default();
                let is_later = |segment: &Segment| {
                    self.wal
                        .archived_or_modified_at(*segment)
                        .is_none_or(|archived_at| archived_at >= time)
                };
                path.iter().position(is_later).unwrap_or(path.len())
            }
            _ => 0,
        };
        let mut lookup = self.scan_segments(&path[first_index..])?;
        // Search backwards for a segment in which a transaction ended before the target.
        for index in (0..first_index).rev() {
            if lookup.last_before.is_some()
                || matches!(
                    lookup.location,
                    TargetLocation::BeforeBackupEnd | TargetLocation::Unknown
                )
            {
                break;
            }
            // Include the next segment, in which a record may end.
            let earlier = self.scan_segments(&path[index..path.len().min(index + 2)])?;
            // If the target is in a later segment, the earlier scan contributes only `last_before`. Otherwise it
            // replaces the result.
            match (earlier.location, lookup.location) {
                (TargetLocation::NotFound(_), TargetLocation::InSegment(_)) => {
                    lookup.last_before = earlier.last_before
                }
                _ => lookup = earlier,
            }
        }
        Ok(lookup)
    }

    /// Scans all of these segments in order, until the target is found.
    fn scan_segments(&mut self, path: &[Segment]) -> Result<TargetLookup> {
        let recovery = &self.recover_to.recovery;
        let Some(first) = path.first() else {
            return Ok(TargetLocation::NotFound(None).into());
        };
        let from = self.manifest.start_lsn;
        let Some(mut scan) = TargetScan::new(&recovery.target, recovery.inclusive, from, *first) else {
            return Ok(TargetLocation::Unknown.into());
        };
        for segment in path {
            check_cancelled(self.cancel)?;
            scan.begin(*segment);
            self.wal.write(self.opener, *segment, &mut scan)?;
            if let Some(at) = scan.reached() {
                return Ok(TargetLookup {
                    location: if at < self.manifest.stop_lsn {
                        TargetLocation::BeforeBackupEnd
                    } else {
                        TargetLocation::InSegment(segment.number())
                    },
                    reached: Some(at),
                    last_before: scan.last_before().filter(|_| scan.is_sure()),
                });
            }
        }
        if !scan.is_sure() {
            return Ok(TargetLocation::Unknown.into());
        }
        Ok(TargetLookup {
            location: TargetLocation::NotFound(scan.newest()),
            reached: None,
            last_before: scan.last_before(),
        })
    }
}

/// The part of the recovery path that the server needs.
pub(super) struct NeededWal {
    /// The segments that the backup does not contain, whether or not they are archived.
    pub(super) segments: BTreeSet<Segment>,
    /// The last segment, if only part of it belongs to the path.
    pub(super) part: Option<LastPart>,
    /// The last segment, including the backup's own.
    pub(super) reaches: Option<Segment>,
}

impl NeededWal {
    /// Trims the path to the target. `in_backup` lists the segments that the backup contains.
    pub(super) fn of(
        location: TargetLocation,
        recover_to: &RecoverTo,
        plan: &WalPlan,
        mut on_path: BTreeSet<Segment>,
        in_backup: &[Segment],
    ) -> Self {
        // Trim only if the target's segment is known and the server promotes there. A server that pauses or shuts down
        // may later be given another target, so it gets all segments.
        let TargetLocation::InSegment(last) = location else {
            return Self::all(plan, on_path);
        };
        if recover_to.recovery.action != TargetAction::Promote {
            return Self::all(plan, on_path);
        }
        on_path.retain(|segment| segment.number() <= last);
        Self {
            part: plan.part.filter(|part| part.segment.number() <= last),
            reaches: on_path.iter().chain(in_backup).max().copied(),
            segments: on_path,
        }
    }

    fn all(plan: &WalPlan, segments: BTreeSet<Segment>) -> Self {
        Self {
            segments,
            part: plan.part,
            reaches: plan.reaches,
        }
    }
}

/// The error for a target that is not on the recovery path.
pub(super) fn not_found_error(target: &RecoveryTarget, last: Option<jiff::Timestamp>) -> PostgresError {
    let what = match target {
        RecoveryTarget::Xid(xid) => format!("the end of transaction {xid}"),
        RecoveryTarget::Name(name) => format!("a restore point {name:?}"),
        RecoveryTarget::Lsn(lsn) => format!("a record at or after {lsn}"),
        _ => return PostgresError::NothingLater { last },
    };
    PostgresError::NoSuchTarget { what }
}
