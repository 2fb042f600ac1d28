//! The jobs of an agent.

use crate::{
    Driver,
    config::SECTIONS,
    restore::{self, Continuous, JobOptions, LogicalRestorer, read_base},
    source,
};
use async_trait::async_trait;
use holdfast_core::{ErrorKind, HasKind as _, Result, SnapshotId, fault};
use holdfast_engine::{
    config::AnyTable,
    driver::{AgentDriver, AgentUndoer, DrillTarget, RestoreRequest, scratch_name},
    job_context::JobContext,
    sources::{SourceKind, Work, parse},
};
use holdfast_proto::v1::DrillRestoreWork;
use holdfast_restore::{
    Snapshot,
    replay::{ReplayOptions, StreamReplay},
    restorer::Restorer,
};
use serde_json::{Map, Value};

#[async_trait]
impl AgentDriver for Driver {
    fn tables(&self) -> Vec<&'static dyn AnyTable> {
        vec![&SECTIONS, &crate::masked_copy::SECTIONS]
    }

    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>> {
        Ok(Box::new(source::PostgresDump(work.settings()?)))
    }

    fn restorer(&self, request: RestoreRequest<'_>) -> Result<Option<Box<dyn Restorer>>> {
        let (context, name, server) = (request.context, request.source(), request.server);
        let mut options: Map<String, Value> = parse(request.options)?;
        let replay: Option<ReplayOptions> = parse(&options.remove("replay").unwrap_or_default().to_string())?;
        let options = Value::Object(options).to_string();
        let (options, more_tables) = if server.is_some() && JobOptions::is_format_of(&options) {
            let options: JobOptions = parse(&options)?;
            if options.recovery.is_some() {
                return Err(fault::invalid("the snapshot is not a physical PostgreSQL backup"));
            }
            (options.restore, options.more_tables)
        } else {
            (parse(&options)?, Vec::new())
        };
        let restorer = source::restorer(context, name, server, options)?;
        let scratch = context.config.scratch.as_ref();
        let continuous = replay.zip(request.streams).map(|(options, streams)| Continuous {
            replay: StreamReplay { options, streams },
            scratch: scratch.map(|root| root.join(scratch_name(context.job))),
            predecessor: request.predecessor,
        });
        Ok(Some(Box::new(LogicalRestorer {
            more_tables,
            continuous,
            ..restorer.into()
        })))
    }

    fn undo(&self) -> Option<&dyn AgentUndoer> {
        Some(self)
    }

    async fn may_replay(&self, snapshot: &Snapshot) -> Result<bool> {
        match read_base(snapshot).await {
            // The test reports the damage as its verdict.
            Err(error) if error.kind() == ErrorKind::Corrupt => Ok(true),
            base => Ok(base?.is_some()),
        }
    }

    async fn predecessor(&self, snapshot: &Snapshot) -> Result<Option<SnapshotId>> {
        match read_base(snapshot).await {
            Err(error) if error.kind() == ErrorKind::Corrupt => Ok(None),
            base => Ok(base?.flatten().and_then(|stored| stored.base.previous)),
        }
    }

    fn replays_in_scratch(&self) -> bool {
        true
    }

    async fn drill_target(
        &self,
        context: &JobContext,
        snapshot: &Snapshot,
        work: &DrillRestoreWork,
    ) -> Result<DrillTarget> {
        if !work.paths.is_empty() {
            return Ok(DrillTarget::Directory);
        }
        let options = if work.options.is_empty() {
            "{}"
        } else {
            &work.options
        };
        let restorer = source::restorer(context, &snapshot.root().clear.source, None, parse(options)?)?;
        Ok(DrillTarget::Loaded(Box::new(move |replay| {
            restore::loader(restorer, replay)
        })))
    }
}
