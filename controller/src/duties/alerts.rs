//! Tells people what is wrong: once, and again when it is over; and calls those who raise an alarm when nobody calls.

mod channel;

use crate::{
    catalog::{Command, Queries as _, apply::TOLD_MAX, model::Told},
    duty::{Duty, Leading, Next},
    error::Result,
    health::{Concern, Health, MESSAGES, Protection, Report},
    policies::Policies,
};
use channel::Channel;
use holdfast_core::{Name, UnixMillis, count_of};
use holdfast_notify::{ChannelConfig, Message, Problem};
use holdfast_policy::{Schedule, words};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The channels of controller.toml by name.
pub type Channels = Arc<BTreeMap<Name, ChannelConfig>>;

/// How often it is looked whether there is something to tell.
const LOOK: Duration = Duration::from_secs(2);
const MINUTE_MS: u64 = 60_000;
/// Longest time between two looks at everything while nothing changes.
const LOOK_ANEW_MS: u64 = 5 * MINUTE_MS;
/// What lasts no longer than this is nothing to wake somebody for, and what is over for less may come back.
const SETTLES_MS: u64 = 10 * MINUTE_MS;
/// Most concerns listed in a report.
const REPORTED_MAX: usize = 200;
/// In the place of a concern: the last report.
const REPORT: &str = "report";

/// Tells people.
pub struct Tell {
    health: Health,
    channels: Channels,
    reports: Option<Schedule>,
    states: Vec<Channel>,
    /// Since when each concern is there, or is gone.
    there: BTreeMap<String, UnixMillis>,
    gone: BTreeMap<String, UnixMillis>,
    /// Applied index of the last look, and the time of the next.
    seen: (u64, UnixMillis),
}

impl Tell {
    /// The duty over what can be wrong, for those channels.
    #[must_use]
    pub fn new(health: Health, channels: Channels, reports: Option<Schedule>) -> Self {
        Self {
            states: channels
                .iter()
                .map(|(name, config)| Channel::new(name.clone(), config.clone()))
                .collect(),
            health,
            channels,
            reports,
            there: BTreeMap::new(),
            gone: BTreeMap::new(),
            seen: (0, 0),
        }
    }

    /// Concerns that last, and keys of those that are over for good.
    fn settle<'c>(
        &mut self,
        concerns: &'c [Concern],
        told: &[Told],
        now: UnixMillis,
    ) -> (Vec<&'c Concern>, BTreeSet<String>) {
        let keys: BTreeSet<&str> = concerns.iter().map(|concern| concern.key.as_str()).collect();
        self.there.retain(|key, _| keys.contains(key.as_str()));
        let alerts: BTreeSet<&String> = told.iter().map(|told| &told.key).collect();
        self.gone
            .retain(|key, _| alerts.contains(key) && !keys.contains(key.as_str()));
        let lasting = concerns.iter().filter(|concern| {
            let since = self.there.entry(concern.key.clone()).or_insert(now);
            now.saturating_sub(*since) >= SETTLES_MS
        });
        let lasting = lasting.collect();
        let over = told
            .iter()
            .filter(|told| told.key != REPORT && !keys.contains(told.key.as_str()));
        let over = over.filter(|told| {
            let since = self.gone.entry(told.key.clone()).or_insert(now);
            now.saturating_sub(*since) >= SETTLES_MS
        });
        (lasting, over.map(|told| told.key.clone()).collect())
    }
}

