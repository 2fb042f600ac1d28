//! Checks the health of continuously protected (*followed*) sources, and the periods that their streams cover.
//!
//! A *follower* is the task of an agent that reads a source's stream of changes. A stream can be restored only on top
//! of a *base*: a snapshot from whose position the stream can be replayed.

use super::{
    Concern, DAY_MS, Health, Kind, Report,
    coverage::{Base, Coverage, correct_times},
    follower::{Followers, RecordingState},
    kinds,
    lone_standby::is_archiving_standby,
};
use crate::{
    catalog::{
        CatalogView, Queries as _, keys,
        model::{Agent, JobState, Source, Streaming},
        query::ranges::add_range,
        stream_gaps::{Gap, StreamGaps},
    },
    error::Result,
    lineage::lineage_of,
    scope::Scope,
    wire::reported_gap,
};
use holdfast_core::{Name, SourceRef, UnixMillis};
use holdfast_policy::format_duration;
use holdfast_proto::v1;

/// How long a new stream may wait for its backup to start.
const BASE_WAIT_MS: u64 = 10 * 60_000;
/// If a backup has failed to become the base of a delayed stream, the next one waits for this multiple of its duration.
const BASE_PAUSE_FACTOR: u64 = 3;
/// A delayed stream has a gap at every change of its schema. A shorter one than this only lowers its recoverable share.
const REPORTED_GAP_MIN_MS: u64 = 5 * 60_000;
/// Maximum length of a follower's detail text in `status`, in bytes.
const DETAIL_MAX: usize = 200;
const UNKNOWN_GAPS: &str =
    "the agent has not reported whether the schema changed; `restore --dry-run` checks a time";

/// The state of one source's streams.
struct StreamState {
    followers: Followers,
    /// For PostgreSQL, this has only the reported gaps.
    coverage: Coverage,
    /// The periods without a gap that a restore may still refuse.
    uncertain: Vec<Gap>,
    /// The catalog lists the gaps of a delayed stream up to this time.
    gaps_known_until: UnixMillis,
    /// When the newest stream began.
    restarted_at: UnixMillis,
    /// The newest complete snapshot.
    newest_backup: Option<BackupTimes>,
    /// The size of the stream tail: the data that the controllers hold until it is stored in a journal page.
    tail_bytes: u64,
    tail_problem: Option<String>,
}

#[derive(Clone, Copy)]
struct BackupTimes {
    started_at: UnixMillis,
    finished_at: UnixMillis,
}

impl StreamState {
    /// Whether the periods may contain unlisted gaps after `gaps_known_until`, which only the follower would know.
    fn has_unknown_gaps(&self) -> bool {
        self.followers.is_delayed && (self.followers.best()).is_none_or(|(_, report)| report.durable_at == 0)
    }

    /// Whether `protect` has set up a source on a replicated cluster, all its agents report, and it has never had WAL. If
    /// all its servers are standbys, no stream has stopped.
    fn awaits_first_primary(&self, source: &Source) -> bool {
        let reports = self
            .followers
            .agents
            .iter()
            .filter(|(_, report)| report.is_some());
        source.nodes.first.is_some() && source.journal.is_none() && reports.count() == source.agents().count()
    }

    /// The latest time that a source other than PostgreSQL can be restored to, or read up to.
    fn recoverable_until(&self) -> Option<UnixMillis> {
        let streamed = self.coverage.periods.last().map(|period| period.to);
        if self.followers.is_delayed {
            return streamed;
        }
        streamed.max(self.newest_backup.map(|backup| backup.finished_at))
    }
}

