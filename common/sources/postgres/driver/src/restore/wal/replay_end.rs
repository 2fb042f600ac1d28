//! Detects WAL replay that ended too early.
//!
//! A server without a recovery target treats the first unreadable record as the end of the WAL, and promotes. So the
//! position where replay ended is compared with the last commit that the server was given.

use super::wal_tablespaces::{segments_to_replay, survey_segment};
use crate::restore::{DataDir, Started, error::PostgresError};
use holdfast_postgres::{Lsn, SegmentSize, WalSurvey};
use holdfast_restore::Result;

/// The reason in a timeline history file when replay ran out of WAL. PostgreSQL does not translate it.
const NO_TARGET_REASON: &str = "no recovery target specified";

/// The start of the last commit record in `pg_wal`. Call this before starting the server, which recycles segments.
pub(crate) fn last_commit(dir: &DataDir, size: SegmentSize) -> Result<Option<Lsn>> {
    let wal = dir.wal()?;
    for segment in segments_to_replay(wal.names("")?, size).into_iter().rev() {
        let mut survey = WalSurvey::default();
        if let Some(file) = wal.file(&segment.to_string())? {
            survey_segment(&mut survey, segment, Ok(file))?;
        }
        if let Some(commit) = survey.last_chained_commit() {
            return Ok(Some(commit));
        }
    }
    Ok(None)
}

/// Fails if the server ran out of WAL before `last_commit`.
pub(crate) fn check(started: Started, last_commit: Option<Lsn>) -> Result<Started> {
    match last_commit {
        Some(commit) if started.reason.as_deref() == Some(NO_TARGET_REASON) && started.lsn <= commit => {
            Err(PostgresError::EndedEarly {
                at: started.lsn,
                commit,
            }
            .into())
        }
        _ => Ok(started),
    }
}
