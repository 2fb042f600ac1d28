//! Notifies operators of an *outage*: a period in which the cluster has no active member, that is, no leader that
//! serves clients. All other notifications come from the active member.

use crate::{
    catalog::Queries as _,
    cluster::{member::LocalMember, network::listener::outage},
    problems::{self, kinds},
};
use holdfast_notify::{Message, Problem, Severity};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// An outage is reported after this long, in catalog time.
const OUTAGE_MS: u64 = 60_000;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a failed channel is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Reports each outage, and its end, to the notification channels. Runs for the life of the process.
pub(crate) async fn notify(member: Arc<LocalMember>) {
    let cluster = loop {
        // A new member has no catalog until it has been added.
        if let Ok(Some(meta)) = member.catalog.view().meta() {
            break meta.name;
        }
        sleep(CHECK_INTERVAL).await;
    };
    // For each channel, the start of the current outage, once the channel has been notified of it.
    let mut reported_outages = BTreeMap::new();
    // For each channel, the time of its last failed delivery.
    let mut failed_at = BTreeMap::<_, Instant>::new();
    let (source, mut channels) = (member.channels(), member.config.notify.clone());
    let mut last_served_at = member.catalog.now();
    loop {
        sleep(CHECK_INTERVAL).await;
        let now = member.catalog.now();
        if member.roster().is_none() || member.state.lock().inactive_since.is_none() {
            last_served_at = now;
        }
        if last_served_at == now && reported_outages.is_empty() {
            continue;
        }
        // If the catalog cannot be read, the last known channels are used.
        channels = source.current().unwrap_or(channels);
        // Ping channels are skipped, because they raise their own alarm when the pings stop.
        for (name, channel) in channels.iter().filter(|(_, channel)| !channel.is_ping()) {
            // Among the members that reach each other and have this channel, only the one with the lowest ID reports.
            let is_reporter = member.peers.reachable().iter().all(|(id, report)| {
                let has_channel = if source.is_configured(name) {
                    report.channels.contains(name)
                } else {
                    member.shares_settings_keys(report)
                };
                *id > member.id() || !has_channel
            });
            let mut message = Message {
                cluster: cluster.clone(),
                new: Vec::new(),
                solved: Vec::new(),
                open: 0,
                report: None,
                is_test: false,
            };
            let problem = |text, remedy, since, severity| Problem {
                severity,
                subject: format!("controller {}", member.name),
                text,
                remedy,
                since,
                explanation: None,
            };
            if failed_at
                .get(name)
                .is_some_and(|at| at.elapsed() < RETRY_INTERVAL)
            {
                continue;
            }
            match reported_outages.get(name) {
                // A member is active again, so the reported outage has ended.
                Some(since) if last_served_at == now => message.solved.push(problem(
                    "the cluster has a leader again".into(),
                    String::new(),
                    *since,
                    None,
                )),
                None if is_reporter && now - last_served_at >= OUTAGE_MS => {
                    let fault = outage(&member);
                    let remedy = fault.hint.unwrap_or_default();
                    let explanation = problems::explain(&kinds::outage(), &fault.message, &remedy, None);
                    message.new.push(Problem {
                        explanation: Some(explanation),
                        ..problem(fault.message, remedy, last_served_at, Some(Severity::Critical))
                    });
                }
                _ => continue,
            }
            match holdfast_notify::send(channel, &message).await {
                Err(error) if !error.has_reached_some() => {
                    tracing::warn!(channel = %name, %error, "cannot send a notification");
                    failed_at.insert(name.clone(), Instant::now());
                }
                // The end of the outage was delivered.
                _ if message.new.is_empty() => {
                    reported_outages.remove(name);
                }
                _ => {
                    reported_outages.insert(name.clone(), last_served_at);
                }
            }
        }
    }
}
