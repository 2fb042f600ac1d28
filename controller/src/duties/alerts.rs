//! Sends alerts: one when a problem appears and one when it is resolved. Also sends periodic reports, and pings
//! external monitors that raise an alarm when the pings stop.

mod channel;

use crate::{
    catalog::{Command, Queries as _, apply::SENT_ALERTS_MAX, model::SentAlert},
    duty::{Duty, LeaderTerm, Next},
    error::Result,
    health::{ALERT_DUTY_NAME, Concern, Health, Protection, Report},
    policies::Policies,
};
use channel::Channel;
use holdfast_core::{Name, UnixMillis, count_of};
use holdfast_notify::{ChannelConfig, Message, Problem};
use holdfast_policy::{Schedule, format_duration};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The notification channels of `controller.toml`, by name.
pub type Channels = Arc<BTreeMap<Name, ChannelConfig>>;

/// How often to check whether there is anything to send.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const MINUTE_MS: u64 = 60_000;
/// Maximum interval between two health checks while the catalog is unchanged.
const RECHECK_INTERVAL_MS: u64 = 5 * MINUTE_MS;
/// A problem must persist this long before it is alerted, and be absent this long before it is announced as resolved.
const SETTLE_MS: u64 = 10 * MINUTE_MS;
/// Maximum number of concerns listed in a report.
const REPORTED_MAX: usize = 200;
/// The key that records the last periodic report among the sent alerts.
const REPORT_KEY: &str = "report";

/// The duty that sends alerts, reports and pings.
pub struct AlertDuty {
    health: Health,
    channels: Channels,
    reports: Option<Schedule>,
    deliveries: Vec<Channel>,
    /// When each current concern was first seen, by key.
    present_since: BTreeMap<String, UnixMillis>,
    /// When each alerted concern was first seen to be gone, by key.
    absent_since: BTreeMap<String, UnixMillis>,
    /// The applied index at the last health check, and the time at which the next one is due even if that index is
    /// unchanged.
    last_evaluation: (u64, UnixMillis),
}

impl AlertDuty {
    /// Creates the duty. `reports` is the schedule of the periodic report, if any.
    #[must_use]
    pub fn new(health: Health, channels: Channels, reports: Option<Schedule>) -> Self {
        Self {
            deliveries: channels
                .iter()
                .map(|(name, config)| Channel::new(name.clone(), config.clone()))
                .collect(),
            health,
            channels,
            reports,
            present_since: BTreeMap::new(),
            absent_since: BTreeMap::new(),
            last_evaluation: (0, 0),
        }
    }

    /// Returns the concerns that have persisted long enough to alert, and the keys of the alerts that count as
    /// resolved.
    fn settle<'c>(
        &mut self,
        concerns: &'c [Concern],
        alerted: &[SentAlert],
        now: UnixMillis,
    ) -> (Vec<&'c Concern>, BTreeSet<String>) {
        let keys: BTreeSet<&str> = concerns.iter().map(|concern| concern.key.as_str()).collect();
        self.present_since.retain(|key, _| keys.contains(key.as_str()));
        let alerts: BTreeSet<&String> = alerted.iter().map(|alerted| &alerted.key).collect();
        self.absent_since
            .retain(|key, _| alerts.contains(key) && !keys.contains(key.as_str()));
        let persistent = concerns.iter().filter(|concern| {
            let since = self.present_since.entry(concern.key.clone()).or_insert(now);
            now.saturating_sub(*since) >= SETTLE_MS
        });
        let persistent = persistent.collect();
        let resolved = alerted
            .iter()
            .filter(|alerted| alerted.key != REPORT_KEY && !keys.contains(alerted.key.as_str()));
        let resolved = resolved.filter(|alerted| {
            let since = self.absent_since.entry(alerted.key.clone()).or_insert(now);
            now.saturating_sub(*since) >= SETTLE_MS
        });
        (persistent, resolved.map(|alerted| alerted.key.clone()).collect())
    }
}

