//! Restores a snapshot with the restorer for its source kind, on this machine or through an agent.

use super::confirm;
use crate::{
    cli::{DumpArgs, ExistingPolicy, GitArgs, KubernetesArgs, RecoverArgs, RestoreArgs, ServerArgs},
    cluster::{Cluster, Control, bytes_of, job_id, request_id},
    commands::backup::job,
    output::{self, Format},
    progress::Ticker,
};
use holdfast_client::restore::{
    Action, Changes, FileOptions, RecoveryOptions, Resolved, RestoreLayout, directory, local_aside,
};
use holdfast_core::{
    Fault, JobId, Name, Result,
    fault::{invalid, io},
    message,
};
use holdfast_driver_dump::{client as logical, restore::Physical};
use holdfast_driver_postgres::restore::{Backup, RecoverTo};
use holdfast_job::restore::Destination;
use holdfast_kind::restore::Restore;
use holdfast_net::trace::in_phase;
use holdfast_proto::v1;
use holdfast_restore::{
    Interruption, RestoreError, RestoreOptions, Snapshot,
    client::{self, Prepared},
    files::Aside,
    replay::{ReplayOptions, StreamReplay},
    restorer::{self, Report, RestoreJob, Restorer},
};
use parking_lot::Mutex;
use serde::Serialize;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

/// The options that `restore` and `recover` share.
pub(in super::super) struct Request<'a> {
    /// The target directory, from `--to`.
    to: Option<&'a Path>,
    files: &'a FileOptions,
    target: &'a RecoveryOptions,
    server: &'a ServerArgs,
    agent: Option<&'a Name>,
    git: &'a GitArgs,
    kubernetes: &'a KubernetesArgs,
    delete: bool,
    dump: &'a DumpArgs,
    format: Format,
    replay: Option<StreamReplay>,
}

impl<'a> From<&'a RestoreArgs> for Request<'a> {
    fn from(args: &'a RestoreArgs) -> Self {
        Self {
            to: args.to.as_deref(),
            files: &args.files,
            target: &args.target,
            server: &args.server,
            agent: args.agent.as_ref(),
            git: &args.git,
            kubernetes: &args.kubernetes,
            delete: args.delete,
            dump: &args.dump,
            format: args.output.output,
            replay: None,
        }
    }
}

impl<'a> From<&'a RecoverArgs> for Request<'a> {
    fn from(args: &'a RecoverArgs) -> Self {
        Self {
            to: args.to.as_deref(),
            files: &args.files,
            target: &args.target,
            server: &args.server,
            agent: None,
            git: &args.git,
            kubernetes: &args.kubernetes,
            delete: false,
            dump: &args.dump,
            format: args.output.output,
            replay: None,
        }
    }
}