impl Health {
    /// Adds a followed source's state and concerns to the report. Returns why it is not protected yet, if it is
    /// waiting.
    pub(super) fn check_stream(
        &self,
        view: &CatalogView,
        source: &Source,
        now: UnixMillis,
        report: &mut Report,
    ) -> Result<Option<String>> {
        if !source.is_followed() || view.is_retired(source)? {
            return Ok(None);
        }
        let (name, streams) = (&source.source, self.stream_state(view, source)?);
        let concern_for = |kind: Kind, key: &str, text: &str| {
            Concern::new(kind, format!("{key} {name}"), name.to_string(), text)
        };
        let (state, recording) = streams.followers.evaluate(now);
        if state == "standby" && streams.awaits_first_primary(source) {
            let text = "its server is a standby, so a restore reaches only the end of a backup";
            report.concerns.push(Concern {
                is_quiet: true,
                ..concern_for(kinds::wal_not_archived(name), "standby", text).with_remedy(
                    "for point-in-time recovery, run `holdfast-agent protect postgres` on the primary's host",
                )
            });
            return Ok(None);
        }
        if state == "standby" {
            let newest = lineage_of(view, name, source.generation())?.newest();
            if is_archiving_standby(source, newest.map(|(branch, _)| branch.timeline.get())) {
                return Ok(None);
            }
        }
        let has_stopped = matches!(recording, RecordingState::Failing(..));
        let mut wait_reason = None;
        // Why new data is not becoming recoverable, and the remedy.
        let mut stall = None;
        match recording {
            RecordingState::Current => {}
            RecordingState::Waiting(reason) => wait_reason = Some(reason),
            RecordingState::Failing(mut text, remedy) => {
                if source.streaming() == Some(Streaming::Sync) {
                    text.insert_str(
                        0,
                        "COMMITS WAIT while synchronous_standby_names lists the agent; ",
                    );
                }
                let kind = match state {
                    "offline" => kinds::stream_without_agent(),
                    "missing" => kinds::stream_unsupported(),
                    "standby" => kinds::stream_without_primary(),
                    "lagging" => kinds::stream_behind(),
                    _ => kinds::stream_failed(name),
                };
                report
                    .concerns
                    .push(concern_for(kind, "stream", &text).broken().with_remedy(remedy));
                stall = Some(("stream-stopped", remedy.to_owned()));
            }
        }
        if streams.coverage.lacks_base {
            let job = source.active_job.map(|job| view.job(job)).transpose()?.flatten();
            let is_base_expected = job.is_some_and(|job| job.state == JobState::Running)
                || now.saturating_sub(streams.restarted_at) < BASE_WAIT_MS;
            let remedy = format!("take a backup: `holdfastctl backup run {name}`");
            if is_base_expected && view.shortfall(name)?.error.is_none() {
                wait_reason = Some("waiting for the backup that its stream starts from".into());
            } else {
                let text = "new data cannot be recovered, because no backup belongs to its current stream";
                report.concerns.push(
                    concern_for(kinds::backup_needed(name), "base", text)
                        .broken()
                        .with_remedy(&remedy),
                );
            }
            stall = stall.or(Some(("no-base", remedy)));
        }
        if streams.coverage.is_unconfirmed {
            wait_reason = Some("waiting for its stream to reach the backup".into());
        }
        if let Some(problem) = &streams.tail_problem {
            report
                .concerns
                .push(concern_for(kinds::stream_data_damaged(), "tail", problem).broken());
        }
        report
            .concerns
            .extend(follower_concerns(name, &streams.followers, has_stopped));
        // Report a gap that ended within the last day. A gap that has not ended yet is already reported above, as a
        // missing base backup or a stream that has stopped.
        let is_reported = |gap: &&Gap| {
            let has_ended = streams
                .coverage
                .periods
                .last()
                .is_some_and(|period| gap.to <= period.to);
            !streams.followers.is_delayed || (has_ended && gap.to - gap.from >= REPORTED_GAP_MIN_MS)
        };
        let newest_gap = streams.coverage.gaps.iter().rfind(is_reported);
        if let Some(gap) = newest_gap.filter(|gap| now.saturating_sub(gap.to) < DAY_MS)
            && !streams.coverage.lacks_base
            && !streams.coverage.is_unconfirmed
        {
            let text = format!(
                "its stream has a gap of {} that ended {} ago: {}",
                format_duration(gap.to.saturating_sub(gap.from)),
                format_duration(now.saturating_sub(gap.to)),
                gap.reason
            );
            report.concerns.push(Concern {
                since: gap.to,
                ..concern_for(kinds::stream_gap(name), "gap", &text)
                    .with_remedy(format!("see `holdfastctl describe journal {name}`"))
            });
        }
        let until = match source.postgres {
            Some(_) => {
                // For PostgreSQL, the caller has just added this source's entry.
                let found = report
                    .recoverable
                    .last()
                    .filter(|found| found.source == name.to_string());
                found.map(|found| found.until)
            }
            None => {
                let until = streams.recoverable_until();
                report
                    .recoverable
                    .extend(until.map(|until| recoverable_message(name, until, stall, now)));
                until
            }
        };
        report.streams.push(summary(source, &streams, until, now));
        Ok(wait_reason)
    }

