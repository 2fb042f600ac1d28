//! Sends alerts: one when a problem appears and one when it is resolved. Also sends periodic reports, and pings
//! external monitors that raise an alarm when the pings stop.
//!
//! A *concern* is a problem that the health check finds. Once it has been sent, the catalog keeps a `SentAlert` record
//! that lists the channels that received it. Each of those channels later receives the resolution.

mod channel;

use crate::{
    catalog::{CatalogView, Command, Queries as _, apply::SENT_ALERTS_MAX, model::SentAlert},
    duty::{Duty, LeaderTerm, Next},
    error::Result,
    health::{ALERT_DUTY_NAME, Concern, Health, Protection, Report},
    policies::Policies,
    secrets::ChannelSource,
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

/// The notification channels, by name.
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
    source: ChannelSource,
    /// The channels as of the last step.
    channels: Channels,
    /// The schedule of the periodic report.
    reports: Option<Schedule>,
    /// The delivery state of each of `channels`.
    deliveries: Vec<Channel>,
    /// When each current concern was first seen, by key.
    present_since: BTreeMap<String, UnixMillis>,
    /// When each alerted concern was first seen to be gone, by key.
    absent_since: BTreeMap<String, UnixMillis>,
    /// The catalog's applied log index at the last health check.
    checked_index: u64,
    /// When the next health check is due, even if the catalog is unchanged.
    recheck_at: UnixMillis,
}

impl AlertDuty {
    /// Creates the duty. `reports` is the schedule of the periodic report, if any.
    pub fn new(health: Health, channels: impl Into<ChannelSource>, reports: Option<Schedule>) -> Self {
        Self {
            deliveries: Vec::new(),
            health,
            source: channels.into(),
            channels: Channels::default(),
            reports,
            present_since: BTreeMap::new(),
            absent_since: BTreeMap::new(),
            checked_index: 0,
            recheck_at: 0,
        }
    }

    /// Adopts added, replaced and removed channels. The others keep their delivery state.
    fn refresh_channels(&mut self) -> Result<()> {
        let current = self.source.current()?;
        let failures = &self.source.failures;
        let is_outdated = |channel: &mut Channel| current.get(&channel.name) != Some(&channel.config);
        for channel in self.deliveries.extract_if(.., is_outdated) {
            failures.clear(&channel.name);
        }
        for (name, config) in &current {
            if self.channels.get(name) != Some(config) {
                self.deliveries
                    .push(Channel::new(name.clone(), config.clone(), failures.clone()));
                self.recheck_at = 0;
            }
        }
        self.channels = Arc::new(current);
        Ok(())
    }

    /// Retries at once after a successful test. Monitors are pinged again, because the test told them of the failure.
    fn resume_repaired_channels(&mut self) {
        let mut is_any_repaired = false;
        for channel in &mut self.deliveries {
            is_any_repaired |= channel.resume_if_repaired();
        }
        if is_any_repaired {
            self.deliveries.iter_mut().for_each(Channel::forget_ping);
            self.recheck_at = 0;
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
        let present_keys: BTreeSet<&str> = concerns.iter().map(|concern| concern.key.as_str()).collect();
        self.present_since
            .retain(|key, _| present_keys.contains(key.as_str()));
        let alerted_keys: BTreeSet<&String> = alerted.iter().map(|alert| &alert.key).collect();
        self.absent_since
            .retain(|key, _| alerted_keys.contains(key) && !present_keys.contains(key.as_str()));
        let persistent = concerns.iter().filter(|concern| {
            let since = self.present_since.entry(concern.key.clone()).or_insert(now);
            now.saturating_sub(*since) >= SETTLE_MS
        });
        let persistent = persistent.collect();
        let absent = alerted
            .iter()
            .filter(|alert| alert.key != REPORT_KEY && !present_keys.contains(alert.key.as_str()));
        let resolved = absent.filter(|alert| {
            let since = self.absent_since.entry(alert.key.clone()).or_insert(now);
            now.saturating_sub(*since) >= SETTLE_MS
        });
        (persistent, resolved.map(|alert| alert.key.clone()).collect())
    }
}

#[async_trait::async_trait]
impl Duty for AlertDuty {
    fn name(&self) -> &'static str {
        ALERT_DUTY_NAME
    }

