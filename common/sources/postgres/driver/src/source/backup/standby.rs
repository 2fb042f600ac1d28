//! The parts of a physical backup that are specific to a standby.
//!
//! A standby writes no WAL record at the end of a backup. PostgreSQL recovery relies on `pg_control` instead: the files
//! are consistent once replay reaches its minimum recovery position. A standby raises that position before it writes a
//! newer page, so `pg_control` must be read after all pages.
//!
//! Only a primary switches WAL segments. The last segment is therefore copied as it is in `pg_wal`: valid up to the end
//! of the backup, and followed by stale data. Starting the backup needs no wait, because a standby starts it at a
//! checkpoint that it has already replayed.
//!
//! Sources: "Making a Base Backup Using the Low Level API" in the PostgreSQL documentation, and tests of how servers
//! handle such backups (`agent/tests/postgres/standby.rs`).

use super::BackupContext;
use crate::source::{
    Finding,
    session::{Session, column},
};
use holdfast_core::{ErrorKind, Fault, Result, fault};
use holdfast_postgres::{ControlFile, DbState, Lsn, Segment, SegmentSize, TimelineId};
use std::time::Duration;

/// How often the server is checked for a promotion, after which any further reading is wasted.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const ACTION: &str = "back up the standby";
/// A standby that receives no WAL and has seen no activity for this long is probably stale, because few clusters are
/// idle for that long.
const INACTIVITY_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// What `check` and backups report about a standby without a WAL receiver.
pub(crate) const NOT_RECEIVING: &str =
    "the server is a standby that receives no WAL from a primary, so it may lack recent commits";

/// Queries whether the standby receives WAL, its replay position, its timeline and its WAL segment size.
const POSITION_QUERY: &str = "SELECT EXISTS (SELECT FROM pg_stat_wal_receiver), pg_last_wal_replay_lsn()::text, \
    greatest(timeline_id, min_recovery_end_timeline), current_setting('wal_segment_size') \
    FROM pg_control_checkpoint(), pg_control_recovery()";
/// Queries whether the standby receives WAL, and the age in seconds and the time of its last activity. That is the last
/// replayed transaction, or a checkpoint if no transaction has ended since the standby started.
const LAST_ACTIVITY_QUERY: &str = "SELECT EXISTS (SELECT FROM pg_stat_wal_receiver), \
    extract(epoch FROM clock_timestamp() - seen)::int8, to_char(seen AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI') \
    FROM (SELECT greatest(pg_last_xact_replay_timestamp(), checkpoint_time) AS seen FROM pg_control_checkpoint()) AS last";

/// Fails if a server that was a standby when the backup began has been promoted.
pub(super) async fn check_not_promoted(session: &Session) -> Result<()> {
    let row = session.row(ACTION, "SELECT pg_is_in_recovery()", &[]).await?;
    if column(&row, 0)? {
        Ok(())
    } else {
        Err(promoted_error())
    }
}

/// Returns the segment that a standby is replaying, if no other server sends it WAL. Such a standby either replays from
/// an archive or has lost its primary.
pub(crate) async fn segment_if_disconnected(session: &Session) -> Result<Option<Segment>> {
    let row = session.row(ACTION, POSITION_QUERY, &[]).await?;
    // Continue only if there is a replay position and no WAL receiver.
    let (Some(lsn), false) = (column::<Option<&str>>(&row, 1)?, column(&row, 0)?) else {
        return Ok(None);
    };
    let timeline = u32::try_from(column::<i32>(&row, 2)?)
        .ok()
        .and_then(TimelineId::new);
    let size = SegmentSize::from_setting(column(&row, 3)?)?;
    let lsn: Lsn = lsn.parse()?;
    Ok(timeline.map(|timeline| size.segment_at(timeline, lsn)))
}

/// Returns a warning if the standby may be stale, judging only by its own timestamps. The WAL archive, if there is one,
/// allows a definite check.
pub(super) async fn staleness_warning(session: &Session) -> Result<Option<String>> {
    let row = session.row(ACTION, LAST_ACTIVITY_QUERY, &[]).await?;
    Ok(describe_staleness(
        column(&row, 0)?,
        column(&row, 1)?,
        column(&row, 2)?,
    ))
}

/// Returns the warning for a standby that receives no WAL and has long been inactive. `age` is the time since the last
/// activity in seconds. It can be negative if the clocks of the two servers differ.
fn describe_staleness(is_receiving: bool, age: i64, last_activity: &str) -> Option<String> {
    let is_inactive = u64::try_from(age).is_ok_and(|age| age > INACTIVITY_MAX.as_secs());
    (is_inactive && !is_receiving).then(|| {
        format!(
            "the standby is not replicating, and its latest data is from {last_activity} UTC: the backup is out of date \
             unless nothing was written since. Check the standby's log to see why it receives no WAL"
        )
    })
}

