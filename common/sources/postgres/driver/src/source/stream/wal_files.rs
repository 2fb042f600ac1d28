//! The WAL files of a server on this host. All methods block.
//!
//! The server's owner controls these directories, and the agent may be root. Only that user's regular files are read.

use crate::source::wal::cluster_files::{open_regular, read_control_file, read_postmaster};
use holdfast_core::{ErrorKind, Result, fault};
use holdfast_engine::selection::{open_allowed, open_beneath};
use holdfast_postgres::{DbState, Lsn, Segment, ServerIdentity, WalSurvey};
use rustix::fs::{OFlags, fstat};
use std::{
    fs::File,
    io::{self, Read as _},
    os::{fd::OwnedFd, unix::fs::FileExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

/// The search for the end of the WAL reads this many bytes at a time.
const SEARCH_LEN: u64 = 256 << 10;

#[derive(Clone)]
pub(super) struct WalFiles {
    data_dir: Arc<OwnedFd>,
    wal_dir: Arc<OwnedFd>,
    wal_path: PathBuf,
    owner: u32,
}

impl WalFiles {
    /// Returns `None` unless the agent may read the WAL, and the directory is that of `server`, which has `slot`. A
    /// connection through a proxy may lead to another node of the cluster.
    pub fn open(data_dir: &Path, allow: &[PathBuf], server: &ServerIdentity, slot: &str) -> Option<Self> {
        let files = Self::open_dirs(data_dir, allow).ok()?;
        let control = read_control_file(&files.data_dir, data_dir).ok()?;
        let slot_dir = Path::new("pg_replslot").join(slot);
        open_beneath(&files.data_dir, &slot_dir, OFlags::RDONLY | OFlags::DIRECTORY).ok()?;
        let is_server = control.state == DbState::InProduction
            && (control.system_id, control.checkpoint.timeline) == (server.system_id, server.timeline);
        is_server.then_some(files)
    }

    fn open_dirs(data_dir: &Path, allow: &[PathBuf]) -> Result<Self> {
        let (data_dir, data_path) = open_allowed(data_dir, allow)?;
        let (wal_dir, wal_path) = open_allowed(&data_path.join("pg_wal"), allow)?;
        let owner = fstat(&data_dir)
            .map_err(fault::io_at("inspect", &data_path))?
            .st_uid;
        Ok(Self {
            data_dir: Arc::new(data_dir),
            wal_dir: Arc::new(wal_dir),
            wal_path,
            owner,
        })
    }

    /// Fills `out` with WAL of `segment` that the server has written. Returns false if it has removed the segment.
    pub fn read(&self, segment: Segment, start: Lsn, out: &mut [u8]) -> Result<bool> {
        let Some((file, inode)) = self.open_segment(segment)? else {
            return Ok(false);
        };
        let result = file.read_exact_at(out, start.0 - segment.start().0);
        // The server renames a segment before it reuses the file, so a file that still has its name was intact.
        if self
            .open_segment(segment)?
            .is_none_or(|(_, current)| current != inode)
        {
            return Ok(false);
        }
        result.map_err(fault::io_at("read", &self.path_of(segment)))?;
        Ok(true)
    }

    /// Returns the end of the last intact record from `first` on, for a server that cannot be asked. The files are synced,
    /// so the server recovers at least that far.
    pub fn durable_end(&self, first: Segment) -> Result<Option<Lsn>> {
        let mut survey = WalSurvey::replayed_from(first.start()).checking(None);
        for segment in std::iter::successors(Some(first), |segment| segment.next()) {
            survey.begin(segment);
            let Some((file, _)) = self.open_segment(segment)? else {
                break;
            };
            survey_file(&file, &mut survey).map_err(fault::io_at("read", &self.path_of(segment)))?;
            let has_reached_segment = survey.replayable_end() > Some(segment.start());
            if survey.has_replay_ended() || (survey.is_at_end() && !has_reached_segment) {
                break;
            }
        }
        Ok(survey.replayable_end())
    }

    /// Whether the server is shutting down, and may still write WAL.
    pub fn is_stopping(&self) -> bool {
        read_postmaster(&self.data_dir).is_some_and(|postmaster| postmaster.is_stopping)
    }

    /// Returns the file and its inode number, or `None` if it does not exist.
    fn open_segment(&self, segment: Segment) -> Result<Option<(File, u64)>> {
        let path = self.path_of(segment);
        match open_regular(&self.wal_dir, &segment.to_string(), &path) {
            Ok((file, stat)) if stat.st_uid == self.owner => Ok(Some((File::from(file), stat.st_ino))),
            Ok(_) => Err(fault::denied(format!(
                "{} does not belong to the owner of the data directory",
                path.display()
            ))),
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn path_of(&self, segment: Segment) -> PathBuf {
        self.wal_path.join(segment.to_string())
    }
}

/// Passes a file to `survey` up to the end of its WAL, and then syncs it.
fn survey_file(file: &File, survey: &mut WalSurvey) -> io::Result<()> {
    while !survey.has_replay_ended() && !survey.is_at_end() {
        if io::copy(&mut file.take(SEARCH_LEN), survey)? == 0 {
            break;
        }
    }
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_postgres::{SegmentSize, TimelineId};
    use std::{fs, os::unix::fs::symlink};

    #[test]
    fn a_recycled_segment_is_missing_and_a_link_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        let allow = [data_dir.clone()];
        fs::create_dir(&data_dir).unwrap();
        symlink(dir.path(), data_dir.join("pg_wal")).unwrap();
        assert!(WalFiles::open_dirs(&data_dir, &allow).is_err());
        fs::remove_file(data_dir.join("pg_wal")).unwrap();
        fs::create_dir(data_dir.join("pg_wal")).unwrap();
        let files = WalFiles::open_dirs(&data_dir, &allow).unwrap();

        let segment = Segment::new(TimelineId::FIRST, 7, SegmentSize::MIN).unwrap();
        let (path, recycled) = (files.path_of(segment), files.path_of(segment.next().unwrap()));
        fs::write(&path, b"0123456789").unwrap();
        let mut out = [0; 4];
        let mut read = |offset| files.read(segment, Lsn(segment.start().0 + offset), &mut out);
        assert!(read(8).is_err(), "the file is too short");
        assert!(read(2).unwrap());
        assert_eq!(files.durable_end(segment).unwrap(), None, "it is not WAL");
        rustix::fs::rename(&path, &recycled).unwrap();
        assert!(!read(0).unwrap());
        symlink(&recycled, &path).unwrap();
        assert!(read(0).is_err());
        assert_eq!(&out, b"2345");
    }
}
