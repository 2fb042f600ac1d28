//! Restores of PostgreSQL tables and databases from a physical backup.

use crate::restore::{JobOptions, LogicalRestorer, Physical};
use holdfast_core::{Result, fault};
use holdfast_driver_postgres::{
    jobs::recovery_target,
    restore::{Backup, RecoverTo, TargetAction},
};
use holdfast_engine::{
    job_context::JobContext,
    restore_job::{OpenSnapshot, journal::with_successors},
    sources,
};
use holdfast_proto::v1::RecoverySpec;
use holdfast_restore::restorer::Restorer;

/// Returns the restorer into the section `server` of `agent.toml`, or `None` for any other type of restore.
pub async fn restorer(
    context: &JobContext,
    opened: &OpenSnapshot,
    server: Option<&str>,
    options: &str,
) -> Result<Option<Box<dyn Restorer>>> {
    let root = opened.snapshot.root();
    let source = &root.clear.source;
    if server.is_none() || root.sealed.source_kind().is_some() || !JobOptions::is_format_of(options) {
        return Ok(None);
    }
    let options: JobOptions = sources::parse(options)?;
    let restore = crate::source::restorer(context, source, server, options.restore)?;
    let backup = Backup::find(&opened.snapshot).await?;
    let backup = backup.ok_or_else(|| fault::invalid("the snapshot is not a physical PostgreSQL backup"))?;
    let mut recover_to = None;
    if let Some(recovery) = options.recovery {
        let spec = RecoverySpec {
            target: recovery.target,
            value: recovery.value,
            timeline: recovery.timeline,
        };
        recover_to = Some(RecoverTo {
            recovery: recovery_target::recovery(&spec, TargetAction::Promote, recovery.inclusive)?,
            journal: with_successors(source, opened, &context.state.keys_for(source)).await?,
        });
    }
    Ok(Some(Box::new(LogicalRestorer {
        more_tables: options.more_tables,
        physical: Some(Physical {
            backup,
            recover_to,
            accept_loss: options.accept_loss,
        }),
        ..restore.into()
    })))
}