#[async_trait::async_trait]
impl Duty for Tell {
    fn name(&self) -> &'static str {
        MESSAGES
    }

    fn failure(&self) -> Option<String> {
        let describe = |channel: &Channel| Some(format!("{}: {}", channel.name, channel.error.as_ref()?));
        let texts: Vec<String> = self.states.iter().filter_map(describe).collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    }

    async fn step(&mut self, leading: &Leading) -> Result<Next> {
        let (view, now) = (leading.view(), leading.now());
        if self.channels.is_empty() || (self.seen.0 == view.applied_index() && now < self.seen.1) {
            return Ok(Next::idle(LOOK));
        }
        let report = self.health.look().await?;
        let policies = Policies::read(&view)?;
        let mut told: BTreeMap<String, Told> = view
            .told()?
            .into_iter()
            .map(|told| (told.key.clone(), told))
            .collect();
        let known: Vec<Told> = told
            .values()
            .filter(|told| may_resolve(told, &report))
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
        let (lasting, over) = self.settle(&concerns, &known, now);
        let cluster = view.meta()?.map(|meta| meta.name).unwrap_or_default();
        let last_report = told.get(REPORT).cloned();
        let mut changed = BTreeSet::new();
        if self.reports.is_some() && !told.contains_key(REPORT) {
            // The first one comes at the next planned time: then there is something to report.
            let mut begin = report_record(now);
            begin.channels.extend(self.channels.keys().cloned());
            told.insert(REPORT.into(), begin);
            changed.insert(REPORT.to_owned());
        }
        let mut sent = 0;
        for channel in &mut self.states {
            let name = channel.name.clone();
            channel.retry(now).await;
            if channel.config.is_ping() {
                let wrong = lasting.iter().find(|concern| concern.is_broken);
                let wrong = wrong.map(ToString::to_string);
                // What is wrong and may be over soon is neither good news nor bad.
                // A failed delivery does not count, because only another call can resolve it.
                if wrong.is_some()
                    || !concerns
                        .iter()
                        .any(|concern| concern.is_broken && concern.key != MESSAGES)
                {
                    channel.ping(wrong.as_deref(), now).await;
                }
                continue;
            }
            let is_for = |concern: &&&Concern| {
                let plan = concern.source.as_ref().map(|source| view.source_plan(source));
                let plan = plan.transpose().ok().flatten().flatten();
                let notify = plan.and_then(|plan| policies.get(&plan.policy)?.policy.notify.as_ref());
                // Where none of them is there any more, everybody is told.
                notify.is_none_or(|names| {
                    names.contains(&name) || !names.iter().any(|name| self.channels.contains_key(name))
                })
            };
            let knows = |told: Option<&Told>| told.is_some_and(|told| told.channels.contains(&name));
            let new: Vec<&Concern> = lasting
                .iter()
                .filter(is_for)
                .filter(|concern| channel.config.accepts(concern.severity()))
                .filter(|concern| !knows(told.get(&concern.key)))
                .copied()
                .collect();
            let solved: Vec<&Told> = told
                .values()
                .filter(|told| over.contains(&told.key) && told.channels.contains(&name))
                .collect();
            let due = report_owed(self.reports.as_ref(), last_report.as_ref(), &name, now);
            let has_report = due.is_some();
            if new.is_empty() && solved.is_empty() && !has_report {
                continue;
            }
            let mut message = Message {
                cluster: cluster.clone(),
                new: new.iter().map(|concern| problem(concern)).collect(),
                solved: solved.iter().map(|told| solved_problem(told)).collect(),
                open: told
                    .values()
                    .filter(|told| {
                        told.key != REPORT && !over.contains(&told.key) && told.channels.contains(&name)
                    })
                    .count() as u64,
                report: has_report.then(|| report_text(&report, now)),
                is_test: false,
            };
            if has_report {
                // A report covers all problems, including those whose alerts go to other channels.
                let problems = concerns.iter().filter(|concern| !concern.is_quiet).count();
                message.open = message.open.max(problems.saturating_sub(new.len()) as u64);
            }
            let solved: Vec<String> = solved.iter().map(|told| told.key.clone()).collect();
            if !channel.send(message, now).await {
                continue;
            }
            sent += 1;
            for key in solved {
                if let Some(told) = told.get_mut(&key) {
                    told.channels.retain(|channel| *channel != name);
                }
                changed.insert(key);
            }
            let new = new
                .into_iter()
                .map(|concern| (concern.key.clone(), record(concern)));
            let last = has_report.then(|| (REPORT.to_owned(), report_record(due.unwrap_or(now))));
            for (key, fresh) in new.chain(last) {
                let known = told.entry(key.clone()).or_insert_with(|| fresh.clone());
                if key == REPORT && known.since != fresh.since {
                    *known = fresh;
                }
                known.channels.push(name.clone());
                changed.insert(key);
            }
        }
        // Channels that are gone need not be told that something is over.
        for told in told.values_mut().filter(|told| over.contains(&told.key)) {
            let before = told.channels.len();
            told.channels.retain(|name| self.channels.contains_key(name));
            if told.channels.len() < before || told.channels.is_empty() {
                changed.insert(told.key.clone());
            }
        }
        let changed: Vec<Told> = changed.iter().filter_map(|key| told.get(key).cloned()).collect();
        for batch in changed.chunks(TOLD_MAX) {
            leading
                .propose(Command::NoteTold { told: batch.to_vec() })
                .await?;
        }
        self.seen = (
            leading.view().applied_index(),
            next_look(now, &self.there, &self.gone),
        );
        Ok(if sent > 0 {
            Next::did(
                LOOK,
                format!("sent {sent}", sent = count_of(sent, "notification")),
            )
        } else {
            Next::idle(LOOK)
        })
    }
}

