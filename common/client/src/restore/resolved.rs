//! The one description of a validated restore. It is printed and confirmed before the dry run or the restore starts, on
//! this machine or on an agent.

use crate::format;
use holdfast_core::{Name, SnapshotId, SourceRef};
use holdfast_driver_postgres::restore::{RecoverTo, RecoveryTarget};
use holdfast_job::restore::{Destination, Point, Time};
use holdfast_restore::{Snapshot, replay::StreamReplay, shown};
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
}

/// What is replayed after the snapshot.
#[derive(Clone, Copy)]
pub enum Changes<'c> {
    None,
    Wal(&'c RecoverTo),
    Stream(&'c StreamReplay),
}

impl<'c> From<Option<&'c RecoverTo>> for Changes<'c> {
    fn from(recover_to: Option<&'c RecoverTo>) -> Self {
        recover_to.map_or(Self::None, Self::Wal)
    }
}

impl Resolved {
    /// Without `agent`, the restore runs on this machine.
    pub fn new(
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
            recovery_point: changes.end().unwrap_or(Point::Snapshot {
                time: Time(root.clear.finished_at),
            }),
            changes_database: false,
        }
    }
}

impl Changes<'_> {
    /// Where the replay stops; `None` for the end of the snapshot.
    fn end(self) -> Option<Point> {
        Some(match self {
            Self::None => return None,
            Self::Stream(StreamReplay { options, .. }) if options.before.is_some() => Point::BeforeEvent,
            Self::Stream(StreamReplay { options, .. }) => match options.until.map(Time) {
                Some(time) if options.accept_loss => Point::AtMost { time },
                Some(time) => Point::Time { time },
                None => Point::Latest,
            },
            Self::Wal(RecoverTo { recovery, .. }) => match &recovery.target {
                RecoveryTarget::Immediate => return None,
                RecoveryTarget::Latest => Point::Latest,
                RecoveryTarget::Time(time) => Point::Time {
                    time: Time(time.as_millisecond().try_into().unwrap_or(0)),
                },
                RecoveryTarget::Lsn(lsn) => Point::Lsn { lsn: *lsn },
                RecoveryTarget::Xid(id) => Point::Transaction { id: *id },
                RecoveryTarget::Name(name) => Point::RestorePoint { name: name.clone() },
            },
        })
    }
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
