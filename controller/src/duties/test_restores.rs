//! Starts the test restores that policies schedule. Each tests a source's newest backup. For PostgreSQL, it tests the
//! newest complete backup and all WAL archived after it.

use crate::{
    catalog::{
        Command, Queries as _,
        model::{RecoverySpec, Source},
        paged,
    },
    duty::{Duty, LeaderTerm, Next},
    error::{Error, Result},
    fleet::Fleet,
    health::testers::Testers,
    policies::Policies,
    selection::snapshot_to_test,
};
use holdfast_core::{ErrorKind, JobId};
use std::{sync::Arc, time::Duration};

/// How often to check whether a test is due.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Starts scheduled test restores.
pub struct TestRestores {
    fleet: Arc<dyn Fleet>,
}

impl TestRestores {
    /// Creates the duty. `fleet` provides the connected agents.
    pub fn new(fleet: Arc<dyn Fleet>) -> Self {
        Self { fleet }
    }
}

#[async_trait::async_trait]
impl Duty for TestRestores {
    fn name(&self) -> &'static str {
        "test restores"
    }

    async fn step(&mut self, leader: &LeaderTerm) -> Result<Next> {
        let (view, now) = (leader.view(), leader.now());
        let policies = Policies::read(&view)?;
        if policies.iter().all(|policy| policy.policy.test_restore.is_none()) {
            return Ok(Next::idle(POLL_INTERVAL));
        }
        let mut started = Vec::new();
        for source in paged(|after, limit| view.sources(after, limit)) {
            let source = &source?;
            let name = &source.source;
            let Some(assignment) = view.source_plan(name)? else {
                continue;
            };
            let Some(policy) = policies.get(&assignment.policy) else {
                continue;
            };
            let Some(schedule) = policy.tests() else { continue };
            let since = policy.tests_since(&assignment);
            // A time in the future must not postpone the tests.
            let since = if since > now { 0 } else { since };
            let Some((due, agent)) = schedule
                .due(since, now)
                .zip(Testers::of(&view, source, Some(policy), &*self.fleet)?.scheduled())
            else {
                continue;
            };
            let Some(snapshot) = snapshot_to_test(&view, source)? else {
                continue;
            };
            let command = Command::TestPlanned {
                agent: Some(agent.clone()),
                job: JobId::generate(),
                source: name.clone(),
                snapshot: snapshot.id,
                planned: due.planned,
                recovery: recovery_spec(source),
            };
            match leader.propose(command).await {
                Ok(_) => started.push(name.to_string()),
                Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Conflict => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Next::did_each(
            POLL_INTERVAL,
            "started test restores of",
            &started,
        ))
    }
}

/// The recovery target of a test restore, or `None` unless the source is PostgreSQL. The test replays all archived WAL.
/// If there is none, the agent stops at the end of the backup.
pub(super) fn recovery_spec(source: &Source) -> Option<RecoverySpec> {
    source.postgres.is_some().then(|| RecoverySpec {
        target: "latest".into(),
        value: String::new(),
        timeline: "latest".into(),
    })
}
