//! A server without a target takes the first record that it cannot read for the end of its WAL, and promotes. So where it ended is
//! compared with the last commit that it was given.

use super::wal_tablespaces::{look_through, replayed};
use crate::{
    Result,
    error::postgres::PostgresError,
    kinds::postgres::{DataDir, Started},
};
use holdfast_postgres::{Lsn, SegmentSize, WalSurvey};

/// The reason in a timeline's history when replay ran out of WAL; servers do not translate it.
const NO_TARGET: &str = "no recovery target specified";

/// Where the last commit in `pg_wal` begins. To be asked before the server starts, which recycles segments.
pub(crate) fn last_commit(dir: &DataDir, size: SegmentSize) -> Result<Option<Lsn>> {
    let wal = dir.wal()?;
    for segment in replayed(wal.names("")?, size).into_iter().rev() {
        let mut survey = WalSurvey::default();
        if let Some(file) = wal.file(&segment.to_string())? {
            look_through(&mut survey, segment, Ok(file))?;
        }
        if let Some(commit) = survey.last_chained_commit() {
            return Ok(Some(commit));
        }
    }
    Ok(None)
}

/// Fails if a server ran out of WAL before that commit.
pub(crate) fn check(started: Started, last_commit: Option<Lsn>) -> Result<Started> {
    match last_commit {
        Some(commit) if started.reason.as_deref() == Some(NO_TARGET) && started.lsn <= commit => {
            Err(PostgresError::EndedEarly {
                at: started.lsn,
                commit,
            }
            .into())
        }
        _ => Ok(started),
    }
}
