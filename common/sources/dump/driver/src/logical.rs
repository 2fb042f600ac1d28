//! Restores of PostgreSQL tables and databases from a physical backup, and masked copies.

use crate::{
    masked_copy,
    restore::{JobOptions, LogicalRestorer, Physical},
};
use holdfast_core::Result;
use holdfast_engine::{job_context::JobContext, restore_job::OpenSnapshot, sources};
use holdfast_restore::restorer::Restorer;

/// Returns the restorer into the section `server` of `agent.toml`, or `None` for any other type of restore.
pub async fn restorer(
    context: &JobContext,
    opened: &OpenSnapshot,
    server: Option<&str>,
    options: &str,
) -> Result<Option<Box<dyn Restorer>>> {
    if let Some(name) = server.filter(|_| masked_copy::is_requested(options)) {
        return Box::pin(masked_copy::restorer(context, opened, name, options))
            .await
            .map(Some);
    }
    let root = opened.snapshot.root();
    let source = &root.clear.source;
    if server.is_none() || root.sealed.source_kind().is_some() || !JobOptions::is_format_of(options) {
        return Ok(None);
    }
    let options: JobOptions = sources::parse(options)?;
    let restore = crate::source::restorer(context, source, server, options.restore)?;
    let physical = Physical::open(context, opened, options.recovery, options.accept_loss).await?;
    Ok(Some(Box::new(LogicalRestorer {
        more_tables: options.more_tables,
        physical: Some(physical),
        ..restore.into()
    })))
}
