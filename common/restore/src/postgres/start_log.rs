//! What a server said since it was started, wherever it logs.

use super::{DataDir, owner_view::OwnerView};
use crate::Result;
use std::{
    fs::Metadata,
    io::{Read as _, Seek as _, SeekFrom},
    path::Path,
    time::SystemTime,
};

/// Where the server's output goes, in the data directory.
pub(super) const LOG: &str = "holdfast-start.log";
/// Names the files that the logging collector writes to.
const CURRENT: &str = "current_logfiles";
const CURRENT_MAX: usize = 4096;
/// Most of a log's end that is quoted.
pub(super) const TAIL: u64 = 2000;
/// In the first line that a server hands to its collector.
const FIRST_WORDS: &str = "starting PostgreSQL";

/// The logs before the start: a backup may have brought those of earlier starts.
#[derive(Default)]
pub(super) struct StartLog {
    len: u64,
    collector_began: Option<SystemTime>,
}

impl StartLog {
    pub(super) fn before_start(dir: &DataDir) -> Self {
        Self {
            len: about(dir, LOG).map_or(0, |about| about.len()),
            collector_began: collector_began(dir),
        }
    }

    /// The end of what was printed since.
    pub(super) fn printed(&self, dir: &DataDir) -> Result<String> {
        let new = about(dir, LOG)
            .map_or(0, |about| about.len())
            .saturating_sub(self.len);
        let bytes = dir.read_end(LOG, new.min(TAIL))?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// The collector's file and the end of it, if one was started since. `path` is that of the data directory.
    pub(super) fn collected(&self, dir: &DataDir, path: &Path) -> Option<(std::path::PathBuf, String)> {
        if collector_began(dir) == self.collector_began {
            return None;
        }
        let current = String::from_utf8(dir.read(CURRENT, CURRENT_MAX).ok()??).ok()?;
        let log = path.join(current.lines().next()?.split_once(' ')?.1);
        let mut file = OwnerView::of(dir.owner()).open(&log).ok()?;
        let len = file.metadata().ok()?.len();
        file.seek(SeekFrom::Start(len.saturating_sub(TAIL))).ok()?;
        let mut bytes = Vec::new();
        file.take(len.min(TAIL)).read_to_end(&mut bytes).ok()?;
        let text = String::from_utf8_lossy(&bytes);
        let first = text
            .rfind(FIRST_WORDS)
            .and_then(|at| text[..at].rfind('\n'))
            .unwrap_or(0);
        Some((log, text[first..].to_owned()))
    }
}

fn about(dir: &DataDir, name: &str) -> Option<Metadata> {
    dir.file(name).ok()??.metadata().ok()
}

fn collector_began(dir: &DataDir) -> Option<SystemTime> {
    about(dir, CURRENT)?.modified().ok()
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
        write(CURRENT, "stderr Mon.log\n");
        write("Mon.log", "FATAL: old\nLOG: starting PostgreSQL 15\nFATAL: new\n");
        assert_eq!(
            log.collected(dir, path).unwrap().1.trim(),
            "LOG: starting PostgreSQL 15\nFATAL: new"
        );
        assert_eq!(StartLog::before_start(dir).collected(dir, path), None);
    }
}
