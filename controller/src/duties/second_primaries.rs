//! Records the second primaries that agents report, so that verdicts and plans know of them while those agents are offline.

use crate::{
    catalog::{
        Command, Queries as _, keys, level,
        model::{MemberAction, MemberChange, Source},
        registration::{RegistrationChange, RegistrationQueries as _},
    },
    duty::{Duty, LeaderTerm, Next},
    error::Result,
    fleet::Fleet,
    scheduling::Observed,
};
use std::{sync::Arc, time::Duration};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps the `copies` of each source current.
pub struct SecondPrimaries(pub Arc<dyn Fleet>);

#[async_trait::async_trait]
impl Duty for SecondPrimaries {
    fn name(&self) -> &'static str {
        "second primaries"
    }

    async fn step(&mut self, leader: &LeaderTerm) -> Result<Next> {
        let view = leader.view();
        let sources: Vec<Source> = view.all(&[keys::SOURCE])?;
        let mut changed = Vec::new();
        for source in sources.iter().filter(|source| source.agents().count() > 1) {
            let name = &source.source;
            for agent in source.agents() {
                let member = Observed::of(name, agent, &*self.0);
                let timeline = member.copy_timeline();
                if member.node.is_none()
                    || source.nodes.copies.get(agent) == timeline.as_ref()
                    || level::in_force(&view)? < level::OUTCOMES
                    || view.registration(name)?.is_withdrawn
                    || view.is_retired(source)?
                {
                    continue;
                }
                let change = RegistrationChange::Member(Box::new(MemberChange {
                    source: name.clone(),
                    agent: agent.clone(),
                    action: MemberAction::Observe(timeline),
                }));
                leader.propose(Command::Registration(change)).await?;
                changed.push(format!("{name} at {agent}"));
            }
        }
        Ok(Next::did_each(POLL_INTERVAL, "recorded the role of", &changed))
    }
}
