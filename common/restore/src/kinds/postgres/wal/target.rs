//! Where on the way a recovery ends, found before it begins: what lies behind is not needed, and a target that is not there is
//! refused before anything is written.

use super::source::WalSource;
use crate::{
    BlobOpener, RestoreError, Result,
    error::postgres::PostgresError,
    kinds::postgres::{Manifest, RecoverTo},
};
use holdfast_core::UnixMillis;
use holdfast_postgres::{
    LastPart, Lsn, Recovery, RecoveryMode, RecoveryTarget, Segment, TargetAction, TargetScan, WalPlan,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering},
};

/// What is known of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// It is in the segment with that number, at the latest.
    In(u64),
    /// It comes before the end of the backup, where no server can stop.
    Early,
    /// On the way there is none; the last transaction that ended did so then.
    Nowhere(Option<jiff::Timestamp>),
    /// Only the server can tell.
    Unknown,
}

/// What the search found.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lookup {
    pub(super) end: End,
    /// The record that meets the target.
    pub(super) reached: Option<Lsn>,
    /// The last end of a transaction before the target; zero if there is none since the backup, none if that is not known.
    pub(super) last_before: Option<Lsn>,
}

impl From<End> for Lookup {
    fn from(end: End) -> Self {
        Self {
            end,
            reached: None,
            last_before: None,
        }
    }
}

impl Lookup {
    /// The same recovery by position, where the server would otherwise replay part of the first transaction that is not wanted.
    pub(super) fn by_position(&self, recovery: &Recovery, end_of_backup: Lsn) -> Option<Recovery> {
        let stops_before = match recovery.target {
            RecoveryTarget::Time(_) => true,
            RecoveryTarget::Xid(_) => !recovery.inclusive,
            _ => false,
        };
        let last = self.last_before.filter(|_| stops_before)?;
        Some(Recovery {
            target: RecoveryTarget::Lsn(last.max(end_of_backup)),
            inclusive: last >= end_of_backup,
            ..recovery.clone()
        })
    }
}

/// Looks for it in the WAL on the way, the backup's own included; on a thread that may wait.
///
/// # Errors
/// Those of reading the archive and the files.
pub(super) fn find<'s>(
    opener: &mut BlobOpener,
    to: &RecoverTo,
    plan: &WalPlan,
    way: impl Iterator<Item = &'s Segment>,
    wal: WalSource<'_>,
    (manifest, cancel): (&Manifest, &AtomicBool),
) -> Result<Lookup> {
    let is_looked_for = matches!(
        to.recovery.target,
        RecoveryTarget::Time(_) | RecoveryTarget::Xid(_) | RecoveryTarget::Name(_) | RecoveryTarget::Lsn(_)
    );
    // A standby goes on to what its primary has.
    if !is_looked_for || to.recovery.mode == RecoveryMode::Standby {
        return Ok(End::Unknown.into());
    }
    if let RecoveryTarget::Time(time) = to.recovery.target
        && UnixMillis::try_from(time.as_millisecond()).is_ok_and(|time| time < manifest.started_at_ms)
    {
        return Ok(End::Early.into());
    }
    let mut looking = Looking {
        opener,
        to,
        wal,
        manifest,
        cancel,
    };
    // Of the last segment not all may be replayed: what is not found before is the server's to find.
    let part = plan
        .part
        .filter(|part| part.until.is_some() || !wal.has(part.segment));
    let part = part.map(|part| part.segment);
    let way = way.copied().filter(|segment| Some(*segment) != part);
    // A position may be met in a segment behind it, which need not be there.
    let may_lack = match to.recovery.target {
        RecoveryTarget::Lsn(lsn) => manifest.wal_segment_size.number_at(lsn).saturating_add(1),
        _ => u64::MAX,
    };
    let way = way.filter(|segment| segment.number() < may_lack || wal.has(*segment));
    let (path, is_whole) = path(way, |segment| wal.has(segment));
    let mut found = looking.along(&path)?;
    // What the backup holds itself is replayed in any case.
    let is_from_backup = path
        .first()
        .is_some_and(|first| first.start() <= manifest.stop_lsn);
    let is_time = matches!(to.recovery.target, RecoveryTarget::Time(_));
    let is_xid = matches!(to.recovery.target, RecoveryTarget::Xid(_)) && found.reached.is_some();
    if (is_time || is_xid) && is_from_backup && found.end != End::Unknown {
        found.last_before.get_or_insert(Lsn::ZERO);
    }
    Ok(match found.end {
        End::Nowhere(_) if part.is_some() || !(is_whole || found.last_before.is_some() && is_time) => {
            End::Unknown.into()
        }
        _ => found,
    })
}