    /// The periods and gaps of a source's current journal, or `None` if it has no streams. For PostgreSQL, `until` is
    /// the latest recoverable time.
    pub(crate) fn coverage(
        &self,
        source: &Source,
        until: Option<UnixMillis>,
    ) -> Result<Option<v1::JournalCoverage>> {
        if !source.is_followed() && !source.has_stream_journal() {
            return Ok(None);
        }
        let mut streams = self.stream_state(&self.catalog.view(), source)?;
        let until = if source.postgres.is_some() {
            until
        } else {
            streams.recoverable_until()
        };
        let stream = source
            .is_followed()
            .then(|| summary(source, &streams, until, self.catalog.now()));
        let mut uncertain = std::mem::take(&mut streams.uncertain);
        uncertain.extend(streams.has_unknown_gaps().then(|| Gap {
            from: streams.gaps_known_until,
            to: UnixMillis::MAX,
            reason: UNKNOWN_GAPS.into(),
        }));
        let uncertain = streams.coverage.remove_uncertain(&uncertain);
        let Coverage { periods, gaps, .. } = streams.coverage;
        let periods = periods.into_iter().map(|period| v1::CoveredPeriod {
            since: period.from,
            until: period.to,
        });
        let to_wire = |Gap { from, to, reason }| v1::CoverageGap {
            since: from,
            until: to,
            reason,
        };
        Ok(Some(v1::JournalCoverage {
            periods: periods.collect(),
            gaps: gaps.into_iter().map(to_wire).collect(),
            uncertain: uncertain.into_iter().map(to_wire).collect(),
            stream,
            tail_bytes: streams.tail_bytes,
            caveat: String::new(),
        }))
    }

    /// The agent that should back up a source now, because its stream is unusable without a new snapshot. Also returns
    /// when that stream began, if its follower limits the rate of new streams.
    pub(crate) fn agent_for_base(
        &self,
        view: &CatalogView,
        source: &Source,
    ) -> Result<Option<(Name, Option<UnixMillis>)>> {
        if let Some(agent) = self.agent_after_replacement(view, source)? {
            return Ok(Some((agent, None)));
        }
        if !source.is_followed() || source.is_journal_only() {
            return Ok(None);
        }
        let streams = self.stream_state(view, source)?;
        let Some((agent, report)) = streams.followers.best() else {
            return Ok(None);
        };
        let started_at = streams.newest_backup.map_or(0, |backup| backup.started_at);
        // A PostgreSQL follower reports when it needs a backup. For other kinds, the snapshots' positions show whether
        // one matches the stream, even after the agent has restarted.
        let is_needed = match source.postgres {
            Some(_) => report.needs_backup_since > started_at,
            None => streams.coverage.lacks_base,
        };
        let stream = streams.followers.is_delayed.then_some(streams.restarted_at);
        let is_paused = stream.zip(streams.newest_backup).is_some_and(|(began, backup)| {
            let duration = backup.finished_at.saturating_sub(backup.started_at);
            let elapsed = self.catalog.now().abs_diff(backup.finished_at);
            backup.started_at >= began && elapsed < duration.saturating_mul(BASE_PAUSE_FACTOR)
        });
        Ok((is_needed && !is_paused && report.state == "streaming").then(|| (agent.clone(), stream)))
    }

    /// Reports followers that cannot release their resources, such as a replication slot, at a source that is no longer
    /// followed.
    pub(super) fn check_leftovers(
        &self,
        view: &CatalogView,
        scope: &Scope,
        concerns: &mut Vec<Concern>,
    ) -> Result<()> {
        let agents: Vec<Agent> = view.all(&[keys::AGENT])?;
        for agent in agents.iter().filter(|agent| scope.has_vault(agent.vault)) {
            let reports = self
                .fleet
                .queues(&agent.name)
                .into_iter()
                .flat_map(|report| report.followers);
            for report in reports.filter(|report| report.state == "removing") {
                let text = format!(
                    "cannot clean up after the stream of {}: {}",
                    report.source,
                    report
                        .problems
                        .first()
                        .map_or("the attempt has not finished", String::as_str)
                );
                let key = format!("leftover {} {}", agent.name, report.source);
                concerns.push(Concern::new(
                    kinds::stream_not_removed(&agent.name),
                    key,
                    format!("agent {}", agent.name),
                    text,
                ));
            }
        }
        Ok(())
    }