#[async_trait::async_trait]
impl Duty for AlertDuty {
    fn name(&self) -> &'static str {
        ALERT_DUTY_NAME
    }

    fn failure(&self) -> Option<String> {
        let describe = |channel: &Channel| Some(format!("{}: {}", channel.name, channel.error.as_ref()?));
        let texts: Vec<String> = self.deliveries.iter().filter_map(describe).collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    }

    async fn step(&mut self, leader: &LeaderTerm) -> Result<Next> {
        let (view, now) = (leader.view(), leader.now());
        if self.channels.is_empty()
            || (self.last_evaluation.0 == view.applied_index() && now < self.last_evaluation.1)
        {
            return Ok(Next::idle(POLL_INTERVAL));
        }
        let report = self.health.look().await?;
        let policies = Policies::read(&view)?;
        let mut sent_alerts: BTreeMap<String, SentAlert> = view
            .told()?
            .into_iter()
            .map(|sent_alerts| (sent_alerts.key.clone(), sent_alerts))
            .collect();
        let resolvable: Vec<SentAlert> = sent_alerts
            .values()
            .filter(|sent_alerts| may_resolve(sent_alerts, &report))
            .cloned()
            .collect();
        let concerns: Vec<Concern> = report
            .concerns
            .iter()
            .filter(|concern| {
                !concern.is_quiet
                    || self
                        .channels
                        .values()
                        .any(|channel| channel.accepts(concern.severity()))
            })
            .cloned()
            .collect();
        let (persistent, resolved) = self.settle(&concerns, &resolvable, now);
        let cluster = view.meta()?.map(|meta| meta.name).unwrap_or_default();
        let last_report = sent_alerts.get(REPORT_KEY).cloned();
        // The keys of the records that must be written back to the catalog. Each record lists the channels that have
        // received the alert.
        let mut changed = BTreeSet::new();
        if self.reports.is_some() && !sent_alerts.contains_key(REPORT_KEY) {
            // Send the first report at the next scheduled time, when there is something to report.
            let mut initial = report_record(now);
            initial.channels.extend(self.channels.keys().cloned());
            sent_alerts.insert(REPORT_KEY.into(), initial);
            changed.insert(REPORT_KEY.to_owned());
        }
        let mut sent_count = 0;
        for channel in &mut self.deliveries {
            let name = channel.name.clone();
            channel.retry(now).await;
            if channel.config.is_ping() {
                let failure = persistent.iter().find(|concern| concern.is_broken);
                let failure = failure.map(ToString::to_string);
                // While a critical problem is still too recent to alert, report neither success nor failure. The
                // problem that notifications cannot be delivered is exempt, because only another ping can resolve it.
                if failure.is_some()
                    || !concerns
                        .iter()
                        .any(|concern| concern.is_broken && concern.key != ALERT_DUTY_NAME)
                {
                    channel.ping(failure.as_deref(), now).await;
                }
                continue;
            }
            let is_routed_here = |concern: &&&Concern| {
                let source_policy = concern.source.as_ref().map(|source| view.source_plan(source));
                let source_policy = source_policy.transpose().ok().flatten().flatten();
                let notify = source_policy
                    .and_then(|source_policy| policies.get(&source_policy.policy)?.policy.notify.as_ref());
                // If none of the policy's channels exists any more, notify all channels.
                notify.is_none_or(|names| {
                    names.contains(&name) || !names.iter().any(|name| self.channels.contains_key(name))
                })
            };
            let was_sent = |sent_alerts: Option<&SentAlert>| {
                sent_alerts.is_some_and(|sent_alerts| sent_alerts.channels.contains(&name))
            };
            let new_concerns: Vec<&Concern> = persistent
                .iter()
                .filter(is_routed_here)
                .filter(|concern| channel.config.accepts(concern.severity()))
                .filter(|concern| !was_sent(sent_alerts.get(&concern.key)))
                .copied()
                .collect();
            let resolved_alerts: Vec<&SentAlert> = sent_alerts
                .values()
                .filter(|sent_alerts| {
                    resolved.contains(&sent_alerts.key) && sent_alerts.channels.contains(&name)
                })
                .collect();
            let report_time = report_owed(self.reports.as_ref(), last_report.as_ref(), &name, now);
            let has_report = report_time.is_some();
            if new_concerns.is_empty() && resolved_alerts.is_empty() && !has_report {
                continue;
            }
            let mut message = Message {
                cluster: cluster.clone(),
                new: new_concerns.iter().map(|concern| problem(concern)).collect(),
                solved: resolved_alerts
                    .iter()
                    .map(|sent_alerts| solved_problem(sent_alerts))
                    .collect(),
                open: sent_alerts
                    .values()
                    .filter(|sent_alerts| {
                        sent_alerts.key != REPORT_KEY
                            && !resolved.contains(&sent_alerts.key)
                            && sent_alerts.channels.contains(&name)
                    })
                    .count() as u64,
                report: has_report.then(|| report_text(&report, now)),
                is_test: false,
            };
            if has_report {
                // A report covers all problems, including those whose alerts go to other channels.
                let problems = concerns.iter().filter(|concern| !concern.is_quiet).count();
                message.open = message
                    .open
                    .max(problems.saturating_sub(new_concerns.len()) as u64);
            }
            let resolved_alerts: Vec<String> = resolved_alerts
                .iter()
                .map(|sent_alerts| sent_alerts.key.clone())
                .collect();
            if !channel.send(message, now).await {
                continue;
            }
            sent_count += 1;
            // The message was delivered. Remove this channel from the resolved alerts, and add it to the new ones.
            for key in resolved_alerts {
                if let Some(sent_alerts) = sent_alerts.get_mut(&key) {
                    sent_alerts.channels.retain(|channel| *channel != name);
                }
                changed.insert(key);
            }
            let new_concerns = new_concerns
                .into_iter()
                .map(|concern| (concern.key.clone(), alert_record(concern)));
            let report_entry =
                has_report.then(|| (REPORT_KEY.to_owned(), report_record(report_time.unwrap_or(now))));
            for (key, record) in new_concerns.chain(report_entry) {
                let resolvable = sent_alerts.entry(key.clone()).or_insert_with(|| record.clone());
                // The record of a newer report replaces that of the previous one.
                if key == REPORT_KEY && resolvable.since != record.since {
                    *resolvable = record;
                }
                resolvable.channels.push(name.clone());
                changed.insert(key);
            }
        }
        // Channels that were removed from the configuration need no resolution notice.
        for sent_alerts in sent_alerts
            .values_mut()
            .filter(|sent_alerts| resolved.contains(&sent_alerts.key))
        {
            let before = sent_alerts.channels.len();
            sent_alerts
                .channels
                .retain(|name| self.channels.contains_key(name));
            if sent_alerts.channels.len() < before || sent_alerts.channels.is_empty() {
                changed.insert(sent_alerts.key.clone());
            }
        }
        let changed: Vec<SentAlert> = changed
            .iter()
            .filter_map(|key| sent_alerts.get(key).cloned())
            .collect();
        for batch in changed.chunks(SENT_ALERTS_MAX) {
            leader.propose(Command::NoteTold { told: batch.to_vec() }).await?;
        }
        self.last_evaluation = (
            leader.view().applied_index(),
            next_check_at(now, &self.present_since, &self.absent_since),
        );
        Ok(if sent_count > 0 {
            Next::did(
                POLL_INTERVAL,
                format!(
                    "sent {sent_count}",
                    sent_count = count_of(sent_count, "notification")
                ),
            )
        } else {
            Next::idle(POLL_INTERVAL)
        })
    }
}

