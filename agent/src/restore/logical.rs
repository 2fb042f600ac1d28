//! Restores of PostgreSQL tables and databases that need more than a dump's options: several tables, or a physical backup.

use crate::{
    restore::job::{OpenSnapshot, journal::journal, recovery_target},
    sources,
};
use holdfast_core::Name;
use holdfast_driver_dump::restore::{JobOptions, LogicalRestorer, Physical};
use holdfast_driver_postgres::restore::{Backup, RecoverTo, TargetAction};
use holdfast_engine::{
    error::{AgentError, Result, error_with_hint},
    job_context::JobContext,
};
use holdfast_proto::v1::RecoverySpec;
use holdfast_restore_core::restorer::Restorer;

/// Returns the restorer into the section `server` of `agent.toml`, or `None` for any other type of restore.
pub(super) async fn restorer(
    context: &JobContext,
    opened: &OpenSnapshot,
    server: Option<&str>,
    options: &str,
) -> Result<Option<Box<dyn Restorer>>> {
    let root = opened.snapshot.root();
    let (source, kind) = (&root.clear.source, root.sealed.source_kind().map(Name::as_str));
    let is_logical =
        serde_json::from_str::<serde_json::Value>(options).is_ok_and(|json| json.get("restore").is_some());
    if !is_logical || server.is_none() || kind.is_some_and(|kind| kind != holdfast_dump::KIND) {
        return Ok(None);
    }
    let options: JobOptions = sources::parse(options)?;
    let restore = sources::postgres_dump::restorer(context, source, server, options.restore)?;
    let backup = Backup::find(&opened.snapshot).await.map_err(error_with_hint)?;
    if backup.is_none() && (kind.is_none() || options.recovery.is_some()) {
        return Err(AgentError::Invalid(
            "the snapshot is not a physical PostgreSQL backup".into(),
        ));
    }
    let mut recover_to = None;
    if let Some(recovery) = options.recovery {
        let spec = RecoverySpec {
            target: recovery.target,
            value: recovery.value,
            timeline: recovery.timeline,
        };
        recover_to = Some(RecoverTo {
            recovery: recovery_target::recovery(&spec, TargetAction::Promote, recovery.inclusive)?,
            journal: journal(source, opened, &context.state.keys).await?,
        });
    }
    Ok(Some(Box::new(LogicalRestorer {
        more_tables: options.more_tables,
        physical: backup.map(|backup| Physical {
            backup,
            recover_to,
            accept_loss: options.accept_loss,
        }),
        ..restore.into()
    })))
}
