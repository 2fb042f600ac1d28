//! Determines whether a source has WAL waiting in an agent's spool, from the catalog's spool records and the agents'
//! current reports.
//!
//! The catalog (`journal.tails`) and the protocol (`JournalTail`) call a spool record a tail. Its *mark* is a random ID
//! that ties it to one spool, and a `Queue` is an agent's report on that spool.
//!
//! **Architecture invariant.** A journal is reported as complete only after every agent whose spool may hold more WAL
//! has been asked and has replied that the spool is empty. An earlier report does not count, because the agent may have
//! spooled WAL since.

use crate::{
    catalog::{CatalogView, Queries, model::SpoolRecord},
    error::{Error, Result},
    fleet::{Fleet, queue_of},
};
use holdfast_core::{Name, SourceRef, count_of};
use holdfast_proto::v1::{JournalTail, Queue};

/// Returns the current state of each recorded spool of the source, by asking its agent. The spool of `requester` is
/// omitted, because that agent has already checked it.
pub(crate) async fn query_spools(
    view: &CatalogView,
    fleet: &dyn Fleet,
    source: &SourceRef,
    requester: Option<&Name>,
) -> Result<Vec<JournalTail>> {
    let journal = view.source(source)?.and_then(|source| source.journal);
    let mut spools = Vec::new();
    for record in journal.map(|journal| journal.tails).unwrap_or_default() {
        let report = fleet.ask_queues(&record.agent).await;
        let queue =
            queue_of(report.as_ref(), &record.agent, source).filter(|queue| queue.mark == record.mark[..]);
        let is_own = requester == Some(&record.agent);
        if is_own && queue.is_some() {
            continue;
        }
        let state = spool_state(report.is_some(), queue);
        spools.push(to_wire(record, state));
    }
    Ok(spools)
}

/// Returns the marks of the agent's recorded spools that it does not report any more. An operator may abandon these.
///
/// # Errors
/// `Conflict` if the agent reports that it still has the only recorded spool.
pub(crate) async fn lost_spool_marks(
    view: &CatalogView,
    fleet: &dyn Fleet,
    source: &SourceRef,
    agent: &Name,
) -> Result<Vec<[u8; 16]>> {
    let journal = view.source(source)?.and_then(|source| source.journal);
    let records = journal.map(|journal| journal.tails).unwrap_or_default();
    let mut records = records
        .into_iter()
        .filter(|record| record.agent == *agent)
        .peekable();
    if records.peek().is_none() {
        return Ok(Vec::new());
    }
    // A host that joined again may have a new spool in addition to the lost one.
    let report = fleet.ask_queues(agent).await;
    let reported_mark = queue_of(report.as_ref(), agent, source).map(|queue| &queue.mark[..]);
    let lost = records
        .map(|record| record.mark)
        .filter(|mark| reported_mark != Some(&mark[..]));
    let lost: Vec<[u8; 16]> = lost.collect();
    if lost.is_empty() {
        return Err(Error::conflict(format!(
            "agent {agent} is connected and has that spool; it uploads the pending WAL automatically"
        )));
    }
    Ok(lost)
}

fn to_wire(record: SpoolRecord, (is_open, reason): (bool, String)) -> JournalTail {
    let SpoolRecord {
        agent,
        incarnation: _,
        mark: _,
        opened_at,
    } = record;
    JournalTail {
        agent: agent.to_string(),
        opened_at,
        is_open,
        why: reason,
    }
}

/// Returns whether an agent's spool may hold WAL, and the reason. `queue` is the agent's report on that spool, if it
/// has one.
fn spool_state(has_answered: bool, queue: Option<&Queue>) -> (bool, String) {
    let Some(queue) = queue else {
        let reason = if has_answered {
            "the agent no longer has that spool: its state was lost, or its host joined again"
        } else {
            "the agent is offline, so the content of its spool is unknown"
        };
        return (true, reason.into());
    };
    match (queue.spool_files, queue.aside_files) {
        (0, 0) => (false, "its spool is empty".into()),
        (pending, 0) => (
            true,
            format!(
                "its spool has {pending}",
                pending = count_of(pending, "pending file")
            ),
        ),
        (pending, aside) => (
            true,
            format!(
                "its spool has {pending} and {aside} set aside",
                pending = count_of(pending, "pending file"),
                aside = count_of(aside, "damaged or rejected file")
            ),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_proto::v1::QueueReport;

    #[test]
    fn spool_is_closed_only_if_the_agent_reports_it_empty() {
        let queue = |spool_files, aside_files| Queue {
            spool_files,
            aside_files,
            ..Queue::default()
        };
        assert!(spool_state(false, None).0);
        assert!(spool_state(true, None).0);
        assert!(spool_state(true, Some(&queue(1, 0))).0);
        assert!(spool_state(true, Some(&queue(0, 1))).0);
        assert!(!spool_state(true, Some(&queue(0, 0))).0);
    }

    #[test]
    fn own_source_is_not_confused_with_a_member_source() {
        let report = QueueReport {
            question: 0,
            standbys: Vec::new(),
            followers: Vec::new(),
            unapplied: Vec::new(),
            instant_restores: Vec::new(),
            queues: [("main", 1), ("db1/main", 2)]
                .map(|(source, spool_files)| Queue {
                    source: source.into(),
                    spool_files,
                    ..Queue::default()
                })
                .into(),
            shared_epochs: Default::default(),
        };
        let files = |agent: &str, source: &str| {
            queue_of(Some(&report), &agent.parse().unwrap(), &source.parse().unwrap())
                .map(|queue| queue.spool_files)
        };
        assert_eq!(files("db2", "db2/main"), Some(1));
        assert_eq!(files("db2", "db1/main"), Some(2));
        assert_eq!(files("db2", "db3/main"), None);
    }
}
