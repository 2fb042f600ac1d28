//! Finds the WAL that makes a backup consistent, and checks that each segment exists, is complete and belongs to the
//! cluster.

use super::standby;
use holdfast_core::{Result, fault};
use holdfast_fs::open_file;
use holdfast_postgres::{Cluster, Lsn, Segment, SegmentSize, TimelineId, WAL_HEADER_LEN, WalFile, WalHeader};
use std::{collections::BTreeSet, io::ErrorKind, os::fd::OwnedFd, path::Path};

/// The WAL that a backup needs.
#[derive(Debug, Clone, Copy)]
pub(super) struct RequiredWal {
    pub cluster: Cluster,
    pub segment_size: SegmentSize,
    pub timeline: TimelineId,
    pub from: Lsn,
    /// The position after the last byte.
    pub to: Lsn,
    /// Whether the server is a standby, where a promotion can also cause a segment to be missing.
    pub is_standby: bool,
}

impl RequiredWal {
    /// Checks the required files in `pg_wal` and returns their names.
    pub fn find(&self, wal_dir: &OwnedFd, display_path: &Path) -> Result<BTreeSet<Vec<u8>>> {
        let mut names = BTreeSet::new();
        for segment in self
            .segment_size
            .segments_between(self.timeline, self.from, self.to)
        {
            let name = segment.to_string();
            self.check(wal_dir, segment, &display_path.join(&name))?;
            names.insert(name.into_bytes());
        }
        if self.timeline != TimelineId::FIRST {
            let history = WalFile::History(self.timeline).to_string();
            match open_file(wal_dir, history.as_bytes()) {
                Ok(_) => {
                    names.insert(history.into_bytes());
                }
                // WAL replay up to the end of the backup does not need the history file.
                Err(error) => tracing::warn!(%error, history, "the timeline history file is not in pg_wal"),
            }
        }
        Ok(names)
    }

    fn check(&self, wal_dir: &OwnedFd, segment: Segment, display_path: &Path) -> Result<()> {
        let name = segment.to_string();
        let file = match open_file(wal_dir, name.as_bytes()) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound && self.is_standby => {
                return Err(fault::invalid(standby::missing_wal_message(&name)));
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(fault::invalid(format!(
                    "WAL segment {name}, which the backup needs, has been removed: raise max_slot_wal_keep_size \
                     on the server (or set it to -1), and ensure that nothing else removes files from pg_wal"
                )));
            }
            Err(error) => return Err(fault::io_at("open", display_path)(error)),
        };
        let mut head = [0; WAL_HEADER_LEN];
        let read = rustix::io::pread(&file, &mut head, 0).map_err(fault::io_at("read", display_path))?;
        let len = rustix::fs::fstat(&file)
            .map_err(fault::io_at("inspect", display_path))?
            .st_size;
        let header = WalHeader::decode(head.get(..read).unwrap_or_default())?;
        Ok(header.check(segment, len.cast_unsigned(), &self.cluster)?)
    }
}
