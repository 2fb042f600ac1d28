//! Remembers the directories of a program's instant restores, and finds the unfinished ones. All functions block.
//!
//! A record only says where to look. The state is always read from the data directory.

use super::control::{Phase, read_state, status};
use holdfast_core::{ErrorKind, HasKind as _, shell};
use holdfast_net::durable;
use holdfast_proto::v1::InstantRestore;
use holdfast_restore::fuse;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The directory of the records, in a program's own directory.
const DIR: &str = "instant";
/// Maximum number of records that are read.
const RECORDS_MAX: usize = 256;
/// Maximum length of a record, which holds a few paths.
const RECORD_LEN_MAX: usize = 32 << 10;

/// A data directory that may hold an instant restore.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record {
    /// Its absolute path.
    pub dir: PathBuf,
    /// The options with which `instant resume` finds the backups.
    pub options: Vec<String>,
}

impl Record {
    /// Saves this record below `home`, and removes the records of finished and deleted restores. A failure is only
    /// reported, because the restore does not depend on the record.
    pub fn save(&self, home: &Path) {
        for old in Self::all(home) {
            let phase = status(&old.dir)
                .map(|status| status.phase)
                .map_err(|error| error.kind());
            if matches!(phase, Ok(Phase::Finished) | Err(ErrorKind::NotFound)) {
                let _ = std::fs::remove_file(old.file(home));
            }
        }
        let bytes = serde_json::to_vec(self).unwrap_or_default();
        let saved = durable::create_private_dir(&home.join(DIR))
            .and_then(|()| durable::write(&self.file(home), &bytes, durable::PRIVATE_FILE));
        if let Err(error) = saved {
            holdfast_core::message!("warning: `holdfastctl status` will not show this restore: {error}");
        }
    }

    /// The readable records below `home`, sorted by directory.
    pub fn all(home: &Path) -> Vec<Self> {
        let files = home.join(DIR).read_dir().into_iter().flatten().flatten();
        let mut records: Vec<Self> = files
            .take(RECORDS_MAX)
            .filter_map(|file| {
                serde_json::from_slice(&durable::read(&file.path(), RECORD_LEN_MAX).ok()?).ok()
            })
            .collect();
        records.sort_by(|one, other| one.dir.cmp(&other.dir));
        records
    }

    fn file(&self, home: &Path) -> PathBuf {
        let hash = blake3::hash(self.dir.as_os_str().as_encoded_bytes());
        home.join(DIR).join(hash.to_hex().as_str())
    }

    /// Describes the restore in the directory, with the command of `program` that continues it. Returns `None` if there
    /// is no unfinished restore, or if this user cannot inspect it.
    pub fn unfinished(&self, program: &str) -> Option<InstantRestore> {
        let status = status(&self.dir).ok()?;
        let dir = self.dir.to_string_lossy().into_owned();
        let (subject, word) = (format!("the instant restore in {dir}"), shell::word(&dir));
        let (text, remedy) = match (status.phase, &status.error) {
            (Phase::Finished, _) => return None,
            (Phase::Interrupted, _) => {
                // A disconnected mount hides the state.
                let state = (!fuse::is_disconnected(&self.dir)).then(|| read_state(&self.dir));
                let remedy = match state.and_then(Result::err).map(|error| error.kind()) {
                    // The files are still being written, or that was interrupted and must be repeated.
                    Some(ErrorKind::NotFound) => return None,
                    Some(ErrorKind::Denied) => {
                        format!("as the user who started it, run: holdfastctl instant resume {word}")
                    }
                    _ => {
                        let options = self.options.iter().map(|option| shell::word(option));
                        let words: Vec<String> = std::iter::once(word).chain(options).collect();
                        format!("run: {program} instant resume {}", words.join(" "))
                    }
                };
                (
                    format!(
                        "{subject} is interrupted{}, so its server cannot run",
                        status.cause()
                    ),
                    remedy,
                )
            }
            (_, Some(error)) => (
                format!("{subject} cannot fetch its data: {error}"),
                format!("fix the cause, then run: {program} instant status {word}"),
            ),
            (_, None) => (
                format!("{subject} is unfinished ({})", status.summary()),
                format!("run: {program} instant finish {word}"),
            ),
        };
        Some(InstantRestore {
            dir,
            text,
            remedy,
            is_failing: status.phase == Phase::Interrupted || status.error.is_some(),
        })
    }
}
