//! The jobs of an agent.

use crate::{Driver, config::SECTIONS, recovery_record, restore, source};
use async_trait::async_trait;
use holdfast_core::{ErrorKind, Fault, HasKind as _, Result, SourceRef};
use holdfast_engine::{
    config::{AnyTable, Config},
    driver::{AgentDriver, AgentUndoer, DrillTarget, RestoreRequest},
    job_context::JobContext,
    restore_job::is_host_recovery,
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
        Ok(Box::new(source::Redis(work.settings()?)))
    }

    fn may_have_members(&self, config: &Config, source: &SourceRef) -> bool {
        SECTIONS.of(config).contains_key(&source.source)
    }

    fn restorer(&self, request: RestoreRequest<'_>) -> Result<Option<Box<dyn Restorer>>> {
        let mut restorer =
            source::restorer(&request.context.config, request.server, parse(request.options)?)?;
        restorer.streams = request.streams;
        if is_host_recovery() {
            let original = &request.snapshot.root().clear.source;
            restorer.recovery_record =
                Some(recovery_record::path(&request.context.config.state_dir, original));
        }
        Ok(Some(Box::new(restorer)))
    }

    fn undo(&self) -> Option<&dyn AgentUndoer> {
        Some(self)
    }

    async fn may_replay(&self, snapshot: &Snapshot) -> Result<bool> {
        match restore::position_of(snapshot).await {
            // The restorer reports a corrupt manifest later.
            Err(error) if error.kind() == ErrorKind::Corrupt => Ok(false),
            position => Ok(position?.is_some()),
        }
    }

    async fn drill_target(
        &self,
        context: &JobContext,
        snapshot: &Snapshot,
        _: &DrillRestoreWork,
    ) -> Result<DrillTarget> {
        let programs = restore::check_programs(snapshot, source::programs(&context.config), true).await;
        Ok(DrillTarget::Server {
            product: "Redis",
            programs: programs.map_err(Fault::from),
        })
    }

    /// A snapshot is compressed, and its values expand when they are loaded.
    fn memory_factor(&self) -> u64 {
        8
    }
}
