//! Sends an agent the list of sources to stream continuously, and limits the size of its reports about them.

use crate::{error::Result, jobs::Hub, raft::Catalog};
use holdfast_core::{Name, limits::PROBLEM_TEXT_MAX};
use holdfast_proto::v1::{FollowedSources, FollowerReport, controller_message::Body};
use std::time::Duration;

/// The pause before a list that could not be read or sent is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of warnings, and of problems, kept from one report.
const TEXTS_MAX: usize = 8;
/// Maximum number of gaps kept from one report. The last ones are kept.
const GAPS_MAX: usize = 500;
/// Maximum number of standbys kept from one report.
const STANDBYS_MAX: usize = 16;

/// Sends the agent its list of followed sources, now and after each change. Returns when the catalog shuts down.
pub(super) async fn deliver(catalog: &Catalog, hub: &Hub, agent: &Name) {
    let mut applied = catalog.subscribe();
    let mut sent = None;
    loop {
        applied.borrow_and_update();
        let is_current = send(catalog, hub, agent, &mut sent)
            .await
            .unwrap_or_else(|error| {
                tracing::debug!(%agent, %error, "cannot list the sources to follow; will retry");
                false
            });
        if !is_current {
            tokio::time::sleep(RETRY_PAUSE).await;
        } else if applied.changed().await.is_err() {
            return;
        }
    }
}

/// Sends the list unless it equals `sent`. Returns whether the agent now has the current list.
async fn send(
    catalog: &Catalog,
    hub: &Hub,
    agent: &Name,
    sent: &mut Option<FollowedSources>,
) -> Result<bool> {
    if let Some(sent) = sent
        && hub.followed.for_agent(&catalog.view(), agent).await? == *sent
    {
        return Ok(true);
    }
    // An agent drops the replication slot of a source that is not listed, so it must never receive a deposed leader's
    // stale list. Unlike `view`, `read` confirms the leadership first.
    let view = catalog.read().await?;
    let list = hub.followed.for_agent(&view, agent).await?;
    let is_sent = hub.send(agent, Body::Follow(list.clone()));
    if is_sent {
        *sent = Some(list);
    }
    Ok(is_sent)
}

/// Shortens the lists and texts of a report.
pub(super) fn truncate_report(report: &mut FollowerReport) {
    report.warnings.truncate(TEXTS_MAX);
    report.problems.truncate(TEXTS_MAX);
    for periods in [&mut report.gaps, &mut report.uncertain] {
        periods.drain(..periods.len().saturating_sub(GAPS_MAX));
    }
    let node_texts = report.node.iter_mut().flat_map(|node| {
        node.standbys.truncate(STANDBYS_MAX);
        [&mut node.role, &mut node.name, &mut node.problem]
            .into_iter()
            .chain(&mut node.standbys)
    });
    let texts = [&mut report.source, &mut report.state, &mut report.detail]
        .into_iter()
        .chain(node_texts)
        .chain(&mut report.warnings)
        .chain(&mut report.problems)
        .chain(report.gaps.iter_mut().map(|gap| &mut gap.reason))
        .chain(report.uncertain.iter_mut().map(|period| &mut period.reason));
    for text in texts {
        *text = text.chars().take(PROBLEM_TEXT_MAX).collect();
    }
}
