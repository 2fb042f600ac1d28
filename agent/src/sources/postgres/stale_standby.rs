//! Whether a standby that follows nobody is still at what its cluster is: its files of last week would make a snapshot of today.
//!
//! Times of its own say little, since a primary may be idle. The archive knows what the cluster wrote since.

use crate::{
    error::{AgentError, Result},
    remote::data_client,
};
use holdfast_core::{ErrorKind, SourceRef};
use holdfast_net::{Fault, client::Connection};
use holdfast_postgres::Segment;
use holdfast_proto::v1::{self, BrowseJournalRequest, JournalFile};
use std::time::Duration;

/// WAL that was archived longer ago than this should have been replayed: a standby that lives on the archive alone is a few
/// segments behind, and catches up.
const BEHIND_MAX: Duration = Duration::from_secs(60 * 60);

/// Refuses a standby that is at that segment and gets no WAL, if the archive has had more of it for long; `now` is the catalog's.
///
/// # Errors
/// `Conflict` then; otherwise when no controller answers.
pub async fn refuse(connection: &Connection, source: &SourceRef, at: Segment, now: u64) -> Result<()> {
    let request = BrowseJournalRequest {
        source: Some(v1::SourceRef {
            agent: source.agent.to_string(),
            source: source.source.to_string(),
        }),
        after: at.to_string(),
        generation: None,
    };
    let answer = data_client(connection.clone()).browse_journal(request).await;
    let files = answer.map_err(Fault::from)?.into_inner().files;
    let Some(missed) = missed(at, &files, now) else {
        return Ok(());
    };
    let since = i64::try_from(missed.kept_at).ok();
    let since = since.and_then(|at| jiff::Timestamp::from_millisecond(at).ok());
    Err(AgentError::Server {
        action: "back up the standby",
        message: format!(
            "it is not replicating and is behind its cluster: it has replayed to {at}, but {} was archived{}. A \
             backup would be mistaken for the current state. Fix replication (see the standby's log) and let it \
             catch up, or back up another server of the cluster with --agent NAME",
            missed.name,
            since.map_or_else(String::new, |since| format!(" at {since:.0}"))
        ),
        kind: ErrorKind::Conflict,
    })
}

/// The first segment behind `at` that was archived long ago.
fn missed(at: Segment, files: &[JournalFile], now: u64) -> Option<&JournalFile> {
    let long_ago = now.saturating_sub(u64::try_from(BEHIND_MAX.as_millis()).unwrap_or(u64::MAX));
    files.iter().find(|file| {
        // A later timeline may begin with segments that this one had.
        let segment = Segment::parse(&file.name, at.size());
        segment.is_ok_and(|segment| segment.number() > at.number()) && file.kept_at < long_ago
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_postgres::SegmentSize;

    const HOUR: u64 = 60 * 60 * 1000;
    const NOW: u64 = 1000 * HOUR;

    fn missed_of(files: &[(&str, u64)]) -> Option<String> {
        let at = Segment::parse("000000020000000000000010", SegmentSize::MIN).unwrap();
        let file = |(name, hours): &(&str, u64)| JournalFile {
            name: (*name).to_owned(),
            kept_at: NOW - hours * HOUR,
            ..JournalFile::default()
        };
        let files: Vec<_> = files.iter().map(file).collect();
        missed(at, &files, NOW).map(|file| file.name.clone())
    }

    #[test]
    fn a_standby_lacks_what_was_archived_long_ago_behind_its_segment() {
        let next = "000000020000000000000011";
        assert_eq!(missed_of(&[(next, 100)]).as_deref(), Some(next));
        // Its cluster went on along another timeline.
        let other = "000000030000000000000012";
        let switched = [("000000030000000000000010", 100), (other, 99)];
        assert_eq!(missed_of(&switched).as_deref(), Some(other));
    }

    #[test]
    fn an_idle_cluster_and_one_that_wrote_just_now_are_no_reason() {
        assert_eq!(missed_of(&[]), None);
        assert_eq!(missed_of(&[("000000020000000000000011", 0)]), None);
        assert_eq!(
            missed_of(&[
                ("000000020000000000000010.00000028.backup", 100),
                ("000000020000000000000010.partial", 100),
                ("00000003.history", 100),
                ("000000030000000000000010", 100),
            ]),
            None
        );
    }
}
