//! Whether WAL of a source may wait in an agent's spool: what the catalog noted, and what the agents say now.
//!
//! **Architecture invariant.** A journal is called complete only when each agent whose spool may hold more of it has said, after
//! it was asked, that there is nothing. Its word from before the question does not count: it may have taken WAL in since.

use crate::{
    catalog::{CatalogView, Queries, model::Tail},
    error::{Error, Result},
    fleet::{Fleet, queue_of},
};
use holdfast_core::{ErrorKind, Name, SourceRef, count_of};
use holdfast_proto::v1::{JournalTail, Queue};

/// The tails of a source's journal, each agent asked now. One that asks itself has looked into its own spool.
pub(crate) async fn ask(
    view: &CatalogView,
    fleet: &dyn Fleet,
    source: &SourceRef,
    asking: Option<&Name>,
) -> Result<Vec<JournalTail>> {
    let journal = view.source(source)?.and_then(|source| source.journal);
    let mut tails = Vec::new();
    for tail in journal.map(|journal| journal.tails).unwrap_or_default() {
        let report = fleet.ask_queues(&tail.agent).await;
        let queue =
            queue_of(report.as_ref(), &tail.agent, source).filter(|queue| queue.mark == tail.mark[..]);
        let is_own = asking == Some(&tail.agent);
        if is_own && queue.is_some() {
            continue;
        }
        let state = judge(report.is_some(), queue);
        tails.push(to_wire(tail, state));
    }
    Ok(tails)
}

/// Marks of spools of that agent that may be given up.
///
/// # Errors
/// `Conflict` when the agent shows the only one: then it is there.
pub(crate) async fn to_give_up(
    view: &CatalogView,
    fleet: &dyn Fleet,
    source: &SourceRef,
    agent: &Name,
) -> Result<Vec<[u8; 16]>> {
    let journal = view.source(source)?.and_then(|source| source.journal);
    let tails = journal.map(|journal| journal.tails).unwrap_or_default();
    let mut tails = tails.into_iter().filter(|tail| tail.agent == *agent).peekable();
    if tails.peek().is_none() {
        return Ok(Vec::new());
    }
    // A host that was joined anew may have a spool of its own beside the one that was lost.
    let report = fleet.ask_queues(agent).await;
    let shown = queue_of(report.as_ref(), agent, source).map(|queue| &queue.mark[..]);
    let lost = tails
        .map(|tail| tail.mark)
        .filter(|mark| shown != Some(&mark[..]));
    let lost: Vec<[u8; 16]> = lost.collect();
    if lost.is_empty() {
        let text = format!(
            "agent {agent} is connected and has that spool; it uploads the pending WAL automatically"
        );
        return Err(Error::refused(ErrorKind::Conflict, text));
    }
    Ok(lost)
}

fn to_wire(tail: Tail, (is_open, why): (bool, String)) -> JournalTail {
    let Tail {
        agent,
        incarnation: _,
        mark: _,
        opened_at,
    } = tail;
    JournalTail {
        agent: agent.to_string(),
        opened_at,
        is_open,
        why,
    }
}

/// Whether an agent's spool may hold something, and how that is known.
fn judge(has_answered: bool, queue: Option<&Queue>) -> (bool, String) {
    let Some(queue) = queue else {
        let why = if has_answered {
            "the agent no longer has that spool: its state was lost, or its host joined again"
        } else {
            "the agent is offline, so the content of its spool is unknown"
        };
        return (true, why.into());
    };
    match (queue.spool_files, queue.aside_files) {
        (0, 0) => (false, "its spool is empty".into()),
        (waiting, 0) => (
            true,
            format!(
                "its spool has {waiting}",
                waiting = count_of(waiting, "pending file")
            ),
        ),
        (waiting, aside) => (
            true,
            format!(
                "its spool has {waiting} and {aside} set aside",
                waiting = count_of(waiting, "pending file"),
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
    fn only_an_answer_that_says_empty_closes_a_tail() {
        let queue = |spool_files, aside_files| Queue {
            spool_files,
            aside_files,
            ..Queue::default()
        };
        assert!(judge(false, None).0);
        assert!(judge(true, None).0);
        assert!(judge(true, Some(&queue(1, 0))).0);
        assert!(judge(true, Some(&queue(0, 1))).0);
        assert!(!judge(true, Some(&queue(0, 0))).0);
    }

    #[test]
    fn an_agents_own_source_is_not_taken_for_that_of_which_it_is_a_member() {
        let report = QueueReport {
            question: 0,
            standbys: Vec::new(),
            followers: Vec::new(),
            unapplied: Vec::new(),
            queues: [("main", 1), ("db1/main", 2)]
                .map(|(source, spool_files)| Queue {
                    source: source.into(),
                    spool_files,
                    ..Queue::default()
                })
                .into(),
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
