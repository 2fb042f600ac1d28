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
        // A record can outlast the removal of the other members.
        let may_change = |source: &&Source| source.agents().count() > 1 || !source.nodes.copies.is_empty();
        for source in sources.iter().filter(may_change) {
            let name = &source.source;
            for agent in source.agents() {
                let recorded = source.nodes.copies.get(agent).copied();
                let timeline = Observed::of(name, agent, &*self.0).copy_timeline(recorded);
                if timeline == recorded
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
