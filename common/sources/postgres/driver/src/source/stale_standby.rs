//! Detects a standby that is not replicating and has fallen behind its primary. A backup of it would present old data
//! as current.
//!
//! The standby's own timestamps prove little, because the primary may be idle. The WAL archive shows whether the
//! primary has written WAL that the standby has not replayed.

use holdfast_core::{ErrorKind, Result, SourceRef, fault};
use holdfast_engine::{journal::wire, remote::data_client};
use holdfast_net::{client::Connection, status::from_status};
use holdfast_postgres::Segment;
use holdfast_proto::v1::{BrowseJournalRequest, JournalFile};
use std::time::Duration;

/// WAL that was archived longer ago than this should have been replayed. A standby that is fed only from the archive
/// lags by a few segments, but catches up.
const BEHIND_MAX: Duration = Duration::from_secs(60 * 60);

/// Rejects a non-replicating standby that is replaying the segment `at`, if a later segment was archived long ago.
/// `now` is the catalog's time, in milliseconds.
///
/// # Errors
/// `Conflict` if the standby is stale; another error if no controller responds.
pub async fn reject_if_stale(
    connection: &Connection,
    source: &SourceRef,
    at: Segment,
    now: u64,
) -> Result<()> {
    let request = BrowseJournalRequest {
        source: Some(wire(source)),
        after: at.to_string(),
        generation: None,
    };
    let response = data_client(connection.clone()).browse_journal(request).await;
    let files = response.map_err(from_status)?.into_inner().files;
    let Some(missed) = first_overdue_segment(at, &files, now) else {
        return Ok(());
    };
    let archived_at = holdfast_core::timestamp(missed.kept_at);
    Err(fault::server(
        ErrorKind::Conflict,
        "back up the standby",
        format!(
            "it is not replicating and is behind its cluster: it has replayed to {at}, but {} was archived{}. A \
             backup would be mistaken for the current state. Fix replication (see the standby's log) and let it \
             catch up, or back up another server of the cluster with --agent NAME",
            missed.name,
            archived_at.map_or_else(String::new, |archived_at| format!(" at {archived_at:.0}"))
        ),
    ))
}

/// The first segment after `at` that was archived more than `BEHIND_MAX` ago. A file's `kept_at` is the time when it
/// was archived.
fn first_overdue_segment(at: Segment, files: &[JournalFile], now: u64) -> Option<&JournalFile> {
    let cutoff = now.saturating_sub(u64::try_from(BEHIND_MAX.as_millis()).unwrap_or(u64::MAX));
    files.iter().find(|file| {
        // Compare segment numbers, because a later timeline may begin with segments that the standby already has.
        let segment = Segment::parse(&file.name, at.size());
        segment.is_ok_and(|segment| segment.number() > at.number()) && file.kept_at < cutoff
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_postgres::SegmentSize;

    const HOUR: u64 = 60 * 60 * 1000;
    const NOW: u64 = 1000 * HOUR;

    /// The overdue file for a standby at segment 0x10 of timeline 2, given each archived file's name and age in hours.
    fn overdue_name(files: &[(&str, u64)]) -> Option<String> {
        let at = Segment::parse("000000020000000000000010", SegmentSize::MIN).unwrap();
        let file = |(name, hours): &(&str, u64)| JournalFile {
            name: (*name).to_owned(),
            kept_at: NOW - hours * HOUR,
            ..JournalFile::default()
        };
        let files: Vec<_> = files.iter().map(file).collect();
        first_overdue_segment(at, &files, NOW).map(|file| file.name.clone())
    }

    #[test]
    fn later_segment_archived_long_ago_is_overdue() {
        let next = "000000020000000000000011";
        assert_eq!(overdue_name(&[(next, 100)]).as_deref(), Some(next));
        // The cluster continued on another timeline.
        let other = "000000030000000000000012";
        let switched = [("000000030000000000000010", 100), (other, 99)];
        assert_eq!(overdue_name(&switched).as_deref(), Some(other));
    }

    #[test]
    fn idle_cluster_and_recent_wal_are_not_overdue() {
        assert_eq!(overdue_name(&[]), None);
        assert_eq!(overdue_name(&[("000000020000000000000011", 0)]), None);
        assert_eq!(
            overdue_name(&[
                ("000000020000000000000010.00000028.backup", 100),
                ("000000020000000000000010.partial", 100),
                ("00000003.history", 100),
                ("000000030000000000000010", 100),
            ]),
            None
        );
    }
}
