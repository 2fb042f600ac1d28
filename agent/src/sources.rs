//! Selects the implementation and the restorer for each source kind that this agent supports. See
//! `docs/design/adding-a-source.md`.

pub use crate::compat::in_sources::*;
pub use holdfast_driver_postgres::source as postgres;
pub use holdfast_engine::sources::*;

pub(crate) use holdfast_driver_dump::source as postgres_dump;
pub(crate) use holdfast_driver_files::source::live::changed_files_note;
pub(crate) use holdfast_driver_kubernetes::source as kubernetes;
pub(crate) use holdfast_driver_redis::source as redis;
use holdfast_engine::{driver::AgentDriver, error::Result, job_context::JobContext};
use holdfast_restore_core::{Snapshot, restorer::Restorer};

fn driver(kind: &str) -> Result<&'static dyn AgentDriver> {
    holdfast_drivers::agent(kind).ok_or_else(|| unsupported(kind))
}

/// Selects the implementation of a source and validates its settings.
pub(crate) fn open(work: Work) -> Result<Box<dyn SourceKind>> {
    driver(work.kind())?.open(work)
}

/// Fails if the restore of a Redis snapshot needs a server program and this host has no compatible one. `loads`
/// specifies whether the restore loads the data into a server.
pub(crate) async fn check_redis_programs(
    context: &JobContext,
    snapshot: &Snapshot,
    loads: bool,
) -> Result<()> {
    holdfast_driver_redis::restore::check_programs(snapshot, redis::programs(&context.config), loads)
        .await
        .map_err(holdfast_engine::error::to_agent_error)
}

/// Returns the restorer for a snapshot's recorded kind, or `None` if it is restored as plain files.
///
/// `server` names a running server in `agent.toml` to restore into. `options` holds the restore options of the kind, as
/// JSON.
pub(crate) fn restorer(
    context: &JobContext,
    snapshot: &Snapshot,
    server: Option<&str>,
    options: &str,
) -> Result<Option<Box<dyn Restorer>>> {
    let root = snapshot.root();
    match root.sealed.source_kind() {
        Some(kind) => driver(kind.as_str())?.restorer(context, &root.clear.source, server, options),
        None => Ok(None),
    }
}

/// The restorer for a dump that a drill loads into a server of its own.
pub(crate) fn dump_restorer(
    context: &JobContext,
    source: &holdfast_core::SourceRef,
    options: &str,
) -> Result<holdfast_driver_dump::restore::DumpRestorer> {
    postgres_dump::restorer(context, source, None, parse(options)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_proto::v1::SourceSpec;

    #[test]
    fn unknown_kinds_and_settings_are_rejected() {
        let opens = |kind: &str, settings: &str| {
            open(Work::Other(SourceSpec {
                kind: kind.into(),
                settings: settings.into(),
                members: Vec::new(),
                journal: String::new(),
            }))
            .is_ok()
        };
        assert!(opens("redis", "{}"));
        assert!(!opens("future", "{}"));
        assert!(!opens("redis", r#"{"future": true}"#));
    }
}
