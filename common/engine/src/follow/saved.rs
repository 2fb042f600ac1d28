//! The part of a follower's report that survives a restart of the agent.

use super::report::{Gap, shortened};
use crate::state::write_json;
use holdfast_core::{UnixMillis, limits::STREAM_GAPS_MAX};
use holdfast_net::durable;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

const FILE: &str = "report.json";
/// Maximum size of the file that is read.
const FILE_MAX: usize = 1 << 20;
/// How many of the most recent uncertain periods are kept.
const UNCERTAIN_MAX: usize = 32;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedReport {
    /// The journal generation to which the other fields apply.
    pub generation: u64,
    pub gaps: Vec<Gap>,
    /// The periods whose changes arrived too late to be dated.
    pub uncertain: Vec<Gap>,
    /// When the follower task requested a backup; 0 if it has not.
    pub needs_backup_since: UnixMillis,
    /// The system ID of the last writer. It is needed to seal the stream tail while the server is down.
    pub system_id: u64,
}

impl SavedReport {
    /// Adds a gap. A gap that a retry reports again replaces the earlier report.
    pub(super) fn add_gap(&mut self, gap: Gap) {
        let reason = shortened(&gap.reason);
        self.gaps
            .retain(|known| known.from != gap.from || known.reason != reason);
        self.gaps.push(Gap { reason, ..gap });
        while self.gaps.len() > STREAM_GAPS_MAX {
            let oldest = self.gaps.remove(0);
            let next = &mut self.gaps[0];
            (next.from, next.to) = (next.from.min(oldest.from), next.to.max(oldest.to));
        }
    }

    pub(super) fn add_uncertain(&mut self, period: Gap) {
        self.uncertain.push(period);
        self.uncertain
            .drain(..self.uncertain.len().saturating_sub(UNCERTAIN_MAX));
    }
}

/// A [`SavedReport`] and the file in which it is stored.
pub struct SavedFile {
    path: PathBuf,
    saved: Mutex<SavedReport>,
    /// Held while the file is written, so that reports do not wait for the disk.
    writing: Mutex<()>,
}

impl SavedFile {
    /// Loads the file in `dir`. A missing or damaged file counts as empty.
    pub(super) fn load(dir: &Path) -> Self {
        let path = dir.join(FILE);
        let bytes = durable::read(&path, FILE_MAX).unwrap_or_default();
        Self {
            path,
            saved: Mutex::new(serde_json::from_slice(&bytes).unwrap_or_default()),
            writing: Mutex::default(),
        }
    }

    pub(super) fn get(&self) -> SavedReport {
        self.saved.lock().clone()
    }

    /// Resets the saved report if it belongs to a different journal generation, and returns whether it did. Blocks.
    pub fn use_generation(&self, generation: u64) -> bool {
        let is_new = self.saved.lock().generation != generation;
        if is_new {
            self.update(|saved| {
                *saved = SavedReport {
                    generation,
                    ..SavedReport::default()
                };
            });
        }
        is_new
    }

    /// Clears the saved state after the file was removed with its directory.
    pub fn forget(&self) {
        *self.saved.lock() = SavedReport::default();
    }

    /// Applies `change`, and writes the file if the state differs. Blocks.
    pub(super) fn update(&self, change: impl FnOnce(&mut SavedReport)) {
        let _writing = self.writing.lock();
        let before = self.get();
        let mut saved = before.clone();
        change(&mut saved);
        if saved == before {
            return;
        }
        let encoded = serde_json::to_vec(&saved);
        *self.saved.lock() = saved;
        if let Err(error) = write_json(&self.path, encoded) {
            tracing::warn!(
                error,
                "cannot save the stream's gaps and backup request; they will be lost if the agent restarts"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gaps_survive_a_restart_but_not_a_reset() {
        let dir = tempfile::tempdir().unwrap();
        let file = SavedFile::load(dir.path());
        let gap = |from, to| Gap {
            from,
            to,
            reason: "resynchronised".into(),
        };
        file.update(|saved| (0..=500).for_each(|from| saved.add_gap(gap(from, from + 1))));
        file.update(|saved| saved.add_gap(gap(500, 600)));
        let file = SavedFile::load(dir.path());
        assert!(!file.use_generation(0));
        let gaps = file.get().gaps;
        assert_eq!(
            (gaps.len(), &gaps[0], &gaps[499]),
            (STREAM_GAPS_MAX, &gap(0, 2), &gap(500, 600))
        );
        assert!(file.use_generation(1));
        assert!(SavedFile::load(dir.path()).get().gaps.is_empty());
    }
}
