//! Undoes a PostgreSQL incident from this machine, in the server that `--into` names.

use crate::{
    cli::UndoArgs,
    cluster::Cluster,
    error::{Result, invalid, io, lift},
};
use holdfast_client::events::Bases;
use holdfast_core::shell;
use holdfast_dump::{Server, ServerConfig};
pub(super) use holdfast_restore::undo::postgres::Prepared;
use holdfast_restore::undo::{order::Order, postgres::Setting};
use std::{path::PathBuf, sync::Arc};

/// The default for `TMPDIR`. `/tmp` is often in memory.
const TEMPORARY_DIR: &str = "/var/tmp";

pub(super) async fn prepare(cluster: &Cluster, args: &UndoArgs, order: Order) -> Result<Prepared> {
    // An empty `--into`, for example from an unset shell variable, must not select the local server.
    let url = args.into.as_deref().filter(|url| !url.trim().is_empty());
    let url = url.ok_or_else(|| {
        invalid("a PostgreSQL event is undone in a running server")
            .with_hint("specify --into postgresql://USER@HOST:PORT/DATABASE")
    })?;
    let absolute = |path: &Option<PathBuf>| {
        let path = path.as_ref().map(std::path::absolute);
        path.transpose().map_err(io("resolve a path"))
    };
    let server = Server::new(&ServerConfig {
        connection: url.into(),
        password_file: absolute(&args.password_file)?,
        tls_ca_file: absolute(&args.tls_ca_file)?,
        ..ServerConfig::default()
    });
    let server = server.map_err(lift)?;

    let mut into = format!(" --into {}", shell::word(url));
    for (option, path) in [
        ("--password-file", &args.password_file),
        ("--tls-ca-file", &args.tls_ca_file),
    ] {
        into.extend(
            path.iter()
                .map(|path| format!(" {option} {}", shell::word(&path.to_string_lossy()))),
        );
    }

    let (bases, journal) = Bases::of(cluster, &args.source).await?;
    let temporary_dir = std::env::var_os("TMPDIR").map_or_else(|| TEMPORARY_DIR.into(), PathBuf::from);
    let setting = Setting {
        source: &args.source,
        backups: &bases,
        journal,
        server,
        into,
        temporary_dir,
        cancel: Arc::clone(&args.cancel),
    };
    Prepared::new(&setting, order).await
}