/// Whether an alert may be announced as resolved. For a source, the mere absence of the problem is not enough.
fn may_resolve(alert: &Told, report: &Report) -> bool {
    let source = alert.subject.split(' ').next().and_then(|name| name.parse().ok());
    let health = source.and_then(|source| report.sources.get(&source));
    health.is_none_or(|health| {
        health.is_observed && !matches!(health.state, Protection::AtRisk | Protection::Pending)
    })
}

/// When something settles next.
fn next_look(
    now: UnixMillis,
    there: &BTreeMap<String, UnixMillis>,
    gone: &BTreeMap<String, UnixMillis>,
) -> u64 {
    let settles = there
        .values()
        .chain(gone.values())
        .map(|since| since + SETTLES_MS);
    let next = settles.filter(|at| *at > now).min();
    next.unwrap_or(u64::MAX).min(now + LOOK_ANEW_MS)
}

/// For when the report is planned that is due; none when none is.
fn report_due(schedule: Option<&Schedule>, last: Option<&Told>, now: UnixMillis) -> Option<UnixMillis> {
    let due = schedule?.due(last?.since.min(now), now)?;
    Some(due.planned)
}

/// The planned time of the report that a channel has yet to receive.
fn report_owed(
    schedule: Option<&Schedule>,
    last: Option<&Told>,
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

fn solved_problem(told: &Told) -> Problem {
    Problem {
        subject: told.subject.clone(),
        text: format!("resolved: {}", told.text),
        remedy: String::new(),
        severity: None,
        since: told.since,
    }
}

fn record(concern: &Concern) -> Told {
    Told {
        key: concern.key.clone(),
        subject: concern.subject.clone(),
        text: concern.text.clone(),
        since: concern.since,
        channels: Vec::new(),
    }
}

fn report_record(planned: UnixMillis) -> Told {
    Told {
        key: REPORT.into(),
        subject: String::new(),
        text: String::new(),
        since: planned,
        channels: Vec::new(),
    }
}

/// Everything in a few lines, also when all is well: who reads nothing else knows from it that backups are made.
pub(crate) fn report_text(report: &Report, now: UnixMillis) -> String {
    let counts = &report.counts;
    let states = Protection::ALL.map(|state| format!("{} {}", report.count(state), state.as_str()));
    let mut text = format!("Sources: {}.\n", states.join(", "));
    if let Some((source, at)) = &counts.oldest {
        text.push_str(&format!(
            "Least recent backup: {source}, {} old.\n",
            words(now.saturating_sub(*at))
        ));
    }
    match counts.tested_at {
        0 => text.push_str("No test restore has been run yet.\n"),
        at => text.push_str(&format!(
            "The last test restore was {} ago.\n",
            words(now.saturating_sub(at))
        )),
    }
    for store in &report.stores {
        let free = store.free_bytes >> 30;
        text.push_str(&format!(
            "Store {}: {}, {free} GiB free",
            store.location, store.state
        ));
        if store.full_at > now {
            text.push_str(&format!(", full in {}", words(store.full_at - now)));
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