    async fn step(&mut self, leader: &LeaderTerm) -> Result<Next> {
        let (view, now) = (leader.view(), leader.now());
        self.refresh_channels()?;
        self.resume_repaired_channels();
        if self.channels.is_empty() || (self.checked_index == view.applied_index() && now < self.recheck_at) {
            return Ok(Next::idle(POLL_INTERVAL));
        }

        // Compare the current concerns with the alerts that were already sent.
        let health_report = self.health.look().await?;
        let policies = Policies::read(&view)?;
        let mut sent = SentAlerts::read(&view)?;
        let resolvable: Vec<SentAlert> = sent
            .by_key
            .values()
            .filter(|alert| may_resolve(alert, &health_report))
            .cloned()
            .collect();
        let concerns = alertable_concerns(&health_report, &self.channels);
        let (persistent, resolved_keys) = self.settle(&concerns, &resolvable, now);
        let cluster = view.meta()?.map(|meta| meta.name).unwrap_or_default();
        let last_report = sent.by_key.get(REPORT_KEY).cloned();
        if self.reports.is_some() && last_report.is_none() {
            sent.start_reports(&self.channels, now);
        }

        // Send each channel one message with everything that it has yet to receive.
        let mut sent_count = 0;
        for channel in &mut self.deliveries {
            let name = channel.name.clone();
            channel.retry(now).await;
            if channel.config.is_ping() {
                ping_monitor(channel, &persistent, &concerns, now).await;
                continue;
            }
            let new_concerns: Vec<&Concern> = persistent
                .iter()
                .copied()
                .filter(|concern| is_routed_to(concern, &name, &view, &policies, &self.channels))
                .filter(|concern| channel.config.accepts(concern.severity()))
                .filter(|concern| !sent.was_sent_to(&concern.key, &name))
                .collect();
            let (resolved_alerts, open_alerts): (Vec<SentAlert>, Vec<SentAlert>) = sent
                .by_key
                .values()
                .filter(|alert| alert.key != REPORT_KEY && alert.channels.contains(&name))
                .cloned()
                .partition(|alert| resolved_keys.contains(&alert.key));
            let report_time = report_owed(self.reports.as_ref(), last_report.as_ref(), &name, now);
            let has_report = report_time.is_some();
            if new_concerns.is_empty() && resolved_alerts.is_empty() && !has_report {
                continue;
            }
            let mut open_count = open_alerts.len();
            if has_report {
                // A report covers all problems, including those whose alerts go to other channels.
                let problem_count = concerns.iter().filter(|concern| !concern.is_quiet).count();
                open_count = open_count.max(problem_count.saturating_sub(new_concerns.len()));
            }
            let message = Message {
                cluster: cluster.clone(),
                new: new_concerns.iter().map(|concern| problem(concern)).collect(),
                solved: resolved_alerts.iter().map(solved_problem).collect(),
                open: open_count as u64,
                report: has_report.then(|| report_text(&health_report, now)),
                is_test: false,
            };
            if !channel.send(message, now).await {
                continue;
            }
            sent_count += 1;
            for alert in resolved_alerts {
                sent.record_resolution(alert.key, &name);
            }
            for concern in new_concerns {
                sent.record_delivery(alert_record(concern), &name);
            }
            if let Some(planned) = report_time {
                sent.record_delivery(report_record(planned), &name);
            }
        }

        // Store the changed records in the catalog.
        sent.forget_removed_channels(&resolved_keys, &self.channels);
        let changed = sent.changed_records();
        for batch in changed.chunks(SENT_ALERTS_MAX) {
            leader.propose(Command::NoteTold { told: batch.to_vec() }).await?;
        }
        self.checked_index = leader.view().applied_index();
        self.recheck_at = next_check_at(now, &self.present_since, &self.absent_since);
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

/// A working copy of the catalog's records of sent alerts.
struct SentAlerts {
    by_key: BTreeMap<String, SentAlert>,
    /// The keys of the records that must be written back to the catalog.
    changed_keys: BTreeSet<String>,
}

impl SentAlerts {
    fn read(view: &CatalogView) -> Result<Self> {
        let records = view.told()?.into_iter();
        Ok(Self {
            by_key: records.map(|alert| (alert.key.clone(), alert)).collect(),
            changed_keys: BTreeSet::new(),
        })
    }

    fn was_sent_to(&self, key: &str, channel: &Name) -> bool {
        self.by_key
            .get(key)
            .is_some_and(|alert| alert.channels.contains(channel))
    }

    /// Records a report as if all channels had received it now. The first real report is then sent at the next
    /// scheduled time, when there is something to report.
    fn start_reports(&mut self, channels: &Channels, now: UnixMillis) {
        let mut initial = report_record(now);
        initial.channels.extend(channels.keys().cloned());
        self.by_key.insert(REPORT_KEY.into(), initial);
        self.changed_keys.insert(REPORT_KEY.to_owned());
    }

    /// Records that `channel` has received an alert or a periodic report.
    fn record_delivery(&mut self, record: SentAlert, channel: &Name) {
        let key = record.key.clone();
        let stored = self.by_key.entry(key.clone()).or_insert_with(|| record.clone());
        // The record of a newer report replaces that of the previous one.
        if key == REPORT_KEY && stored.since != record.since {
            *stored = record;
        }
        stored.channels.push(channel.clone());
        self.changed_keys.insert(key);
    }

    /// Records that `channel` has received the resolution of an alert.
    fn record_resolution(&mut self, key: String, channel: &Name) {
        if let Some(alert) = self.by_key.get_mut(&key) {
            alert.channels.retain(|name| name != channel);
        }
        self.changed_keys.insert(key);
    }

    /// Removes the channels that are no longer configured from the resolved alerts. They need no resolution notice.
    fn forget_removed_channels(&mut self, resolved_keys: &BTreeSet<String>, configured: &Channels) {
        for alert in self
            .by_key
            .values_mut()
            .filter(|alert| resolved_keys.contains(&alert.key))
        {
            let count_before = alert.channels.len();
            alert.channels.retain(|name| configured.contains_key(name));
            if alert.channels.len() < count_before || alert.channels.is_empty() {
                self.changed_keys.insert(alert.key.clone());
            }
        }
    }

    fn changed_records(&self) -> Vec<SentAlert> {
        self.changed_keys
            .iter()
            .filter_map(|key| self.by_key.get(key).cloned())
            .collect()
    }
}

/// Returns the report's concerns, except the informational (quiet) ones whose severity no channel accepts.
fn alertable_concerns(report: &Report, channels: &Channels) -> Vec<Concern> {
    let is_accepted = |concern: &Concern| {
        channels
            .values()
            .any(|channel| channel.accepts(concern.severity()))
    };
    report
        .concerns
        .iter()
        .filter(|concern| !concern.is_quiet || is_accepted(concern))
        .cloned()
        .collect()
}

/// Pings an external monitor: with a failure if a critical concern is persistent, and otherwise with success.
async fn ping_monitor(channel: &mut Channel, persistent: &[&Concern], concerns: &[Concern], now: UnixMillis) {
    let critical = persistent.iter().find(|concern| concern.is_broken);
    let failure = critical.map(ToString::to_string);
    // While a critical problem is still too recent to alert, report neither success nor failure. The problem that
    // notifications cannot be delivered is exempt, because only another ping can resolve it.
    let has_critical_concern = concerns
        .iter()
        .any(|concern| concern.is_broken && concern.key != ALERT_DUTY_NAME);
    if failure.is_some() || !has_critical_concern {
        channel.ping(failure.as_deref(), now).await;
    }
}

/// Whether a concern is alerted on `channel`. The policy of the concern's source can restrict it to some channels.
fn is_routed_to(
    concern: &Concern,
    channel: &Name,
    view: &CatalogView,
    policies: &Policies,
    configured: &Channels,
) -> bool {
    // A catalog error is treated like a source without a policy.
    let assignment = concern
        .source
        .as_ref()
        .and_then(|source| view.source_plan(source).ok().flatten());
    let policy_channels =
        assignment.and_then(|assignment| policies.get(&assignment.policy)?.policy.notify.as_ref());
    // If none of the policy's channels exists any more, notify all channels.
    policy_channels.is_none_or(|names| {
        names.contains(channel) || !names.iter().any(|name| configured.contains_key(name))
    })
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
        explanation: Some(concern.explanation()),
    }
}

fn solved_problem(alert: &SentAlert) -> Problem {
    Problem {
        subject: alert.subject.clone(),
        text: format!("resolved: {}", alert.text),
        remedy: String::new(),
        severity: None,
        since: alert.since,
        explanation: None,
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
        text.push_str(&format!("Store {}: {}", store.location, store.state));
        if !store.is_bucket {
            text.push_str(&format!(", {free} GiB free"));
        }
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