/// The segments that a server reads, one of each number; without those before one that is not there as a whole, and whether there
/// is none such.
fn path(way: impl Iterator<Item = Segment>, is_there: impl Fn(Segment) -> bool) -> (Vec<Segment>, bool) {
    let mut found: BTreeMap<u64, Option<Segment>> = BTreeMap::new();
    for segment in way {
        let best = found.entry(segment.number()).or_default();
        // Servers take that of the newest timeline.
        *best = (*best).max(Some(segment).filter(|segment| is_there(*segment)));
    }
    let len = found.len();
    let mut path: Vec<Segment> = found
        .into_values()
        .rev()
        .map_while(std::convert::identity)
        .collect();
    path.reverse();
    let is_whole = path.len() == len;
    (path, is_whole)
}

struct Looking<'l> {
    opener: &'l mut BlobOpener,
    to: &'l RecoverTo,
    wal: WalSource<'l>,
    manifest: &'l Manifest,
    cancel: &'l AtomicBool,
}

impl Looking<'_> {
    fn along(&mut self, path: &[Segment]) -> Result<Lookup> {
        let size = self.manifest.wal_segment_size;
        // What was kept before a time was written before it, as far as clocks agree.
        let begin = match self.to.recovery.target {
            RecoveryTarget::Lsn(lsn) => {
                let is_later = |segment: &Segment| segment.number() >= size.number_at(lsn);
                let begin = path.iter().position(is_later).unwrap_or(path.len());
                return self.through(&path[begin..]);
            }
            RecoveryTarget::Time(time) => {
                let time = UnixMillis::try_from(time.as_millisecond()).unwrap_or_default();
                let is_later = |segment: &Segment| self.wal.closed_at(*segment).is_none_or(|at| at >= time);
                path.iter().position(is_later).unwrap_or(path.len())
            }
            _ => 0,
        };
        let mut found = self.through(&path[begin..])?;
        // Back to a segment in which a transaction ended before the target.
        for at in (0..begin).rev() {
            if found.last_before.is_some() || matches!(found.end, End::Early | End::Unknown) {
                break;
            }
            // With the one after it, in which a record may end.
            let earlier = self.through(&path[at..path.len().min(at + 2)])?;
            match (earlier.end, found.end) {
                (End::Nowhere(_), End::In(_)) => found.last_before = earlier.last_before,
                _ => found = earlier,
            }
        }
        Ok(found)
    }

    fn through(&mut self, path: &[Segment]) -> Result<Lookup> {
        let recovery = &self.to.recovery;
        let Some(first) = path.first() else {
            return Ok(End::Nowhere(None).into());
        };
        let from = self.manifest.start_lsn;
        let Some(mut scan) = TargetScan::new(&recovery.target, recovery.inclusive, from, *first) else {
            return Ok(End::Unknown.into());
        };
        for segment in path {
            if self.cancel.load(Ordering::Relaxed) {
                return Err(RestoreError::Interrupted);
            }
            scan.begin(*segment);
            self.wal.write(self.opener, *segment, &mut scan)?;
            if let Some(at) = scan.reached() {
                return Ok(Lookup {
                    end: if at < self.manifest.stop_lsn {
                        End::Early
                    } else {
                        End::In(segment.number())
                    },
                    reached: Some(at),
                    last_before: scan.last_before().filter(|_| scan.is_sure()),
                });
            }
        }
        if !scan.is_sure() {
            return Ok(End::Unknown.into());
        }
        Ok(Lookup {
            end: End::Nowhere(scan.newest()),
            reached: None,
            last_before: scan.last_before(),
        })
    }
}

/// What of the way a server needs.
pub(super) struct Needed {
    /// Segments that the backup does not hold itself, archived or not.
    pub(super) segments: BTreeSet<Segment>,
    /// The last one, where not all of it belongs to the way.
    pub(super) part: Option<LastPart>,
    /// The last one of all.
    pub(super) reaches: Option<Segment>,
}

impl Needed {
    /// Of the way's segments, and those that the backup holds itself.
    pub(super) fn of(
        end: End,
        to: &RecoverTo,
        plan: &WalPlan,
        mut on_way: BTreeSet<Segment>,
        own: &[Segment],
    ) -> Self {
        // Who lets it wait there or stop may send it on to a later target.
        let End::In(last) = end else {
            return Self::all(plan, on_way);
        };
        if to.recovery.action != TargetAction::Promote {
            return Self::all(plan, on_way);
        }
        on_way.retain(|segment| segment.number() <= last);
        Self {
            part: plan.part.filter(|part| part.segment.number() <= last),
            reaches: on_way.iter().chain(own).max().copied(),
            segments: on_way,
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

/// What a target is called that is nowhere.
pub(super) fn nowhere(target: &RecoveryTarget, last: Option<jiff::Timestamp>) -> PostgresError {
    let what = match target {
        RecoveryTarget::Xid(xid) => format!("the end of transaction {xid}"),
        RecoveryTarget::Name(name) => format!("a restore point {name:?}"),
        RecoveryTarget::Lsn(lsn) => format!("a record at or after {lsn}"),
        _ => return PostgresError::NothingLater { last },
    };
    PostgresError::NoSuchTarget { what }
}