/// Whether an alert may be announced as resolved. An alert about a source needs evidence: the source must be observed,
/// and be neither at risk nor pending. The mere absence of the problem is not enough.
fn may_resolve(alert: &SentAlert, report: &Report) -> bool {
    // The subject of an alert about a source starts with the source's name.
    let source = alert.subject.split(' ').next().and_then(|name| name.parse().ok());
    let health = source.and_then(|source| report.sources.get(&source));
    health.is_none_or(|health| {
        health.is_observed && !matches!(health.state, Protection::AtRisk | Protection::Pending)
    })
}

/// The time of the next health check: when a concern next settles, or after the maximum interval.
fn next_check_at(
    now: UnixMillis,
    present_since: &BTreeMap<String, UnixMillis>,
    absent_since: &BTreeMap<String, UnixMillis>,
) -> u64 {
    let settles = present_since
        .values()
        .chain(absent_since.values())
        .map(|since| since + SETTLE_MS);
    let next = settles.filter(|at| *at > now).min();
    next.unwrap_or(u64::MAX).min(now + RECHECK_INTERVAL_MS)
}

/// The scheduled time of the report that is due, if any.
fn report_due(schedule: Option<&Schedule>, last: Option<&SentAlert>, now: UnixMillis) -> Option<UnixMillis> {
    let due = schedule?.due(last?.since.min(now), now)?;
    Some(due.planned)
}

