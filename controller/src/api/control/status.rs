//! The `Status` call: a summary of the cluster's health, the protection of each source, and current problems.

use super::Control;
use crate::{
    catalog::{
        Actor, Queries as _, keys,
        model::{Agent, JobState},
    },
    error::Result,
    health::{
        Concern, Protection, Report,
        proof::{Proof, TestState},
    },
    scope::Scope,
    wire::Convert as _,
};
use holdfast_proto::v1;

/// Maximum number of warnings in one response; about one screen.
const WARNINGS_MAX: usize = 50;
/// Maximum number of sources in one response. `REASON_MAX` limits each reason, in bytes. Together they keep the
/// response well below the message limit.
const SOURCES_MAX: usize = 5000;
const REASON_MAX: usize = 800;
/// Maximum number of streams, and of their members, in one response.
const STREAMS_MAX: usize = 1000;
/// Maximum number of recovery times in one response.
const RECOVERY_TIMES_MAX: usize = 1000;

impl Control {
    pub(super) async fn status(&self, actor: Actor, _: v1::StatusRequest) -> Result<v1::StatusResponse> {
        let scope = self.scope(&actor)?;
        let report = self.health.check_scope(&scope).await?;
        let sources_by_state = Protection::ALL.map(|state| (state.as_str().to_owned(), report.count(state)));
        let Report {
            sources,
            proofs,
            copies,
            rule,
            healed: _,
            deadlines: _,
            standbys,
            stores,
            counts,
            concerns,
            recoverable,
            mut recovery_times,
            mut streams,
        } = report;
        recovery_times.sort_by_key(|time| std::cmp::Reverse(time.estimate_ms));
        recovery_times.truncate(RECOVERY_TIMES_MAX);
        // Sort the problems first, so that truncation drops healthy streams. The sources are sorted likewise.
        streams.sort_by_key(|stream| stream.state == "streaming");
        streams.truncate(STREAMS_MAX);
        let mut source_members = self.source_members(sources.keys())?;
        source_members.truncate(STREAMS_MAX);
        let mut sources: Vec<_> = sources.into_iter().collect();
        sources.sort_by_key(|(_, health)| health.state);
        let protection = sources.into_iter().take(SOURCES_MAX).map(|(source, health)| {
            let (test_state, untested_reason) = match proofs.get(&source).map(|proof| &proof.test) {
                Some(TestState::Tested) => ("tested", ""),
                Some(TestState::Untested(reason)) => ("untested", *reason),
                Some(TestState::NotApplicable) | None => ("", ""),
            };
            v1::SourceProtection {
                test_state: test_state.into(),
                untested_reason: untested_reason.into(),
                source: source.to_string(),
                state: health.state.as_str().into(),
                reason: health.reason[..health.reason.floor_char_boundary(REASON_MAX)].into(),
                restorable_at: health.restorable_at.unwrap_or_default(),
            }
        });
        let count =
            |is_counted: fn(&Proof) -> bool| proofs.values().filter(|proof| is_counted(proof)).count() as u64;
        let view = self.catalog.read().await?;
        let meta = view.meta()?;
        let ((applied_index, catalog_hash), members, agents_connected) = if scope.is_limited() {
            ((0, String::new()), Vec::new(), self.connected_in(&scope)?)
        } else {
            (view.hash(), self.members(), self.fleet.connected())
        };
        let discovery = Some(self.discovery_summary(&view, &scope).await?);
        let mut jobs_running = 0;
        for job in view.active_jobs(None)? {
            jobs_running += u64::from(job.state == JobState::Running && scope.has_source(&job.source)?);
        }
        let oldest = counts.oldest.map(|(source, at)| (source.to_string(), at));
        let (oldest_source, oldest_at) = oldest.unwrap_or_default();
        Ok(v1::StatusResponse {
            lacks_channels: self.channels.current()?.is_empty(),
            cluster: meta.as_ref().map(|meta| meta.cluster).convert(),
            name: meta.as_ref().map(|meta| meta.name.clone()).unwrap_or_default(),
            version: env!("CARGO_PKG_VERSION").into(),
            now: self.catalog.now(),
            applied_index,
            catalog_hash,
            discovery,
            leader: self.catalog.leader().map_or(0, |(node, _)| node),
            node: self.node.0,
            members,
            layout: (!scope.is_limited()).then(|| self.layout()).transpose()?,
            copies,
            rule,
            stores,
            standbys,
            agents: counts.agents,
            agents_connected: agents_connected as u64,
            sources: counts.sources,
            sources_unprotected: counts.unprotected,
            snapshots: counts.snapshots,
            jobs_running,
            jobs_failed_last_day: counts.failed_last_day,
            warnings: concerns
                .iter()
                .take(WARNINGS_MAX)
                .map(ToString::to_string)
                .collect(),
            severities: concerns
                .iter()
                .take(WARNINGS_MAX)
                .map(|concern| concern.severity().as_str().into())
                .collect(),
            explanations: concerns.iter().take(WARNINGS_MAX).map(explanation).collect(),
            sources_tested: count(|proof| proof.test == TestState::Tested),
            sources_untested: count(|proof| matches!(proof.test, TestState::Untested(_))),
            sources_on_one_disk: count(|proof| proof.is_on_one_disk),
            addresses: meta.map(|meta| meta.addresses).unwrap_or_default(),
            certificates: self.certificate_states(),
            protection: protection.collect(),
            sources_by_state: sources_by_state.into(),
            sources_in_time: counts.in_time,
            sources_late: counts.late,
            sources_unplanned: counts.unplanned,
            oldest_source,
            oldest_at,
            tested_at: counts.tested_at,
            scrubbed_at: counts.scrubbed_at,
            recoverable,
            recovery_times,
            streams,
            source_members,
            broken: concerns.iter().filter(|concern| concern.is_broken).count() as u64,
        })
    }

    /// Counts the connected agents whose vaults are in `scope`.
    fn connected_in(&self, scope: &Scope) -> Result<usize> {
        let agents: Vec<Agent> = self.catalog.view().all(&[keys::AGENT])?;
        let visible = agents.iter().filter(|agent| scope.has_vault(agent.vault));
        Ok(visible
            .filter(|agent| self.fleet.is_connected(&agent.name))
            .count())
    }
}

fn explanation(concern: &Concern) -> v1::WarningExplanation {
    let explanation = concern.explanation();
    v1::WarningExplanation {
        code: concern.code().into(),
        subject: concern.subject.clone(),
        // A detail that repeats the message is the whole warning, so that `status` prints that in one line.
        detail: if explanation.cause == concern.text {
            explanation.detail
        } else {
            concern.to_string()
        },
        title: explanation.title,
        cause: explanation.cause,
        next_step: explanation.next_step,
    }
}
