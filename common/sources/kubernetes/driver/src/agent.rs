//! The jobs of an agent.

use crate::{Driver, config::SECTIONS, source};
use async_trait::async_trait;
use holdfast_core::{Name, Result, fault};
use holdfast_engine::{
    config::AnyTable,
    driver::{AgentDriver, DrillTarget, RestoreRequest},
    job_context::JobContext,
    sources::{SourceKind, Work, parse},
};
use holdfast_proto::v1::DrillRestoreWork;
use holdfast_restore::{Snapshot, restorer::Restorer};

#[async_trait]
impl AgentDriver for Driver {
    fn tables(&self) -> Vec<&'static dyn AnyTable> {
        vec![&SECTIONS]
    }

    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>> {
        Ok(Box::new(source::Kubernetes(work.settings()?)))
    }

    fn restorer(&self, request: RestoreRequest<'_>) -> Result<Option<Box<dyn Restorer>>> {
        let options = parse(request.options)?;
        let restorer = source::restorer(request.context, request.source(), request.server, options)?;
        Ok(Some(Box::new(restorer)))
    }

    async fn drill_target(
        &self,
        context: &JobContext,
        snapshot: &Snapshot,
        work: &DrillRestoreWork,
    ) -> Result<DrillTarget> {
        let plan = work.plan.parse::<Name>().map_err(fault::invalid)?;
        let restorer =
            source::drill::restorer(context, &snapshot.root().clear.source, &plan, &work.options).await?;
        Ok(restorer.map_or(DrillTarget::Directory, |restorer| {
            DrillTarget::External(Box::new(restorer))
        }))
    }

    async fn clean_up_drill(&self, context: &JobContext, plan: &Name) -> Result<()> {
        source::drill::clean_up(context, plan).await
    }

    fn reads_trees(&self) -> bool {
        true
    }

    /// Only the claims. The API objects are not restored, because they include Secrets.
    fn tested_trees(&self) -> Option<String> {
        Some(holdfast_kubernetes::claims::tree_path(""))
    }
}
