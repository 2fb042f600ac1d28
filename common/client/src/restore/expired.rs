//! Explains that a PostgreSQL recovery needs WAL which retention has deleted.

use crate::{format::short_time, journal::Journal};
use holdfast_core::{Result, SourceRef, UnixMillis, fault::not_found};
use holdfast_driver_postgres::restore::{
    Backup, PostgresError, RecoverTo, RecoveryTarget, find_recovery_path,
};
use holdfast_restore::{RestoreError, Snapshot};

/// The length of a segment's name.
const SEGMENT_NAME_LEN: usize = 24;

/// The WAL that retention has deleted from a journal.
pub(super) struct ExpiredWal {
    /// The first and last segment of each range.
    ranges: Vec<(String, String)>,
    /// When the first segment after the last range was archived.
    retained_since: Option<UnixMillis>,
}

impl ExpiredWal {
    /// Returns `None` if nothing has expired.
    pub fn of(journal: &Journal) -> Option<Self> {
        let last = journal.deleted.iter().map(|(_, last)| last).max()?;
        let later = journal
            .files
            .iter()
            .filter(|file| file.name.len() == SEGMENT_NAME_LEN && file.name > *last);
        Some(Self {
            ranges: journal.deleted.clone(),
            retained_since: later.map(|file| file.kept_millis).min(),
        })
    }

    /// Fails if the recovery stops at an expired segment. The restore itself reports any other obstacle.
    pub async fn check(&self, source: &SourceRef, base: &Snapshot, to: &RecoverTo) -> Result<()> {
        let clear = &base.root().clear;
        if to.recovery.target == RecoveryTarget::Immediate
            || self.retained_since.is_some_and(|since| since < clear.started_at)
        {
            return Ok(());
        }
        let Some(backup) = Backup::find(base).await? else {
            return Ok(());
        };
        let error = find_recovery_path(to, &backup).await.err();
        let Some(PostgresError::WalMissing { missing, .. }) = error.as_ref().and_then(RestoreError::downcast)
        else {
            return Ok(());
        };
        // The description starts with the first missing segment.
        let segment = missing.get(..SEGMENT_NAME_LEN).unwrap_or_default();
        if !self
            .ranges
            .iter()
            .any(|(first, last)| (first.as_str()..=last.as_str()).contains(&segment))
        {
            return Ok(());
        }
        let text = format!("the WAL needed to reach the target has expired under the policy of {source}");
        Err(not_found(text).with_hint(format!(
            "choose a snapshot and a target within the recovery window; \
             without a target, {source}@{} restores the state of {}",
            clear.snapshot,
            short_time(clear.finished_at)
        )))
    }
}