    fn stream_state(&self, view: &CatalogView, source: &Source) -> Result<StreamState> {
        let name = &source.source;
        // Read the agents, then the tail, then the catalog, so that data moving in that direction is not missed.
        let connected = source.agents().filter(|agent| self.fleet.is_connected(agent));
        let agents: Vec<_> = connected
            .map(|agent| (agent.clone(), self.follower_report(agent, name)))
            .collect();
        let tail = self.member.stream_tail(name, source.generation());
        let current = view.source(name)?;
        let source = current.as_ref().unwrap_or(source);
        let mut spans = match source.postgres {
            Some(_) => Vec::new(),
            None => self.spans.spans(view, source)?,
        };
        let expired = source.journal.as_ref().and_then(|journal| journal.expired);
        let mut stored_at = spans.iter().map(|span| span.range.last_time).max().unwrap_or(0);
        for range in tail.iter().flat_map(|tail| &tail.ranges) {
            stored_at = stored_at.max(range.last_time);
            if source.postgres.is_none() {
                add_range(&mut spans, range.range(), expired);
            }
        }
        correct_times(&mut spans);
        let (mut bases, mut newest_backup) = (Vec::new(), None);
        let damaged = view.damaged_roots(name)?;
        let reported = reported_periods(&agents, |report| &report.gaps);
        let mut extended = reported.clone();
        view.find_snapshot(name, |snapshot| {
            if snapshot.partial || damaged.iter().any(|damage| damage.id == snapshot.id) {
                return false;
            }
            newest_backup.get_or_insert(BackupTimes {
                started_at: snapshot.started_at,
                finished_at: snapshot.finished_at,
            });
            bases.extend(snapshot.position.map(|position| Base {
                position,
                replays_from: snapshot.replays_from(),
            }));
            if source.postgres.is_none() {
                return false;
            }
            // The WAL after a gap is recoverable only from the end of the next backup. A much later one is merely the
            // oldest that retention has kept.
            let mut follows_gap = false;
            for (gap, extended) in reported.iter().zip(&mut extended) {
                follows_gap |= gap.to <= snapshot.started_at;
                if (gap.to..gap.to.saturating_add(DAY_MS)).contains(&snapshot.started_at) {
                    extended.to = snapshot.finished_at;
                }
            }
            // Returning true ends the search.
            !follows_gap
        })?;
        let reported = extended;
        // A snapshot that was taken while the controllers' date was ahead serves no target.
        bases.retain(|base| base.replays_from <= self.catalog.now() + DAY_MS / 24);
        let is_delayed = holdfast_specs::snapshots(source.kind()).has_delayed_stream;
        let mut known = StreamGaps::default();
        let mut uncertain = reported_periods(&agents, |report| &report.uncertain);
        let coverage = if is_delayed {
            known = StreamGaps::read(view, name)?;
            known.merge(StreamGaps {
                gaps: reported,
                unknown: uncertain,
                known_until: 0,
            });
            uncertain = known.unknown;
            Coverage::of_delayed(&spans, &bases, &known.gaps)
        } else {
            Coverage::of(
                &spans,
                (!source.is_journal_only()).then_some(&bases[..]),
                &reported,
            )
        };
        Ok(StreamState {
            coverage,
            uncertain,
            gaps_known_until: known.known_until,
            // Except for PostgreSQL, a stream's ID is the time at which it began.
            restarted_at: spans.last().map_or(0, |span| span.range.stream.0),
            followers: Followers {
                agents,
                stored_at,
                changed_at: source.changed_at,
                is_delayed,
            },
            newest_backup,
            tail_bytes: tail.as_ref().map_or(0, |tail| tail.bytes),
            tail_problem: tail.and_then(|tail| tail.problem),
        })
    }

    fn follower_report(&self, agent: &Name, source: &SourceRef) -> Option<v1::FollowerReport> {
        let name = source.to_string();
        let mut reports = self.fleet.queues(agent)?.followers.into_iter();
        reports.find(|report| report.source == name && report.state != "removing")
    }
}

