//! Assembles the WAL that leads from a backup along the surviving history, which may continue in later generations of the
//! journal.

use crate::restore::{Backup, RecoverTo, WalJournal as _, error::PostgresError};
use holdfast_postgres::{Inheritance, Lineage, RecoveryTarget, TargetTimeline};
use holdfast_restore::{Journal, Result};

/// The record of a journal's timelines.
pub(super) fn lineage_of(journal: &Journal) -> Lineage {
    Lineage::new((journal.files().iter()).map(|(name, file)| (name.as_str(), file.kept_at)))
}

/// The successors of a journal that continue its history, each with what it inherits.
pub fn continuations(journal: &Journal) -> impl Iterator<Item = (&Journal, Inheritance)> {
    (journal.successors()).map_while(|later| Some((later, lineage_of(later).inheritance()?.0)))
}

impl RecoverTo {
    /// The generations through which the recovery continues. A requested timeline is one of the backup's own generation.
    fn continuations(&self) -> impl Iterator<Item = (&Journal, Inheritance)> {
        let is_followed = self.recovery.timeline == TargetTimeline::Latest
            && self.recovery.target != RecoveryTarget::Immediate;
        continuations(&self.journal).take_while(move |_| is_followed)
    }

    /// Whether a later generation has replaced the history that a backup is on.
    pub fn discards(&self, backup: &Backup) -> bool {
        (self.continuations()).any(|(_, inheritance)| backup.manifest.stop_lsn > inheritance.fork)
    }

    /// The same recovery with one journal, whose files include the streamed segments and the WAL of the continuations.
    pub(crate) fn assembled_for(&self, backup: &Backup) -> Result<Self> {
        if self.discards(backup) {
            return Err(PostgresError::Discarded.into());
        }
        let size = backup.manifest.wal_segment_size;
        let journal = (self.continuations()).fold(self.journal.clone(), |earlier, (later, inheritance)| {
            later.inheriting(&earlier, |name| inheritance.includes(name, size))
        });
        Ok(Self {
            recovery: self.recovery.clone(),
            journal: journal.with_streamed_segments(size),
        })
    }
}