impl Request<'_> {
    /// The items that the options select.
    pub(in super::super) fn scope(&self) -> holdfast_restore::latest::Scope {
        super::request::scope_of(self.files, self.server, self.git, self.kubernetes)
    }

    /// Whether the restore may replace or delete current data.
    pub(in super::super) fn overwrites(&self) -> bool {
        let replaces = self.server.replace || self.kubernetes.existing == Some(ExistingPolicy::Replace);
        self.files.overwrites() || self.delete || replaces
    }

    /// Adds the commands to replay after the snapshot.
    pub(in super::super) fn replaying(self, replay: Option<StreamReplay>) -> Self {
        Self { replay, ..self }
    }

    /// Checks the options against the snapshot's source kind and builds its restorer. Returns `None` if the snapshot is
    /// restored as files or as a PostgreSQL cluster.
    pub(in super::super) async fn prepare(self, snapshot: &Snapshot) -> Result<Option<KindRestore>> {
        let kind = snapshot.root().sealed.source_kind().map(Name::as_str);
        let rules = kind
            .and_then(holdfast_specs::find)
            .map(|descriptor| &descriptor.restore);
        let accepts = |option| rules.is_some_and(|rules| rules.accepts(option));
        if !accepts("repository") {
            reject_repository(self.git)?;
        }
        let is_whole = self.files.paths.is_empty() && self.files.layout == RestoreLayout::Auto;
        if !is_whole && accepts("key-prefix") && self.server.into.is_some() {
            return Err(
                invalid("--path and --layout do not apply to a restore into a bucket")
                    .with_hint("select objects with --key-prefix"),
            );
        }
        let is_plain_files =
            self.to.is_some() && self.replay.is_none() && rules.is_some_and(Restore::is_plain_files);
        let Some(kind) = kind.filter(|_| is_whole && !is_plain_files) else {
            return self.server.reject_for_files().map(|()| None);
        };
        let (Some(rules), Some(driver)) = (rules, holdfast_drivers::client(kind)) else {
            return Err(client::cannot_restore(kind));
        };
        let changes = self.replay.as_ref().map_or(Changes::None, Changes::Stream);
        let restore = self
            .build(snapshot, kind, changes, |request| driver.prepare(request))
            .await?;
        self.reject_inapplicable_options(kind, rules)?;
        Ok(Some(restore))
    }

    /// The options as a driver receives them. Warnings are printed if `printed` permits it.
    pub(super) fn for_driver<'a>(&'a self, kind: &'a str, printed: PrintedWarnings) -> client::Request<'a> {
        client::Request {
            kind,
            server: self.server,
            git: self.git,
            kubernetes: self.kubernetes,
            dump: self.dump,
            start: self.target.start,
            accept_loss: self.target.accept_loss,
            server_options: self.target.server_options.as_deref(),
            is_on_agent: self.agent.is_some(),
            replay: self.replay.as_ref(),
            on_warning: Arc::new(move |warning: &str| {
                if let Some(printed) = printed.lock().as_mut() {
                    message!("warning: {warning}");
                    printed.push(warning.to_owned());
                }
            }),
        }
    }

    async fn build(
        &self,
        snapshot: &Snapshot,
        kind: &str,
        changes: Changes<'_>,
        prepare: impl FnOnce(&client::Request<'_>) -> Result<Prepared>,
    ) -> Result<KindRestore> {
        let printed = PrintedWarnings::default();
        let prepared = prepare(&self.for_driver(kind, Arc::clone(&printed)))?;
        let destination = match (self.to, self.server.file(), &self.server.into) {
            (Some(dir), ..) => directory(dir),
            (None, Some(path), _) => Destination::File {
                path: path.display().to_string(),
            },
            (None, None, Some(name)) => Destination::Server {
                name: name.clone(),
                databases: prepared.database.into_iter().collect(),
            },
            (None, None, None) => Destination::Command,
        };
        Ok(KindRestore {
            resolved: Resolved {
                changes_database: self.changes_database(kind),
                overwrites_rows: self.changes_database(kind) && self.merges() && self.server.replace,
                ..Resolved::new(snapshot, self.agent, destination, changes).await
            },
            files: self.files.clone(),
            snapshot: snapshot.clone(),
            kind: kind.to_owned(),
            replay: self.replay.as_ref().map(|replay| replay.options),
            restorer: SharedRestorer(Arc::new(Mutex::new(prepared.restorer))),
            agent_options: prepared.agent_options,
            printed,
            aside: local_aside(),
            to: self.to.map(Path::to_path_buf),
            into: self.server.into.clone(),
            no_space_check: self.target.no_space_check,
            format: self.format,
        })
    }

    /// Whether the restore writes to an existing database, instead of creating a new one or a new table.
    fn changes_database(&self, kind: &str) -> bool {
        let is_database =
            kind == "postgres" || holdfast_specs::find(kind).is_some_and(|kind| kind.restore.replays_stream);
        is_database
            && self.server.file().is_none()
            && (self.merges() || self.server.replace || self.files.in_place)
    }

    /// Whether the restore adds keys or rows to existing ones.
    fn merges(&self) -> bool {
        self.server.keys.is_some() || (!self.dump.table.is_empty() && self.dump.rename.is_none())
    }

    /// Fails if an option is given that does not apply to a snapshot of this source kind.
    fn reject_inapplicable_options(&self, kind: &str, rules: &Restore) -> Result<()> {
        let mut recovery = self.target.clone();
        if self.replay.is_some() {
            // The replay has consumed these two options, so they must not be rejected below.
            (recovery.at, recovery.latest) = (None, false);
        }
        let inapplicable = [
            (
                "--key-prefix",
                !rules.accepts("key-prefix") && !self.server.key_prefixes.is_empty(),
            ),
            (
                "--into-credentials",
                !rules.accepts("into-credentials") && self.server.into_credentials.is_some(),
            ),
            (
                "--into-command",
                !rules.accepts("into-command") && self.server.into_command.is_some(),
            ),
            ("--delete", self.delete),
            ("--instant", self.target.instant),
            ("--keep-newer", self.files.keep_newer),
            ("--only-missing", self.files.only_missing),
            ("--publish", self.target.publish.is_some()),
            ("--overwrite", self.files.overwrite),
            ("--numeric-owner", self.files.numeric_owner),
            ("--strip-prefix", self.files.strip_prefix.is_some()),
            ("--tablespace", !self.files.tablespaces.is_empty()),
            (
                "a PostgreSQL option",
                !rules.accepts("table") && *self.dump != DumpArgs::default(),
            ),
            (
                "a Kubernetes option",
                !rules.accepts("existing") && *self.kubernetes != KubernetesArgs::default(),
            ),
            (
                "--volume",
                !rules.accepts("volume") && !self.server.volumes.is_empty(),
            ),
            ("this recovery target", recovery.has_target()?),
        ];
        if let Some((option, _)) = inapplicable.iter().find(|(_, is_given)| *is_given) {
            return Err(invalid(format!("{option} does not apply to a {kind} snapshot")));
        }
        Ok(())
    }

    /// Like [`Self::prepare`], but also accepts `--table` and `--database` for a physical PostgreSQL backup, whose WAL
    /// is replayed up to `recover_to`.
    pub(in super::super) async fn prepare_with_recovery(
        self,
        snapshot: &Snapshot,
        recover_to: Option<&RecoverTo>,
    ) -> Result<Option<KindRestore>> {
        let option = if self.dump.table.is_empty() {
            "--database"
        } else {
            "--table"
        };
        let is_selected = !self.dump.table.is_empty() || self.server.database.is_some();
        let backup = if is_selected && self.files.paths.is_empty() && self.files.layout == RestoreLayout::Auto
        {
            Backup::find(snapshot).await?
        } else {
            None
        };
        let Some(backup) = backup else {
            let args = self.dump.clone();
            let mut restore = self.prepare(snapshot).await?;
            if let Some(restore) = &mut restore {
                restore.name_databases(args).await?;
            }
            return Ok(restore);
        };
        if !self.server.key_prefixes.is_empty() || self.server.into_credentials.is_some() {
            return Err(invalid(format!(
                "--key-prefix and --into-credentials cannot be used with {option}"
            )));
        }
        if !self.server.volumes.is_empty() {
            return Err(invalid(format!("--volume cannot be used with {option}")));
        }
        let (files, target) = (self.files, self.target);
        if target.standby
            || target.action != Action::Promote
            || !files.tablespaces.is_empty()
            || files.strip_prefix.is_some()
        {
            return Err(invalid(format!(
                "--standby, --action, --tablespace and --strip-prefix cannot be used with {option}"
            )));
        }
        let physical = Physical {
            backup,
            recover_to: recover_to.cloned(),
            accept_loss: target.accept_loss,
        };
        self.build(
            snapshot,
            "postgres",
            Changes::of_wal(recover_to, target),
            |request| logical::prepare(request, Some(physical)),
        )
        .await
        .map(Some)
    }
}

