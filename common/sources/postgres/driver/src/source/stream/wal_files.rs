//! The WAL files of a server on this host. All methods block.

use holdfast_core::{Result, fault};
use holdfast_engine::detect::small_text;
use holdfast_postgres::{Lsn, Segment, WalSurvey};
use std::{
    fs::{self, File},
    io::{self, Read as _},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

/// The index of the line in `postmaster.pid` that has the server's state.
const STATE_LINE: usize = 7;
/// The search for the end of the WAL reads this many bytes at a time.
const SEARCH_LEN: u64 = 256 << 10;

#[derive(Clone)]
pub(super) struct WalFiles {
    data_dir: PathBuf,
}

impl WalFiles {
    /// Returns `None` unless the agent can read the WAL, and the directory belongs to the server that has `slot`.
    pub fn open(data_dir: &Path, slot: &str) -> Option<Self> {
        let is_readable = |entry: io::Result<fs::DirEntry>| {
            let path = entry.ok()?.path();
            path.is_file().then(|| File::open(path).is_ok())
        };
        let is_usable = data_dir.join("pg_replslot").join(slot).is_dir()
            && fs::read_dir(data_dir.join("pg_wal"))
                .ok()?
                .find_map(is_readable)?;
        is_usable.then(|| Self {
            data_dir: data_dir.to_owned(),
        })
    }

    /// Fills `out` with WAL of `segment` that the server has written. Returns false if it has removed the segment.
    pub fn read(&self, segment: Segment, start: Lsn, out: &mut [u8]) -> Result<bool> {
        let path = self.path_of(segment);
        let mut read = || {
            let file = File::open(&path)?;
            let result = file.read_exact_at(out, start.0 - segment.start().0);
            // The server renames a segment before it reuses the file, so a file that still has its name was intact.
            let is_same_file = fs::metadata(&path)?.ino() == file.metadata()?.ino();
            result.map(|()| is_same_file)
        };
        match read() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            result => result.map_err(fault::io_at("read", &path)),
        }
    }

    /// Returns the end of the last intact record from `first` on, for a server that cannot be asked. The files are synced,
    /// so the server recovers at least that far.
    pub fn durable_end(&self, first: Segment) -> Result<Option<Lsn>> {
        let mut survey = WalSurvey::replayed_from(first.start()).checking(None);
        for segment in std::iter::successors(Some(first), |segment| segment.next()) {
            let path = self.path_of(segment);
            survey.begin(segment);
            match survey_file(&path, &mut survey) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                result => result.map_err(fault::io_at("read", &path))?,
            }
            let has_reached_segment = survey.replayable_end() > Some(segment.start());
            if survey.has_replay_ended() || (survey.is_at_end() && !has_reached_segment) {
                break;
            }
        }
        Ok(survey.replayable_end())
    }

    /// Whether the server is shutting down, and may still write WAL.
    pub fn is_stopping(&self) -> bool {
        let text = small_text(self.data_dir.join("postmaster.pid"));
        text.lines()
            .nth(STATE_LINE)
            .is_some_and(|state| state.trim() == "stopping")
    }

    fn path_of(&self, segment: Segment) -> PathBuf {
        self.data_dir.join("pg_wal").join(segment.to_string())
    }
}

/// Passes a file to `survey` up to the end of its WAL, and then syncs it.
fn survey_file(path: &Path, survey: &mut WalSurvey) -> io::Result<()> {
    let file = File::open(path)?;
    while !survey.has_replay_ended() && !survey.is_at_end() {
        if io::copy(&mut (&file).take(SEARCH_LEN), survey)? == 0 {
            break;
        }
    }
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_postgres::{SegmentSize, TimelineId};

    #[test]
    fn a_recycled_segment_is_missing_under_its_former_name() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["pg_wal", "pg_replslot/slot"] {
            fs::create_dir_all(dir.path().join(name)).unwrap();
        }
        let segment = Segment::new(TimelineId::FIRST, 7, SegmentSize::MIN).unwrap();
        fs::write(dir.path().join(format!("pg_wal/{segment}")), b"0123456789").unwrap();
        assert!(WalFiles::open(dir.path(), "of_another_server").is_none());
        let files = WalFiles::open(dir.path(), "slot").unwrap();
        let mut out = [0; 4];
        let mut read = |offset| files.read(segment, Lsn(segment.start().0 + offset), &mut out);
        assert!(read(8).is_err(), "the file is too short");
        assert!(read(2).unwrap());
        assert_eq!(files.durable_end(segment).unwrap(), None, "it is not WAL");
        rustix::fs::rename(files.path_of(segment), files.path_of(segment.next().unwrap())).unwrap();
        assert!(!read(0).unwrap());
        assert_eq!(&out, b"2345");
    }
}
