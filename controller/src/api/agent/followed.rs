//! Sends an agent the list of sources to stream continuously, and receives its reports about them.

use crate::{
    catalog::{Actor, Command, Queries as _, stream_gaps::StreamGaps},
    error::Result,
    jobs::Hub,
    raft::Catalog,
    wire::reported_gap,
};
use holdfast_core::{
    Name, SourceRef,
    limits::{PROBLEM_TEXT_MAX, STREAM_GAPS_MAX},
};
use holdfast_proto::v1::{FollowedSources, FollowerReport, controller_message::Body};
use std::time::Duration;
use tokio::sync::watch;

/// The pause before a list that could not be read or sent is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a failure to store gaps.
const GAPS_RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Maximum number of warnings, and of problems, kept from one report.
const TEXTS_MAX: usize = 8;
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

/// Stores the new gaps of delayed streams in the catalog. Each report repeats them, so only the latest is needed.
pub(super) async fn record_gaps(
    catalog: &Catalog,
    agent: &Name,
    mut reports: watch::Receiver<Vec<FollowerReport>>,
) {
    while reports.changed().await.is_ok() {
        let latest = reports.borrow_and_update().clone();
        if let Err(error) = propose_gaps(catalog, agent, &latest).await {
            tracing::warn!(%agent, %error, "cannot record the gaps of a stream; will retry");
            tokio::time::sleep(GAPS_RETRY_PAUSE).await;
            reports.mark_changed();
        }
    }
}

async fn propose_gaps(catalog: &Catalog, agent: &Name, reports: &[FollowerReport]) -> Result<()> {
    for report in reports {
        if let Some(command) = gaps_command(catalog, agent, report)?
            && !catalog.is_short_of_space()
        {
            catalog
                .propose(Actor::Agent(agent.clone()), None, command)
                .await?;
        }
    }
    Ok(())
}

/// The command that stores what is new in a report, if anything is.
fn gaps_command(catalog: &Catalog, agent: &Name, report: &FollowerReport) -> Result<Option<Command>> {
    let Ok(name) = report.source.parse::<SourceRef>() else {
        return Ok(None);
    };
    let view = catalog.view();
    let is_own_delayed_stream = view.source(&name)?.is_some_and(|source| {
        source.agents().any(|member| member == agent)
            && holdfast_specs::snapshots(source.kind()).has_delayed_stream
    });
    if !is_own_delayed_stream {
        return Ok(None);
    }
    // A follower saves a gap before it writes any record with a later time. Until it is streaming, it may not have
    // noticed that its list is lost.
    let known_until = if report.state == "streaming" {
        report.durable_at
    } else {
        0
    };
    let additions = StreamGaps::read(&view, &name)?.additions(StreamGaps {
        gaps: report.gaps.iter().map(reported_gap).collect(),
        unknown: report.uncertain.iter().map(reported_gap).collect(),
        known_until: known_until.min(catalog.now()),
    });
    Ok(additions.map(|gaps| Command::RecordGaps { source: name, gaps }))
}

/// Shortens the lists and texts of a report.
pub(super) fn truncate_report(report: &mut FollowerReport) {
    report.warnings.truncate(TEXTS_MAX);
    report.problems.truncate(TEXTS_MAX);
    for periods in [&mut report.gaps, &mut report.uncertain] {
        periods.drain(..periods.len().saturating_sub(STREAM_GAPS_MAX));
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