/// Fails if `--repository` is given. It is called for snapshots that have no repositories.
pub(super) fn reject_repository(args: &GitArgs) -> Result<()> {
    match args.repository {
        Some(_) => Err(invalid("--repository requires a Git snapshot")),
        None => Ok(()),
    }
}

/// The warnings that were printed while a restore ran. It is `None` unless the restore may print.
type PrintedWarnings = Arc<Mutex<Option<Vec<String>>>>;

/// A restore whose options are valid for the snapshot's kind.
pub(crate) struct KindRestore {
    snapshot: Snapshot,
    pub(crate) resolved: Resolved,
    pub(crate) kind: String,
    /// Set if a stream is replayed.
    pub(crate) replay: Option<ReplayOptions>,
    restorer: SharedRestorer,
    /// The kind's options as JSON, or the reason why an agent cannot run this restore.
    agent_options: Result<String>,
    printed: PrintedWarnings,
    pub(crate) aside: Aside,
    to: Option<PathBuf>,
    into: Option<String>,
    files: FileOptions,
    no_space_check: bool,
    format: Format,
}

/// Lets a preview and the restore after it use the same restorer.
#[derive(Clone)]
struct SharedRestorer(Arc<Mutex<Box<dyn Restorer>>>);

impl Restorer for SharedRestorer {
    fn plan(&self, job: &mut RestoreJob<'_>) -> Result<Report, RestoreError> {
        self.0.lock().plan(job)
    }

    fn execute(&self, job: &mut RestoreJob<'_>) -> Result<Report, RestoreError> {
        self.0.lock().execute(job)
    }

    fn test(&self, job: &mut RestoreJob<'_>) -> Result<Report, RestoreError> {
        self.0.lock().test(job)
    }
}

#[derive(Serialize)]
struct KindRestoreReport<'a> {
    #[serde(flatten)]
    resolved: &'a Resolved,
    source_kind: &'a str,
    dry_run: bool,
    #[serde(flatten)]
    report: &'a Report,
}

