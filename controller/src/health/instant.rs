//! The unfinished instant restores that connected agents report.

use super::{Concern, kinds};
use crate::{
    catalog::{CatalogView, Queries as _, keys, model::Agent},
    error::Result,
    fleet::Fleet,
    scope::Scope,
};

pub(super) fn concerns(view: &CatalogView, fleet: &dyn Fleet, scope: &Scope) -> Result<Vec<Concern>> {
    let agents: Vec<Agent> = view.all(&[keys::AGENT])?;
    let mut concerns = Vec::new();
    for agent in agents.iter().filter(|agent| scope.has_vault(agent.vault)) {
        let reported = fleet.queues(&agent.name).map(|report| report.instant_restores);
        for restore in reported.unwrap_or_default() {
            // A failure has its own key, so that it is alerted even if the restore already was.
            let (state, kind) = if restore.is_failing {
                ("failing", kinds::instant_restore_failing(&restore.dir))
            } else {
                ("running", kinds::instant_restore_running(&restore.dir))
            };
            let kind = kind.or_reported(&restore.remedy);
            let dir = blake3::hash(restore.dir.as_bytes()).to_hex();
            let key = format!("instant {} {state} {}", agent.name, &dir[..16]);
            let remedy = format!("on that host, {}", holdfast_core::escape(&restore.remedy));
            let mut concern =
                Concern::new(kind, key, format!("agent {}", agent.name), restore.text).with_remedy(remedy);
            (concern.is_broken, concern.is_quiet) = (restore.is_failing, !restore.is_failing);
            concerns.push(concern);
        }
    }
    Ok(concerns)
}