/// Waits until the server is no longer a standby or cannot be queried, and returns the error.
pub(super) async fn wait_for_promotion(session: &Session) -> Fault {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Err(error) = check_not_promoted(session).await {
            return error;
        }
    }
}

/// Returns the end position of the backup from `pg_control`, which was read after all other files.
pub(super) fn backup_end_lsn(control: &ControlFile, timeline: TimelineId, start: Lsn) -> Result<Lsn> {
    let recovery = &control.recovery;
    if control.state != DbState::InArchiveRecovery {
        return Err(promoted_error());
    }
    if recovery.min_timeline != Some(timeline) || control.checkpoint.timeline != timeline {
        return Err(conflict_error(format!(
            "it switched from timeline {timeline} to a new timeline during the backup; run the backup again \
             after a checkpoint on the new timeline"
        )));
    }
    if recovery.min_lsn <= start || !recovery.backup_start.is_zero() {
        return Err(conflict_error(format!(
            "its pg_control shows that it has not replayed WAL beyond the backup start at {start}; run the \
             backup again when it has"
        )));
    }
    Ok(recovery.min_lsn)
}

/// Returns the message for a WAL segment that the backup needs but that has been removed.
pub(super) fn missing_wal_message(name: &str) -> String {
    format!(
        "WAL segment {name}, which the backup needs, has been removed. If the server was promoted during the \
         backup, run the backup again. Otherwise, raise max_slot_wal_keep_size on the server (or set it to -1), \
         and ensure that nothing else removes files from pg_wal"
    )
}

fn promoted_error() -> Fault {
    conflict_error(
        "it was promoted during the backup, so the files span two timelines and were discarded; run the backup \
         again to use the new timeline"
            .into(),
    )
}

fn conflict_error(message: String) -> Fault {
    fault::server(ErrorKind::Conflict, ACTION, message)
}

/// Returns a finding if the only server of a streamed source is a standby, because only a primary is streamed.
pub(crate) async fn streaming_finding(request: &BackupContext) -> Result<Option<Finding>> {
    let session = Session::open(&request.settings, &request.cancel).await?;
    let row = session
        .last_row("query the server's role", "SELECT pg_is_in_recovery()")
        .await?;
    Ok(column::<bool>(&row, 0)?.then(|| Finding::problem("streaming", "the server is a standby, and only a primary is streamed", "set `connection` in agent.toml to the primary, or to an address that follows a failover, or list all hosts")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Lsn = Lsn(0x300_0028);

    fn timeline(number: u32) -> TimelineId {
        TimelineId::new(number).unwrap()
    }

    /// Returns the control file of a standby that has replayed up to 0/4000000.
    fn control() -> ControlFile {
        let mut bytes = include_bytes!("../../../../tests/golden/pg_control-15.bin").to_vec();
        // Pad the file with zeros, as the server does.
        bytes.resize(holdfast_postgres::CONTROL_FILE_LEN, 0);
        let mut control = ControlFile::decode(&bytes).unwrap();
        control.state = DbState::InArchiveRecovery;
        control.checkpoint.timeline = TimelineId::FIRST;
        control.recovery.min_lsn = Lsn(0x400_0000);
        control.recovery.min_timeline = Some(TimelineId::FIRST);
        control.recovery.backup_start = Lsn::ZERO;
        control
    }

    #[test]
    fn long_disconnected_standby_is_reported_as_stale() {
        let week = 7 * 24 * 60 * 60;
        let warning = describe_staleness(false, week, "2026-12-10 03:00").unwrap();
        assert!(warning.contains("from 2026-12-10 03:00 UTC"), "{warning}");
        // No warning if the primary is idle, the standby was only just disconnected, or the clocks differ.
        for (is_receiving, age) in [(true, week), (false, 60), (false, -5)] {
            assert_eq!(describe_staleness(is_receiving, age, ""), None);
        }
    }

    #[test]
    fn backup_ends_at_the_minimum_recovery_position() {
        let end = backup_end_lsn(&control(), TimelineId::FIRST, START).unwrap();
        assert_eq!(end, Lsn(0x400_0000));
    }

    #[test]
    fn backup_must_cover_one_range_of_one_timeline() {
        type Change = fn(&mut ControlFile);
        let changes: [(Change, &str); 5] = [
            (|control| control.state = DbState::InProduction, "promoted"),
            (
                |control| control.recovery.min_timeline = Some(timeline(2)),
                "to a new timeline",
            ),
            (
                |control| control.checkpoint.timeline = timeline(2),
                "to a new timeline",
            ),
            (|control| control.recovery.min_lsn = START, "not replayed"),
            (|control| control.recovery.backup_start = START, "not replayed"),
        ];
        for (change, expected) in changes {
            let mut control = control();
            change(&mut control);
            let error = backup_end_lsn(&control, TimelineId::FIRST, START).unwrap_err();
            assert_eq!(error.kind, ErrorKind::Conflict);
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
