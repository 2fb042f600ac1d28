//! Selects the implementation and the restorer for each source kind that this agent supports. See
//! `docs/design/adding-a-source.md`.

pub use crate::compat::in_sources::*;
pub use holdfast_driver_postgres::source as postgres;
pub use holdfast_engine::sources::*;

use holdfast_core::Name;
use holdfast_driver_bucket::source as bucket;
use holdfast_driver_command::source as command;
use holdfast_driver_dump::source as postgres_dump;
use holdfast_driver_files::source as files;
pub(crate) use holdfast_driver_files::source::live::changed_files_note;
use holdfast_driver_git::source as git;
use holdfast_driver_kubernetes::source as kubernetes;
use holdfast_driver_logs::source as logs;
use holdfast_driver_redis::source as redis;
use holdfast_driver_volumes::source as volumes;
use holdfast_engine::{
    error::{AgentError, Result},
    job_context::JobContext,
};
use holdfast_restore_core::{Snapshot, restorer::Restorer};
use postgres::kind;

/// Selects the implementation of a source and validates its settings.
pub(crate) fn open(work: Work) -> Result<Box<dyn SourceKind>> {
    Ok(match work {
        Work::Files(spec) => Box::new(files::Files(spec)),
        Work::Postgres(spec) => Box::new(kind::Postgres(spec)),
        Work::Other(spec) => match spec.kind.as_str() {
            holdfast_git_spec::KIND => Box::new(git::Git(parse(&spec.settings)?)),
            holdfast_command_spec::KIND => Box::new(command::Command::new(parse(&spec.settings)?)),
            holdfast_redis::KIND => Box::new(redis::Redis(parse(&spec.settings)?)),
            holdfast_logs::KIND => Box::new(logs::Logs::new(parse(&spec.settings)?)?),
            holdfast_dump::KIND => Box::new(postgres_dump::PostgresDump(parse(&spec.settings)?)),
            holdfast_kubernetes::KIND => Box::new(kubernetes::Kubernetes(parse(&spec.settings)?)),
            holdfast_volumes_spec::KIND => Box::new(volumes::Volumes(parse(&spec.settings)?)),
            holdfast_bucket_spec::KIND => Box::new(bucket::Bucket(parse(&spec.settings)?)),
            kind => return Err(unsupported(kind)),
        },
    })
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
    let (config, source) = (&context.config, &snapshot.root().clear.source);
    Ok(match snapshot.root().sealed.source_kind().map(Name::as_str) {
        Some(holdfast_command_spec::KIND) => Some(Box::new(command::restorer(context, source, server)?)),
        None | Some(holdfast_volumes_spec::KIND) => None,
        Some(holdfast_bucket_spec::KIND) => bucket::restorer(context, source, server, options)?,
        Some(holdfast_git_spec::KIND) => Some(git::restorer(config, server, parse(options)?)?),
        Some(holdfast_redis::KIND) => Some(Box::new(redis::restorer(config, server, parse(options)?)?)),
        Some(holdfast_dump::KIND) => Some(Box::new(postgres_dump::restorer(
            context,
            source,
            server,
            parse(options)?,
        )?)),
        Some(holdfast_kubernetes::KIND) => Some(Box::new(kubernetes::restorer(
            context,
            source,
            server,
            parse(options)?,
        )?)),
        Some(kind) => return Err(unsupported(kind)),
    })
}

/// The restorer for a dump that a drill loads into a server of its own.
pub(crate) fn dump_restorer(
    context: &JobContext,
    source: &holdfast_core::SourceRef,
    options: &str,
) -> Result<holdfast_driver_dump::restore::DumpRestorer> {
    postgres_dump::restorer(context, source, None, parse(options)?)
}

fn unsupported(kind: &str) -> AgentError {
    AgentError::Invalid(format!(
        "this agent does not support sources of kind {kind:?}; upgrade it"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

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
