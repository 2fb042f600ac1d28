//! The one description of a validated restore. It is printed and confirmed before the dry run or the restore starts, on
//! this machine or on an agent.

use super::RecoveryOptions;
use crate::{events::events_of, format};
use holdfast_core::{Name, SnapshotId, SourceRef, StreamPosition};
use holdfast_driver_postgres::restore::{Backup, RecoverTo, RecoveryTarget, covered_until};
use holdfast_drivers::position_of;
use holdfast_job::restore::{Destination, Point, Time};
use holdfast_restore::{Snapshot, client::Events, replay::StreamReplay, shown};
use serde::Serialize;
use std::{os::unix::ffi::OsStrExt as _, path::Path};

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Resolved {
    pub source: SourceRef,
    pub snapshot: SnapshotId,
    pub snapshot_finished_at: String,
    /// The host on which the snapshot was taken; empty if the user cannot open it.
    pub snapshot_host: String,
    /// The agent that restores, or the name of this machine.
    pub host: String,
    pub destination: Destination,
    pub recovery_point: Point,
    /// Whether the restore changes or replaces data in an existing database.
    #[serde(skip)]
    pub changes_database: bool,
    /// Whether it overwrites rows or keys, whose current values are not saved.
    #[serde(skip)]
    pub overwrites_rows: bool,
}

/// What is replayed after the snapshot.
#[derive(Clone, Copy)]
pub enum Changes<'c> {
    None,
    Wal(&'c RecoverTo, &'c RecoveryOptions),
    Stream(&'c StreamReplay),
}

impl Resolved {
    /// Without `agent`, the restore runs on this machine.
    pub async fn new(
        snapshot: &Snapshot,
        agent: Option<&Name>,
        destination: Destination,
        changes: Changes<'_>,
    ) -> Self {
        let root = snapshot.root();
        Self {
            source: root.clear.source.clone(),
            snapshot: root.clear.snapshot,
            snapshot_finished_at: format::time(root.clear.finished_at).unwrap_or_default(),
            snapshot_host: shown(&root.sealed.hostname),
            host: agent.map_or_else(this_host, ToString::to_string),
            destination,
            recovery_point: changes.end(snapshot).await.unwrap_or(Point::Snapshot {
                time: Time(root.clear.finished_at),
            }),
            changes_database: false,
            overwrites_rows: false,
        }
    }
}

impl<'c> Changes<'c> {
    pub fn of_wal(recover_to: Option<&'c RecoverTo>, options: &'c RecoveryOptions) -> Self {
        recover_to.map_or(Self::None, |recover_to| Self::Wal(recover_to, options))
    }

    /// Whether the restored cluster has every commit that is known.
    pub fn reach_the_end(self) -> bool {
        matches!(self, Self::Wal(to, _) if to.recovery.target == RecoveryTarget::Latest)
    }

    /// Where the replay stops; `None` for the end of the snapshot.
    async fn end(self, snapshot: &Snapshot) -> Option<Point> {
        Some(match self {
            Self::None => return None,
            Self::Stream(replay) => match (replay.options.before, replay.options.until.map(Time)) {
                (Some(position), _) => Point::BeforeEvent {
                    time: event_time(snapshot, replay, position).await,
                },
                (None, Some(time)) if replay.options.accept_loss => Point::AtMost { time },
                (None, Some(time)) => Point::Time { time },
                (None, None) => Point::Latest {
                    time: end_of_stream(snapshot, replay).await,
                },
            },
            Self::Wal(recover_to, options) => match &recover_to.recovery.target {
                RecoveryTarget::Immediate => return None,
                RecoveryTarget::Latest => Point::Latest {
                    time: end_of_wal(snapshot, recover_to).await,
                },
                RecoveryTarget::Time(time) => Point::Time {
                    time: Time(time.as_millisecond().try_into().unwrap_or(0)),
                },
                RecoveryTarget::Lsn(_) if options.event_time.is_some() => Point::BeforeEvent {
                    time: options.event_time.map(Time),
                },
                RecoveryTarget::Lsn(lsn) => Point::Lsn { lsn: *lsn },
                RecoveryTarget::Xid(id) => Point::Transaction { id: *id },
                RecoveryTarget::Name(name) => Point::RestorePoint { name: name.clone() },
            },
        })
    }
}

// The following functions ignore errors. The restore reads the same data, and reports them with their remedies.

async fn end_of_wal(snapshot: &Snapshot, recover_to: &RecoverTo) -> Option<Time> {
    let backup = Backup::find(snapshot).await.ok()??;
    covered_until(recover_to, &backup).await.ok()?.map(Time)
}

async fn end_of_stream(snapshot: &Snapshot, replay: &StreamReplay) -> Option<Time> {
    let start = position_of(snapshot).await.ok()??.in_journal?;
    Some(Time(replay.streams.span_at(start)?.last_time))
}

async fn event_time(snapshot: &Snapshot, replay: &StreamReplay, position: StreamPosition) -> Option<Time> {
    let Events::Stream(search) = events_of(snapshot.root().sealed.source_kind()?.as_str())? else {
        return None;
    };
    search.time_at(&replay.streams, position).await.ok()?.map(Time)
}

/// The destination for `--to`.
pub fn directory(path: &Path) -> Destination {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.into());
    Destination::Directory {
        path: shown(path.as_os_str().as_bytes()),
    }
}

pub fn this_host() -> String {
    shown(rustix::system::uname().nodename().to_bytes())
}