/// The scheduled time of the report that `channel` has yet to receive: a new one that is due, or the last one if its
/// delivery failed.
fn report_owed(
    schedule: Option<&Schedule>,
    last: Option<&SentAlert>,
    channel: &Name,
    now: UnixMillis,
) -> Option<UnixMillis> {
    let missed = last.filter(|last| schedule.is_some() && !last.channels.contains(channel));
    report_due(schedule, last, now).or(missed.map(|last| last.since))
}

fn problem(concern: &Concern) -> Problem {
    Problem {
        subject: concern.subject.clone(),
        text: concern.text.clone(),
        remedy: concern.remedy.clone(),
        severity: Some(concern.severity()),
        since: concern.since,
    }
}

fn solved_problem(alert: &SentAlert) -> Problem {
    Problem {
        subject: alert.subject.clone(),
        text: format!("resolved: {}", alert.text),
        remedy: String::new(),
        severity: None,
        since: alert.since,
    }
}

fn alert_record(concern: &Concern) -> SentAlert {
    SentAlert {
        key: concern.key.clone(),
        subject: concern.subject.clone(),
        text: concern.text.clone(),
        since: concern.since,
        channels: Vec::new(),
    }
}

fn report_record(planned: UnixMillis) -> SentAlert {
    SentAlert {
        key: REPORT_KEY.into(),
        subject: String::new(),
        text: String::new(),
        since: planned,
        channels: Vec::new(),
    }
}

/// Formats the periodic report. It is sent even when all is well, as confirmation that backups are running.
pub(crate) fn report_text(report: &Report, now: UnixMillis) -> String {
    let counts = &report.counts;
    let states = Protection::ALL.map(|state| format!("{} {}", report.count(state), state.as_str()));
    let mut text = format!("Sources: {}.\n", states.join(", "));
    if let Some((source, at)) = &counts.oldest {
        text.push_str(&format!(
            "Least recent backup: {source}, {} old.\n",
            format_duration(now.saturating_sub(*at))
        ));
    }
    match counts.tested_at {
        0 => text.push_str("No test restore has been run yet.\n"),
        at => text.push_str(&format!(
            "The last test restore was {} ago.\n",
            format_duration(now.saturating_sub(at))
        )),
    }
    for store in &report.stores {
        let free = store.free_bytes >> 30;
        text.push_str(&format!(
            "Store {}: {}, {free} GiB free",
            store.location, store.state
        ));
        if store.full_at > now {
            text.push_str(&format!(", full in {}", format_duration(store.full_at - now)));
        }
        text.push_str(".\n");
    }
    for copy in report.copies.iter().filter(|copy| copy.total_bytes > 0) {
        text.push_str(&format!(
            "Store {}: {}, {} GiB free.\n",
            copy.location,
            copy.state,
            copy.free_bytes >> 30
        ));
    }
    for concern in report.concerns.iter().take(REPORTED_MAX) {
        text.push_str(&format!("- {concern}\n"));
    }
    if report.concerns.len() > REPORTED_MAX {
        text.push_str(&format!("- and {} more\n", report.concerns.len() - REPORTED_MAX));
    }
    text
}

#[cfg(test)]
mod tests;