impl KindRestore {
    /// Adds the snapshot's databases to a destination for which the options name none.
    async fn name_databases(&mut self, args: DumpArgs) -> Result<()> {
        if let Destination::Server { databases, .. } = &mut self.resolved.destination
            && databases.is_empty()
            && let Some(driver) = holdfast_drivers::client(&self.kind)
        {
            let snapshot = self.snapshot.clone();
            let reader = self.snapshot.reader();
            *databases = reader
                .blocking(move |opener| driver.databases(&args, &snapshot, opener))
                .await?;
        }
        Ok(())
    }

    /// The options for [`Self::run`], with new progress counters and a new cancellation flag.
    pub(crate) fn options(&self) -> RestoreOptions {
        RestoreOptions {
            in_place: self.files.in_place,
            aside: Some(self.aside.clone()),
            dry_run: self.files.dry_run,
            no_space_check: self.no_space_check,
            ..RestoreOptions::default()
        }
    }

    /// Restores on this machine without printing anything.
    pub(crate) async fn run(&self, options: RestoreOptions) -> Result<Report> {
        let temporary;
        let dir = match self.to.as_deref() {
            Some(to) => to,
            None => {
                temporary = tempfile::TempDir::with_prefix_in("holdfast-", client::temporary_dir())
                    .map_err(io("create a temporary directory in TMPDIR or /var/tmp"))?;
                temporary.path()
            }
        };
        let dir = std::path::absolute(dir).map_err(io(format!("resolve {}", dir.display())))?;
        let restoring = restorer::restore(Box::new(self.restorer.clone()), &self.snapshot, dir, options);
        in_phase("restore", &self.snapshot.root().clear.source, restoring)
            .await
            .map(Report::without_codes)
            .map_err(Fault::from)
    }

    pub(in super::super) async fn run_locally(&self, interruption: Interruption) -> Result<()> {
        let (options, format) = (self.options(), self.format);
        confirm::announce(&self.resolved, &self.files, format).await?;
        *self.printed.lock() = Some(Vec::new());
        // After a signal, the restorer still has to stop its temporary server.
        crate::signals::cancel_on_signals(&options.cancel, interruption)?;
        let ticker = Ticker::start("restore", Arc::clone(&options.progress));
        let outcome = self.run(options).await;
        ticker.stop().await;
        for note in self.aside.notes() {
            message!("note: {note}");
        }
        let report = &outcome?;
        let restored = KindRestoreReport {
            resolved: &self.resolved,
            source_kind: &self.kind,
            dry_run: self.files.dry_run,
            report,
        };
        output::report_as(&restored, format, || format!("{}\n", report.summary))?;
        let printed = self.printed.lock().take().unwrap_or_default();
        for note in report.notes.iter().filter(|note| !printed.contains(note)) {
            message!("note: {note}");
        }
        report.verdict()
    }

    /// The job's parameters. Fails if an agent cannot run this restore.
    pub(crate) fn agent_spec(&self) -> Result<v1::SourceRestoreSpec> {
        let options = self.agent_options.clone()?;
        let destination = match (&self.to, self.into.as_deref()) {
            (Some(to), _) => to
                .to_str()
                .ok_or_else(|| invalid("with --agent, --to must be valid UTF-8"))?,
            (None, Some(name)) if name.parse::<Name>().is_ok() => name,
            _ => {
                return Err(invalid(
                    "with --agent, --into takes the name of a section in agent.toml, not a URL",
                ));
            }
        };
        Ok(v1::SourceRestoreSpec {
            snapshot: bytes_of(self.snapshot.root().clear.snapshot.as_bytes()),
            target: destination.into(),
            options,
            in_place: self.files.in_place,
            dry_run: self.files.dry_run,
            no_space_check: self.no_space_check,
        })
    }

    pub(super) async fn run_on_agent(&self, cluster: &Cluster, agent: &Name) -> Result<()> {
        let spec = self.agent_spec()?;
        confirm::announce(&self.resolved, &self.files, self.format).await?;
        let job = submit(cluster, agent, spec).await?;
        job::finish(
            job::follow_restore(cluster, job)
                .await?
                .with_resolved(&self.resolved),
            self.format,
        )
    }
}

/// Creates a restore job. Each call is a new request.
pub(crate) async fn submit(cluster: &Cluster, agent: &Name, spec: v1::SourceRestoreSpec) -> Result<JobId> {
    cluster.require_connected(agent).await?;
    let request = v1::RunRestoreRequest {
        request_id: request_id(),
        agent: agent.to_string(),
        source_restore: Some(spec),
        ..v1::RunRestoreRequest::default()
    };
    job_id(&cluster.call(Control::run_restore, &request).await?.job)
}