/// Collects one list of periods from the reports of all agents.
fn reported_periods(
    agents: &[(Name, Option<v1::FollowerReport>)],
    list: fn(&v1::FollowerReport) -> &[v1::FollowerGap],
) -> Vec<Gap> {
    let reports = agents.iter().filter_map(|(_, report)| report.as_ref());
    reports.flat_map(list).map(reported_gap).collect()
}

/// The problems and warnings of each follower. If the stream has stopped, the problem that caused it is omitted,
/// because it is already reported.
fn follower_concerns(name: &SourceRef, followers: &Followers, has_stopped: bool) -> Vec<Concern> {
    let (best_agent, mut concerns) = (followers.best().map(|(agent, _)| agent), Vec::new());
    for (agent, report) in &followers.agents {
        let Some(report) = report else { continue };
        let subject = if *agent == name.agent {
            name.to_string()
        } else {
            format!("{name} at {agent}")
        };
        let concern = |kind: &str, number: usize, text: &str| {
            let key = format!("stream {kind} {name} {agent} {number}");
            Concern::new(kinds::stream_alert(name), key, &subject, text)
        };
        let is_best = best_agent == Some(agent);
        let skipped = usize::from(is_best && has_stopped && report.state == "failed");
        for (number, text) in report.problems.iter().enumerate().skip(skipped) {
            // The failure of another agent's follower is not critical: a server that is down does not affect the stream
            // from the best one.
            concerns.push(Concern {
                is_broken: is_best || report.state != "failed",
                ..concern("problem", number, text)
            });
        }
        let warnings = report.warnings.iter().enumerate();
        concerns.extend(warnings.map(|(number, text)| concern("warning", number, text)));
    }
    concerns
}

/// Builds the recoverability message. `stall` is the reason why new data is not becoming recoverable, and its remedy.
fn recoverable_message(
    name: &SourceRef,
    until: UnixMillis,
    stall: Option<(&str, String)>,
    now: UnixMillis,
) -> v1::Recoverable {
    let (reason, remedy) = stall.unwrap_or(("end-of-stream", String::new()));
    let cause = match reason {
        "stream-stopped" => ", because its stream has stopped or is behind",
        "no-base" => ", because no backup belongs to its current stream",
        _ => "",
    };
    v1::Recoverable {
        source: name.to_string(),
        until,
        reason: reason.into(),
        text: format!(
            "recoverable until {} ago{cause}",
            format_duration(now.saturating_sub(until))
        ),
        remedy,
    }
}

fn summary(
    source: &Source,
    streams: &StreamState,
    until: Option<UnixMillis>,
    now: UnixMillis,
) -> v1::SourceStream {
    let followers = &streams.followers;
    let (agent, report) = followers.best().unzip();
    let detail = report.map_or("", |report| report.detail.as_str());
    let (state, recording) = followers.evaluate(now);
    // The delay of a current stream is not a gap.
    let is_current = recording == RecordingState::Current && !streams.coverage.lacks_base;
    let share = streams.coverage.share(
        &streams.uncertain,
        now.saturating_sub(DAY_MS),
        until.filter(|_| is_current).unwrap_or(now),
    );
    let (share, cause) = share
        .filter(|_| followers.is_delayed && !streams.has_unknown_gaps())
        .unzip();
    v1::SourceStream {
        recoverable_share: share,
        gap_cause: holdfast_core::escape(&cause.flatten().unwrap_or_default()),
        source: source.source.to_string(),
        kind: source
            .spec
            .as_ref()
            .map_or("postgres", |spec| spec.kind.as_str())
            .into(),
        agent: agent.map(ToString::to_string).unwrap_or_default(),
        state: state.into(),
        lag_ms: followers.lag_ms(now),
        lag_bytes: report.map_or(0, |report| report.lag_bytes),
        retained_bytes: report.map_or(0, |report| report.retained_bytes),
        is_synchronous: source.streaming() == Some(Streaming::Sync)
            && report.is_some_and(|report| report.is_synchronous),
        detail: holdfast_core::escape(&detail[..detail.floor_char_boundary(DETAIL_MAX)]),
        recoverable_until: until.unwrap_or_default(),
    }
}
