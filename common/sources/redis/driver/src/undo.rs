//! Finds the server and the base for the undo of a flush, and reports the result.

use crate::{
    Driver,
    config::SECTIONS,
    restore::{
        installed_programs,
        undo::{self, Recreated},
    },
};
use async_trait::async_trait;
use holdfast_core::{
    ErrorKind, Fault, Name, Result, SourceRef, StreamPosition,
    fault::{invalid, io},
    shell,
};
use holdfast_engine::{
    config::Config,
    driver::{AgentUndoer, UndoLogin},
    setup::protect::record::AdminLogin,
};
use holdfast_job::{
    event::EventId,
    undo::{Order, Report},
};
use holdfast_net::durable;
use holdfast_redis::InstanceConfig;
use holdfast_restore::{
    RestoreOptions, shown,
    undo::driver::{Destination, History, Prepared, Request, Undoer},
};
use std::path::{Path, PathBuf};

#[async_trait]
impl Undoer for Driver {
    fn accepts(&self, order: &Order) -> bool {
        matches!(order.events[..], [EventId::Redis(_), ..])
    }

    async fn prepare(&self, request: Request<'_>, into: Destination) -> Result<Box<dyn Prepared>> {
        let server_options = Some(into.options());
        let into = InstanceConfig {
            url: into.url,
            password_file: into.password_file,
            tls_ca_file: into.tls_ca_file,
            ..InstanceConfig::default()
        };
        into.check()?;
        Ok(Box::new(FlushUndo {
            order: request.order,
            options: request.options,
            temporary_dir: request.temporary_dir,
            into,
            programs: installed_programs(),
            server_options,
        }))
    }
}

#[async_trait]
impl AgentUndoer for Driver {
    fn has_server(&self, config: &Config, section: &Name) -> bool {
        SECTIONS.of(config).contains_key(section)
    }

    fn try_login(&self, config: &Config, login: &UndoLogin) -> Result<()> {
        Ok(undo::try_login(&instance(config, login)?)?)
    }

    async fn prepare_job(
        &self,
        request: Request<'_>,
        config: &Config,
        login: &UndoLogin,
        job_dir: PathBuf,
    ) -> Result<Box<dyn Prepared>> {
        Ok(Box::new(FlushUndo {
            order: request.order,
            options: request.options,
            temporary_dir: job_dir,
            into: instance(config, login)?,
            programs: crate::source::programs(config),
            server_options: None,
        }))
    }
}

/// The server of an agent. The user of its backups may not write, so only the password of the default user is reused.
fn instance(config: &Config, allowed: &UndoLogin) -> Result<InstanceConfig> {
    let (section, login) = (SECTIONS.of(config).get(&allowed.section), &allowed.login);
    let mut instance = section.ok_or_else(|| allowed.no_section())?.clone();
    if instance.user.is_some() || *login != AdminLogin::default() {
        (instance.user, instance.password_file) = (login.user.clone(), login.password_file.clone());
    }
    Ok(instance)
}

/// The validated arguments. Each run reads the backups again, so that it knows which keys were deleted meanwhile.
struct FlushUndo {
    order: Order,
    options: RestoreOptions,
    /// The directory of an agent's job, or else the parent of a new directory for each run.
    temporary_dir: PathBuf,
    into: InstanceConfig,
    programs: Vec<PathBuf>,
    /// See [`Destination::options`]. `None` on an agent, whose reports must not name keys.
    server_options: Option<String>,
}

#[async_trait]
impl Prepared for FlushUndo {
    async fn run(&self, history: &dyn History, commit: bool, conflicts: Option<&Path>) -> Result<Report> {
        let [EventId::Redis(flush)] = self.order.events[..] else {
            return Err(invalid("the order does not select one flush"));
        };
        let (source, server) = (history.source(), self.server_options.as_deref());
        let (base, streams) = history.base_before(flush).await?;
        let temporary = server
            .map(|_| tempfile::TempDir::with_prefix_in("holdfast-", &self.temporary_dir))
            .transpose()
            .map_err(io("create a temporary directory in TMPDIR or /var/tmp"))?;
        let dir = temporary
            .as_ref()
            .map_or(self.temporary_dir.as_path(), |dir| dir.path());
        let options = RestoreOptions {
            dry_run: !commit,
            ..self.options.clone()
        };
        let request = undo::Request {
            flush,
            streams,
            into: self.into.clone(),
            programs: self.programs.clone(),
            single: self.order.single,
            again: self.order.again,
        };
        let undone = undo::run_checked(&base, dir.into(), options, request, self.order.skip_conflicts).await;
        let undone =
            undone.map_err(Fault::from).map_err(|fault| {
                match (fault.kind, server) {
            (ErrorKind::Conflict, Some(server)) => fault.with_hint(format!(
                "to copy the missing keys of all databases into this server anyway: {} --keys '*'{server}",
                restore_before(source, flush)
            )),
            _ => fault,
        }
            })?;
        let mut report = Report::from(undone.outcome);
        report.base = Some(base.root().clear.snapshot);
        let notes = &mut report.outcome.notes;
        if let Some(later) = undone.later_flush {
            let (later, server) = (EventId::Redis(later), server.unwrap_or_default());
            notes.push(format!(
                "a later flush is not included; to undo it: holdfastctl undo {source} {later}{server}"
            ));
        }
        if let Some(server) = server {
            notes.extend(remedies(source, server, &undone.recreated));
        }
        let lines = String::from_iter(undone.recreated.iter().map(|key| format!("{}\n", key.to_json())));
        // The file of an agent's job is replaced, but a file that the user has named is not.
        let save = if server.is_some() {
            durable::create
        } else {
            durable::write
        };
        if let Some(path) = conflicts.filter(|_| !lines.is_empty())
            && let Err(error) = save(path, lines.as_bytes(), durable::PRIVATE_FILE)
        {
            if server.is_some() {
                return Err(Fault::from(error));
            }
            notes.push(format!("the conflicts could not be listed: {error}"));
        }
        Ok(report)
    }
}

/// The commands that get the old values of recreated keys.
fn remedies(source: &SourceRef, server: &str, recreated: &[Recreated]) -> Vec<String> {
    let inspect = recreated.last().map(|key| {
        let restore = restore_before(source, key.flush);
        format!("to read the old values of recreated keys from a separate server: {restore} --start --to DIR")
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
            "to overwrite one with its old value: {} --database {} --keys={} --replace{server}",
            restore_before(source, key.flush),
            key.database,
            shell::word(&pattern),
        )
    });
    inspect.into_iter().chain(replace).collect()
}

fn restore_before(source: &SourceRef, flush: StreamPosition) -> String {
    format!("holdfastctl restore {source} --before {}", EventId::Redis(flush))
}
