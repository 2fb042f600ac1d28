//! Translates command-line options into a logical PostgreSQL restore.

use crate::{
    cli::{DumpArgs, ServerArgs, TargetArgs},
    error::{Result, invalid, io, lift, lift_display},
};
use holdfast_dump::{Server, ServerConfig, table::Triggers};
use holdfast_restore::dump::{DumpRestorer, Options, bin_dirs};
use std::path::PathBuf;

/// The restorer for this machine. With `--agent`, `--into` is a section's name and is not parsed.
pub(super) fn restorer(
    args: &DumpArgs,
    shared: &ServerArgs,
    target: &TargetArgs,
    is_on_agent: bool,
) -> Result<DumpRestorer> {
    if shared.keys.is_some() || shared.server_program.is_some() || target.start {
        return Err(invalid(
            "--keys, --server-program and --start do not apply to a restore into a PostgreSQL server",
        ));
    }
    let absolute = |path: &Option<PathBuf>| {
        path.as_ref()
            .map(std::path::absolute)
            .transpose()
            .map_err(io("resolve a path"))
    };
    let config = ServerConfig {
        connection: shared.into.clone().unwrap_or_default(),
        password_file: absolute(&shared.password_file)?,
        tls_ca_file: absolute(&shared.tls_ca_file)?,
        ..ServerConfig::default()
    };
    // An unset shell variable must not select the local server.
    if config.connection.trim().is_empty() {
        return Err(invalid("--into requires a server"));
    }
    Ok(DumpRestorer {
        options: options(args, shared),
        condition: args.condition.clone(),
        into: (!is_on_agent)
            .then(|| Server::new(&config))
            .transpose()
            .map_err(lift)?,
        bin_dirs: bin_dirs(),
    })
}

/// The options for an agent, as JSON.
pub(super) fn agent_options(args: &DumpArgs, shared: &ServerArgs) -> Result<String> {
    if shared.password_file.is_some() || shared.tls_ca_file.is_some() {
        return Err(
            invalid("--password-file and --tls-ca-file cannot be used with --agent")
                .with_hint("set them in agent.toml on that host"),
        );
    }
    if args.condition.is_some() {
        return Err(
            invalid("--where cannot be used with --agent, because agents do not run SQL from a job")
                .with_hint("run holdfastctl without --agent on a host that can reach the server"),
        );
    }
    serde_json::to_string(&options(args, shared)).map_err(lift_display)
}

fn options(args: &DumpArgs, shared: &ServerArgs) -> Options {
    Options {
        database: shared.database.clone(),
        table: args.table.clone(),
        rename: args.rename.clone(),
        replace: shared.replace,
        globals: args.globals,
        no_owner: args.no_owner,
        jobs: args.jobs.map(usize::from),
        triggers: args.triggers.as_deref().map(|mode| match mode {
            "fire" => Triggers::Fire,
            _ => Triggers::Disable,
        }),
        search_path: args.search_path.clone(),
    }
}
