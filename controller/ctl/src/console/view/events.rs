//! Searches a source for likely accidents, for its page, and remembers them for the restore and undo pages.

use super::format;
use crate::{
    cluster::Cluster,
    commands::{events::EventRow, undo::files_to_retry},
};
use holdfast_core::{Result, SourceRef, UnixMillis, fault::internal};
use holdfast_job::event::EventId;
use holdfast_restore::events::Query;
use minijinja::{Value, context, value::Serde};
use parking_lot::Mutex;
use serde::Serialize;
use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};
use tokio::sync::Semaphore;

/// A search stops after this time, so that the page can show its results before the request times out.
const TIME_LIMIT: Duration = Duration::from_secs(90);
/// Maximum number of events on the page. Older ones are omitted.
const SHOWN_MAX: usize = 200;
/// Limits the number of concurrent searches. Additional searches wait.
static SEARCHES: Semaphore = Semaphore::const_new(2);
/// Maximum number of events in `FOUND`.
const REMEMBERED_MAX: usize = 5 * SHOWN_MAX;
/// The source, ID and template values of the events of the latest searches. An ID alone does not reveal what happened.
static FOUND: Mutex<VecDeque<(String, String, Value)>> = Mutex::new(VecDeque::new());

/// The result of a search.
#[derive(Serialize)]
pub(in crate::console) struct Events {
    /// Newest first.
    pub(in crate::console) items: Vec<Item>,
    omitted: usize,
    scanned: Option<(UnixMillis, UnixMillis)>,
    not_scanned: Vec<String>,
    scope: Option<&'static str>,
}

#[derive(Serialize)]
pub(in crate::console) struct Item {
    id: EventId,
    /// The query parameter that makes the restore form stop before the event.
    pub(in crate::console) target: String,
    pub(in crate::console) at: UnixMillis,
    is_undoable: bool,
    /// The file that lists the conflicts which an undo has skipped.
    retry: Option<String>,
    is_recoverable: bool,
    /// The kind, name and size of each damage.
    pub(in crate::console) lines: Vec<[String; 3]>,
}

/// The time and the lines of an event, if a recent search has found it.
pub(in crate::console) fn describe(source: &str, id: &str) -> Option<Value> {
    let found = FOUND.lock();
    let event = found.iter().find(|event| event.0 == source && event.1 == id);
    event.map(|event| event.2.clone())
}

/// Searches the last `days`, or does nothing if it is zero.
pub(in crate::console) async fn search(
    cluster: &Cluster,
    source: &SourceRef,
    days: u16,
) -> Result<Option<Events>> {
    if days == 0 {
        return Ok(None);
    }
    let query = Query {
        since: format::now().saturating_sub(u64::from(days) * super::history::DAY),
        until: UnixMillis::MAX,
        threshold: None,
        deadline: Some(Instant::now() + TIME_LIMIT),
    };
    let (cluster, searched) = (cluster.for_request(), source.clone());
    let permit = SEARCHES.acquire().await;
    // A search cannot be cancelled, so its task holds the permit even if the browser leaves.
    let task = tokio::spawn(async move {
        let _permit = permit;
        holdfast_client::events::list(&cluster, &searched, query).await
    });
    let findings = task
        .await
        .map_err(|error| internal(format!("the search failed: {error}")))??;
    let rows = EventRow::all(&findings);
    let items = rows.iter().rev().take(SHOWN_MAX).map(|row| Item {
        id: row.id,
        target: match row.id {
            EventId::Files(snapshot) => format!("snapshot={snapshot}"),
            id => format!("before={id}"),
        },
        at: row.millis,
        is_undoable: row.is_undoable() && !row.needs_url(),
        retry: files_to_retry(row.id, &row.conflicts).into_iter().next(),
        is_recoverable: row.is_recoverable(),
        lines: row.lines(),
    });
    let items: Vec<Item> = items.collect();
    remember(source, &items);
    Ok(Some(Events {
        items,
        omitted: rows.len().saturating_sub(SHOWN_MAX),
        scanned: findings.scanned(),
        not_scanned: findings.omissions(),
        scope: findings.scope(),
    }))
}

fn remember(source: &SourceRef, items: &[Item]) {
    let mut found = FOUND.lock();
    for item in items {
        let view = context! { at => item.at, lines => Serde(&item.lines) };
        found.push_front((source.to_string(), item.id.to_string(), view));
    }
    found.truncate(REMEMBERED_MAX);
}
