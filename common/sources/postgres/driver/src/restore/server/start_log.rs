//! Reads the log output of a server since its start, from its standard error or from the logging collector.

use crate::restore::{DataDir, plan::owner_view::OwnerView};
use holdfast_restore::{Result, error::io_error};
use std::{
    fs::Metadata,
    io::{Read as _, Seek as _, SeekFrom},
    path::Path,
    time::SystemTime,
};

/// The file in [`DataDir::log_dir`] that receives the server's output.
pub(super) const LOG: &str = "holdfast-start.log";
/// The file that lists the logging collector's current log files.
const CURRENT_LOGFILES: &str = "current_logfiles";
const CURRENT_LOGFILES_MAX: usize = 4096;
/// Maximum number of bytes that are quoted from the end of a log.
pub(super) const QUOTED_LEN_MAX: u64 = 2000;
/// Text in the first line that a server sends to its logging collector.
const STARTUP_MESSAGE: &str = "starting PostgreSQL";
/// Logged when replay pauses at its target.
const PAUSE_MESSAGE: &str = "pausing at the end of recovery";
/// Maximum number of bytes that one search reads.
const SEARCH_MAX: u64 = 1 << 20;

/// The state of the logs before the start. It is used to skip the output of earlier starts, which a backup may contain.
#[derive(Default)]
pub(super) struct StartLog {
    initial_len: u64,
    /// The offset at which the search for `PAUSE_MESSAGE` resumes.
    searched: u64,
    initial_collector_start: Option<SystemTime>,
}

impl StartLog {
    pub(super) fn before_start(dir: &DataDir) -> Self {
        Self {
            initial_len: file_metadata(dir.log_dir(), LOG).map_or(0, |metadata| metadata.len()),
            searched: 0,
            initial_collector_start: collector_start_time(dir),
        }
    }

    /// Whether the server has logged since its start that it paused at its target.
    pub(super) fn has_paused(&mut self, dir: &DataDir) -> Result<bool> {
        let dir = dir.log_dir();
        let Some(mut file) = dir.file(LOG)? else {
            return Ok(false);
        };
        let from = self.searched.max(self.initial_len);
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(from))
            .and_then(|_| file.take(SEARCH_MAX).read_to_end(&mut bytes))
            .map_err(io_error("read", Path::new(&dir.display_path(LOG))))?;
        let has_paused = String::from_utf8_lossy(&bytes).contains(PAUSE_MESSAGE);
        if !has_paused {
            // The message may straddle two reads.
            self.searched = from + bytes.len().saturating_sub(PAUSE_MESSAGE.len()) as u64;
        }
        Ok(has_paused)
    }

    /// The end of the server's output in `LOG` since the start.
    pub(super) fn printed(&self, dir: &DataDir) -> Result<String> {
        let dir = dir.log_dir();
        let added_len = file_metadata(dir, LOG)
            .map_or(0, |metadata| metadata.len())
            .saturating_sub(self.initial_len);
        let bytes = dir
            .read_end(LOG, added_len.min(QUOTED_LEN_MAX))?
            .unwrap_or_default();
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// The path and the end of the logging collector's file, if a collector has started since `before_start`. `path` is
    /// the data directory.
    pub(super) fn collected(&self, dir: &DataDir, path: &Path) -> Option<(std::path::PathBuf, String)> {
        if collector_start_time(dir) == self.initial_collector_start {
            return None;
        }
        let current = String::from_utf8(dir.read(CURRENT_LOGFILES, CURRENT_LOGFILES_MAX).ok()??).ok()?;
        // Each line is a log format, a space and a path.
        let log = path.join(current.lines().next()?.split_once(' ')?.1);
        let mut file = OwnerView::of(dir.owner()).open(&log).ok()?;
        let len = file.metadata().ok()?.len();
        file.seek(SeekFrom::Start(len.saturating_sub(QUOTED_LEN_MAX)))
            .ok()?;
        let mut bytes = Vec::new();
        file.take(len.min(QUOTED_LEN_MAX)).read_to_end(&mut bytes).ok()?;
        let text = String::from_utf8_lossy(&bytes);
        // Skip the lines of earlier starts.
        let first = text
            .rfind(STARTUP_MESSAGE)
            .and_then(|at| text[..at].rfind('\n'))
            .unwrap_or(0);
        Some((log, text[first..].to_owned()))
    }
}

fn file_metadata(dir: &DataDir, name: &str) -> Option<Metadata> {
    dir.file(name).ok()??.metadata().ok()
}

/// When a logging collector last wrote `current_logfiles`, which it does when it starts.
fn collector_start_time(dir: &DataDir) -> Option<SystemTime> {
    file_metadata(dir, CURRENT_LOGFILES)?.modified().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_of_this_start_are_quoted() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path();
        let write = |name: &str, text: &str| std::fs::write(path.join(name), text).unwrap();
        let dir = &DataDir::open(path).unwrap();
        write(LOG, "FATAL: old\n");
        let log = StartLog::before_start(dir);
        write(LOG, "FATAL: old\nnew\n");
        assert_eq!(log.printed(dir).unwrap(), "new\n");
        write(CURRENT_LOGFILES, "stderr Mon.log\n");
        write("Mon.log", "FATAL: old\nLOG: starting PostgreSQL 15\nFATAL: new\n");
        assert_eq!(
            log.collected(dir, path).unwrap().1.trim(),
            "LOG: starting PostgreSQL 15\nFATAL: new"
        );
        assert_eq!(StartLog::before_start(dir).collected(dir, path), None);
    }

    #[test]
    fn the_log_of_a_mounted_directory_is_outside_the_mount() {
        let [data, logs] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let below = DataDir::open(data.path()).unwrap();
        let dir = &DataDir::below_mount(below.fd(), &data.path().join("absent"), logs.path()).unwrap();
        let mut log = StartLog::before_start(dir);
        std::fs::write(logs.path().join(LOG), PAUSE_MESSAGE).unwrap();
        assert!(dir.is_mounted() && log.has_paused(dir).unwrap());
        assert_eq!(log.printed(dir).unwrap(), PAUSE_MESSAGE);
    }

    #[test]
    fn only_a_pause_of_this_start_counts() {
        let temporary = tempfile::tempdir().unwrap();
        let write = |text: &str| {
            std::fs::write(temporary.path().join(LOG), format!("{PAUSE_MESSAGE}\n{text}")).unwrap()
        };
        let dir = &DataDir::open(temporary.path()).unwrap();
        write("");
        let mut log = StartLog::before_start(dir);
        write("ready to accept read-only connections\npausing at");
        assert!(!log.has_paused(dir).unwrap());
        write(&format!(
            "ready to accept read-only connections\n{PAUSE_MESSAGE}\n"
        ));
        assert!(log.has_paused(dir).unwrap());
    }
}
