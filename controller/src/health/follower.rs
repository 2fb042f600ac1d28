//! Decides from the agents' reports whether a followed source is being recorded. A *follower* is the task in an agent
//! that reads the source's stream.

use holdfast_core::{Name, UnixMillis, format_size};
use holdfast_policy::format_duration;
use holdfast_proto::v1::FollowerReport;

/// A stream lags if its last durable record or heartbeat is older than this.
const LAG_MAX_MS: u64 = 60_000;
/// A delayed stream confirms a time up to this much later.
const DELAY_MAX_MS: u64 = 30_000;
/// A stream also lags if more than this many bytes are pending at the source.
const LAG_MAX_BYTES: u64 = 256 << 20;
/// Time for a follower to start, and then to catch up, before that counts as a problem.
const START_GRACE_MS: u64 = 60_000;

/// What is known about the followers of one source.
pub(super) struct Followers {
    /// The connected agents of the source, with their reports.
    pub agents: Vec<(Name, Option<FollowerReport>)>,
    /// The time of the last record that the controllers have; 0 if there is none.
    pub stored_at: UnixMillis,
    /// When the source's settings last changed.
    pub changed_at: UnixMillis,
    /// Whether the times of the records trail the source, because the stream confirms them later.
    pub is_delayed: bool,
}

/// Whether new data is being recorded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RecordingState {
    Current,
    /// Not recording yet, for a reason that is expected to be temporary.
    Waiting(String),
    /// Not recording; holds the reason and the remedy.
    Failing(String, &'static str),
}

impl Followers {
    /// The follower that is closest to recording the source.
    pub fn best(&self) -> Option<(&Name, &FollowerReport)> {
        let reports = self
            .agents
            .iter()
            .filter_map(|(agent, report)| Some((agent, report.as_ref()?)));
        reports.max_by_key(|(_, report)| {
            // From worst to best. An unknown state ranks below all of these.
            let states = ["standby", "starting", "failed", "streaming"];
            (
                states.iter().position(|state| *state == report.state),
                report.durable_at,
            )
        })
    }

    /// The age of the last durable record or heartbeat. Without either, the time since the source's settings changed.
    pub fn lag_ms(&self, now: UnixMillis) -> u64 {
        let reported = self.best().map_or(0, |(_, report)| report.durable_at);
        now.saturating_sub(match reported.max(self.stored_at) {
            0 => self.changed_at,
            at => at,
        })
    }

    /// Returns the state's name in the API, and its meaning for protection.
    pub fn evaluate(&self, now: UnixMillis) -> (&'static str, RecordingState) {
        let is_recent = |since: UnixMillis| now.saturating_sub(since) < START_GRACE_MS;
        let stopped = |reason: String, remedy| {
            RecordingState::Failing(format!("new data is not being recorded: {reason}"), remedy)
        };
        let starting = (
            "starting",
            RecordingState::Waiting("its stream is starting".into()),
        );
        let Some((agent, report)) = self.best() else {
            return match self.agents.first() {
                None => (
                    "offline",
                    stopped("no agent is connected".into(), "start its agent"),
                ),
                Some(_) if is_recent(self.changed_at) => starting,
                Some((agent, _)) => (
                    "missing",
                    stopped(
                        format!("agent {agent} does not follow the source"),
                        "upgrade the agent",
                    ),
                ),
            };
        };
        let lag_ms = self.lag_ms(now);
        let is_timely = lag_ms <= LAG_MAX_MS + if self.is_delayed { DELAY_MAX_MS } else { 0 };
        let has_data = report.durable_at.max(self.stored_at) > 0;
        match report.state.as_str() {
            "streaming" if has_data && is_timely && report.lag_bytes <= LAG_MAX_BYTES => {
                ("streaming", RecordingState::Current)
            }
            // A follower that has just started gets a grace period. Also check the lag, or one that keeps restarting
            // would never be reported.
            "streaming" | "starting"
                if is_recent(report.state_since) && (is_timely || is_recent(self.changed_at)) =>
            {
                starting
            }
            // The follower has stored everything, and knows why it cannot confirm it.
            "streaming"
                if self.is_delayed && report.lag_bytes <= LAG_MAX_BYTES && !report.problems.is_empty() =>
            {
                (
                    "lagging",
                    RecordingState::Failing(
                        format!("the last recoverable time is {} ago", format_duration(lag_ms)),
                        "see the other problem of this stream",
                    ),
                )
            }
            "streaming" => {
                let text = format!(
                    "its stream is behind: the last durable record is {} old, and {} wait at the source",
                    format_duration(lag_ms),
                    format_size(report.lag_bytes)
                );
                (
                    "lagging",
                    RecordingState::Failing(
                        text,
                        "check the network, and the load on the agent and the controllers",
                    ),
                )
            }
            "standby" => (
                "standby",
                stopped(
                    "no connected member follows the source".into(),
                    "check that a primary is running, and that the agent on its host is connected",
                ),
            ),
            state => {
                let reason = report.problems.first().cloned();
                let reason =
                    reason.unwrap_or_else(|| format!("agent {agent} has not started the stream yet"));
                let state = if state == "starting" { "starting" } else { "failed" };
                (state, stopped(reason, "see the agent's log"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: UnixMillis = 10 * START_GRACE_MS;

    fn report(state: &str, durable_at: UnixMillis) -> Option<FollowerReport> {
        Some(FollowerReport {
            state: state.into(),
            durable_at,
            ..FollowerReport::default()
        })
    }

    fn evaluate_reports(
        reports: Vec<Option<FollowerReport>>,
        changed_at: UnixMillis,
    ) -> (&'static str, &'static str) {
        let followers = Followers {
            agents: reports
                .into_iter()
                .map(|report| ("db1".parse().unwrap(), report))
                .collect(),
            stored_at: 0,
            changed_at,
            is_delayed: false,
        };
        match followers.evaluate(NOW) {
            (state, RecordingState::Current) => (state, "current"),
            (state, RecordingState::Waiting(_)) => (state, "waiting"),
            (state, RecordingState::Failing(..)) => (state, "failing"),
        }
    }

    #[test]
    fn only_a_follower_with_recent_durable_data_is_current() {
        let backlog = report("streaming", NOW).map(|report| FollowerReport {
            lag_bytes: LAG_MAX_BYTES + 1,
            ..report
        });
        for (reports, expected) in [
            (vec![], ("offline", "failing")),
            (vec![None], ("missing", "failing")),
            (vec![report("streaming", NOW - 1000)], ("streaming", "current")),
            (
                vec![report("streaming", NOW - LAG_MAX_MS - 1)],
                ("lagging", "failing"),
            ),
            (vec![report("streaming", 0)], ("lagging", "failing")),
            (vec![backlog], ("lagging", "failing")),
            (vec![report("starting", NOW)], ("starting", "failing")),
            (
                vec![report("failed", NOW), report("standby", 0)],
                ("failed", "failing"),
            ),
            (vec![report("standby", NOW), None], ("standby", "failing")),
            (
                vec![report("failed", 0), report("streaming", NOW)],
                ("streaming", "current"),
            ),
            (vec![report("future", NOW)], ("failed", "failing")),
        ] {
            assert_eq!(evaluate_reports(reports, 0), expected);
        }
        assert_eq!(evaluate_reports(vec![None], NOW - 1000), ("starting", "waiting"));
        assert_eq!(evaluate_reports(vec![], NOW - 1000), ("offline", "failing"));
    }
}
