//! `undo` for a flush of a Redis source.

use super::recreated;
use crate::{
    address::{Address, At},
    cli::UndoArgs,
    cluster::Cluster,
    error::{Result, invalid, io, lift},
};
use holdfast_client::restore::{FileOptions, RecoveryOptions, RestoreRequest, select_replay};
use holdfast_core::{ErrorKind, SourceRef, StreamPosition, shell};
use holdfast_dump::undo::Outcome;
use holdfast_redis::InstanceConfig;
use holdfast_restore::{
    RestoreOptions,
    events::EventId,
    latest::Scope,
    redis::{
        installed_programs,
        undo::{self, Recreated, Request},
    },
    shown,
};
use std::{
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicBool},
};

/// The validated arguments. Each run reads the backups again, so that it knows which keys were deleted meanwhile.
pub(super) struct Prepared {
    source: SourceRef,
    flush: StreamPosition,
    into: InstanceConfig,
    single: bool,
    again: bool,
    skip_conflicts: bool,
    cancel: Arc<AtomicBool>,
}

pub(super) fn prepare(args: &UndoArgs, flush: StreamPosition) -> Result<Prepared> {
    let url = args.into.clone().ok_or_else(|| {
        invalid("a Redis event is undone in a running server").with_hint("add --into redis://HOST:PORT")
    })?;
    let absolute = |path: &Option<PathBuf>| {
        let resolved = path.as_ref().map(std::path::absolute).transpose();
        resolved.map_err(io("resolve a path"))
    };
    let into = InstanceConfig {
        url,
        password_file: absolute(&args.password_file)?,
        tls_ca_file: absolute(&args.tls_ca_file)?,
        ..InstanceConfig::default()
    };
    into.check().map_err(lift)?;
    Ok(Prepared {
        source: args.source.clone(),
        flush,
        into,
        single: args.single,
        again: args.again,
        skip_conflicts: args.skip_conflicts,
        cancel: Arc::clone(&args.cancel),
    })
}

impl Prepared {
    pub(super) async fn run(
        &self,
        cluster: &Cluster,
        commit: bool,
        conflicts: Option<&Path>,
    ) -> Result<Outcome> {
        let source = &self.source;
        let selection = RestoreRequest {
            address: Address::new(source.clone(), At::Latest),
            agent: None,
            to: PathBuf::new(),
            delete: false,
            files: FileOptions::default(),
            scope: Scope::All,
            recovery: RecoveryOptions {
                before: Some(self.flush),
                ..RecoveryOptions::default()
            },
        };
        let selected = select_replay(cluster, &selection).await?;
        let (base, replay) = selected.ok_or_else(|| invalid("no snapshot precedes the event"))?;
        let parent = std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into());
        let temporary = tempfile::TempDir::with_prefix_in("holdfast-", parent)
            .map_err(io("create a temporary directory in TMPDIR or /var/tmp"))?;
        let options = RestoreOptions {
            dry_run: !commit,
            cancel: Arc::clone(&self.cancel),
            ..RestoreOptions::default()
        };
        let request = Request {
            flush: self.flush,
            streams: replay.streams,
            into: self.into.clone(),
            programs: installed_programs(),
            single: self.single,
            again: self.again,
        };
        let undone = undo::run_checked(
            &base,
            temporary.path().to_owned(),
            options,
            request,
            self.skip_conflicts,
        )
        .await;
        let undone = undone.map_err(lift).map_err(|fault| match fault.kind {
            ErrorKind::Conflict => fault.with_hint(format!(
                "to copy the missing keys of all databases into this server anyway: {} --keys '*' {}",
                self.restore_before(self.flush),
                self.server_options()
            )),
            _ => fault,
        })?;
        let mut outcome = undone.outcome;
        if let Some(later) = undone.later_flush {
            let (later, server) = (EventId::Redis(later), self.server_options());
            let note = format!(
                "a later flush is not included; to undo it: holdfastctl undo {source} {later} {server}"
            );
            outcome.notes.push(note);
        }
        outcome.notes.extend(self.remedies(&undone.recreated));
        recreated::write(conflicts, undone.recreated.iter().map(Recreated::to_json))?;
        Ok(outcome)
    }

    /// The commands that get the old values of recreated keys.
    fn remedies(&self, recreated: &[Recreated]) -> Vec<String> {
        let inspect = recreated.last().map(|key| {
            let restore = self.restore_before(key.flush);
            format!(
                "to read the old values of recreated keys from a separate server: {restore} --start --to DIR"
            )
        });
        let printable = recreated
            .iter()
            .find(|key| !key.name.is_empty() && shown(&key.name).as_bytes() == key.name);
        let replace = printable.map(|key| {
            let escape = |character: char| {
                "*?[]\\"
                    .contains(character)
                    .then_some('\\')
                    .into_iter()
                    .chain([character])
            };
            let pattern: String = shown(&key.name).chars().flat_map(escape).collect();
            format!(
                "to overwrite one with its old value: {} --database {} --keys={} --replace {}",
                self.restore_before(key.flush),
                key.database,
                shell::word(&pattern),
                self.server_options()
            )
        });
        inspect.into_iter().chain(replace).collect()
    }

    fn restore_before(&self, flush: StreamPosition) -> String {
        format!(
            "holdfastctl restore {} --before {}",
            self.source,
            EventId::Redis(flush)
        )
    }

    fn server_options(&self) -> String {
        let mut options = format!("--into {}", shell::word(&self.into.url));
        for (flag, path) in [
            ("--password-file", &self.into.password_file),
            ("--tls-ca-file", &self.into.tls_ca_file),
        ] {
            if let Some(path) = path {
                options += &format!(" {flag} {}", shell::word(&path.to_string_lossy()));
            }
        }
        options
    }
}
