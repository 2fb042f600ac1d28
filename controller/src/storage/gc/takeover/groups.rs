//! Imports groups and their runs from a backup of an earlier catalog.

use super::TakeoverRun;
use crate::{
    catalog::{Actor, Command, Queries as _, model::GroupChange, query::groups::GroupQueries as _},
    error::Result,
};

impl TakeoverRun<'_> {
    /// Imports the groups and runs that this catalog lacks. Call this after the snapshots were imported, because a run
    /// is linked only to snapshots that exist.
    pub(super) async fn import_groups(&mut self) -> Result<()> {
        let (takeover, view) = (self.takeover, self.gc.catalog.view());
        let backup = &takeover.copy;
        for spec in &backup.groups {
            if view.group(&spec.name)?.is_some() {
                continue;
            }
            let mut spec = spec.clone();
            let old = backup
                .policies
                .iter()
                .find(|old| Some(&old.name) == spec.policy.as_ref());
            if let Some(old) = old
                && view
                    .policy(&old.name)?
                    .is_some_and(|new| new.document != old.document)
            {
                self.report_skipped(format!(
                    "group {} has no policy, because policy {} has different settings in this cluster; apply the \
                     group again",
                    spec.name, old.name
                ));
                spec.policy = None;
            }
            self.propose(Command::Group(GroupChange::Import(spec))).await?;
        }
        for run in &backup.group_runs {
            if view.group_run(&run.id())?.is_none() {
                let change = GroupChange::ImportRun(Box::new(run.clone()));
                self.propose_as(Actor::System, Command::Group(change)).await?;
            }
        }
        Ok(())
    }
}
