//! Tries the start of a restored server without its data, for dry runs and the checks of recovery plans.

use super::{
    backup::Backup,
    program::{Program, list},
    server::{Purpose, Server},
};
use holdfast_redis::{RedisError, isolation};
use holdfast_restore::{
    RestoreError, Result, endpoint::Endpoint, error::io_error, owned_dir::Dir, restorer::RestoreJob,
};
use std::{collections::BTreeMap, fs::File};

/// Starts the server with the operator's `arguments` in a temporary directory, and returns warnings. Arguments that
/// reach outside that directory are omitted, so the server has only a private socket. Its ports are tested separately.
pub(super) fn try_start(
    job: &RestoreJob<'_>,
    backup: &Backup,
    program: &Program,
    arguments: &[String],
) -> Result<Vec<String>> {
    let (arguments, mut outside) = isolation::split_arguments(arguments);
    check_ports(&mut outside)?;
    let Ok(parent) = tempfile::TempDir::with_prefix("holdfast-trial-") else {
        return Ok(vec![
            "the server was not run, because no temporary directory is writable; set TMPDIR".to_owned(),
        ]);
    };
    let parent_dir = Dir {
        fd: File::open(parent.path())
            .map_err(io_error("open", parent.path()))?
            .into(),
        path: parent.path().into(),
    };
    let dir = parent_dir.create_dir("data")?;
    dir.finish(program.account)?;
    let shard = &backup.manifest.shards[0];
    let (databases, purpose) = (backup.databases(shard), Purpose::Service(&arguments));
    let mut server = Server::start(program, &dir, shard, databases, purpose, &job.options.cancel)?;
    let loaded = server.connection.info()?.modules();
    let mut warnings = Vec::new();
    if !loaded.is_superset(&shard.modules) {
        warnings.push(format!(
            "the server lacked modules of the source ({}), so it may be unable to load the data",
            list(shard.modules.difference(&loaded))
        ));
    }
    if !outside.is_empty() {
        warnings.push(format!(
            "the options that reach outside the directory were not tried: {}",
            list(outside.keys())
        ));
    }
    Ok(warnings)
}

/// Fails if the server could not listen on its ports. Removes the settings that were tested.
fn check_ports(settings: &mut BTreeMap<String, Vec<String>>) -> Result<()> {
    let conflict = |text: String| Err(RestoreError::from(RedisError::conflict(text)));
    let hosts = settings
        .remove("bind")
        .unwrap_or_else(|| vec!["127.0.0.1".into()]);
    for name in ["port", "tls-port"] {
        let port = match settings.remove(name).map(|values| values.concat().parse::<u16>()) {
            None | Some(Ok(0)) => continue,
            Some(Ok(port)) => port,
            Some(Err(_)) => return Err(RestoreError::Invalid("--server-options has an invalid port")),
        };
        for host in &hosts {
            // A leading hyphen marks an optional address.
            let endpoints = match host.trim_start_matches('-') {
                "*" => Endpoint::local("0.0.0.0", port),
                "::*" => Endpoint::local("::", port),
                host => Endpoint::local(host, port),
            };
            if endpoints.is_empty() && !host.starts_with('-') {
                return conflict(format!(
                    "--bind names {host}, which is not an address of this host"
                ));
            }
            if let Some(address) = endpoints.iter().find(|endpoint| endpoint.is_in_use()) {
                return conflict(format!(
                    "another server uses {address}; the restored server cannot start while that one runs"
                ));
            }
        }
    }
    Ok(())
}
