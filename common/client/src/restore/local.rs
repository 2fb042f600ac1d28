//! A restore to this machine, as files or as a PostgreSQL data directory.

use super::{Changes, FileOptions, RecoveryOptions, Resolved, directory, find_postgres_backup};
use holdfast_core::{
    ErrorKind, Fault, Result,
    fault::{conflict, invalid, io},
};
use holdfast_driver_postgres::restore::{
    self as postgres, Backup, Network, Note, RecoverTo, RecoveryMode, ServerRole, Start, StartTrial,
    Starting, TrialReport, Until,
};
use holdfast_net::trace::in_phase;
use holdfast_proto::v1;
use holdfast_restore::{
    Layout, Owners, RestoreOptions, RestoreReport, Snapshot, files::Aside, plan::IfExists, restore,
};
use std::{
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    process::Command,
};

/// A validated restore of one snapshot. It contacts a controller only to read the snapshot's data.
pub struct LocalRestore {
    pub snapshot: Snapshot,
    /// Set if the target becomes a PostgreSQL data directory.
    pub backup: Option<Backup>,
    /// The target directory, as an absolute path.
    pub target: PathBuf,
    pub resolved: Resolved,
    pub aside: Aside,
    files: FileOptions,
    recovery: RecoveryOptions,
    recover_to: Option<RecoverTo>,
    /// If set, files that are not in the snapshot are deleted, except those that match these patterns.
    delete_except: Option<Vec<String>>,
}

/// Where the restores of this user save the files that they replace.
pub fn local_aside() -> Aside {
    let configured = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from);
    let state = configured
        .filter(|dir| dir.is_absolute())
        .unwrap_or_else(|| std::env::home_dir().unwrap_or_default().join(".local/state"));
    Aside::new(state.join("holdfast/replaced"))
}

/// What a restore did, or what a dry run would do.
pub struct LocalOutcome {
    pub report: RestoreReport,
    /// Set for a PostgreSQL cluster.
    pub cluster: Option<v1::ClusterReport>,
    pub is_standby: bool,
    pub notes: Vec<Note>,
    /// The data that the restored cluster lacks.
    pub missing: Option<String>,
    /// The result of starting the server without its data. Set for a dry run that would start one.
    pub trial: Option<TrialReport>,
    /// The server, if an instant restore has already launched it.
    pub starting: Option<Starting>,
}

impl LocalOutcome {
    /// Fails if the cluster lacks data, or if a dry run has found that the server would not start.
    pub fn cluster_verdict(&self) -> Result<()> {
        if let Some(missing) = &self.missing {
            return Err(Fault::new(ErrorKind::Partial, missing.clone()));
        }
        let trial = self.trial.iter();
        let problems = trial.flat_map(|trial| trial.problems.iter().cloned().chain(trial.conflict()));
        match problems.reduce(|all, next| format!("{all}. Also, {next}")) {
            None => Ok(()),
            Some(text) => {
                Err(conflict(text).with_hint("--server-options overrides settings, for example '-c ssl=off'"))
            }
        }
    }
}

impl LocalRestore {
    /// Validates the options against the snapshot.
    pub async fn new(
        snapshot: Snapshot,
        to: &Path,
        files: &FileOptions,
        recovery: &RecoveryOptions,
        recover_to: Option<RecoverTo>,
    ) -> Result<Self> {
        let target = std::path::absolute(to).map_err(io(format!("resolve {}", to.display())))?;
        let backup = find_postgres_backup(&snapshot, files).await?;
        if backup.is_none() && recovery.start {
            return Err(invalid(
                "--start applies only when a whole PostgreSQL backup or Redis snapshot is restored",
            ));
        }
        if backup.is_none() && !files.tablespaces.is_empty() {
            return Err(
                invalid("--tablespace applies only to complete PostgreSQL backups")
                    .with_hint("omit --path and --layout files, or omit --tablespace"),
            );
        }
        files.check(backup.is_some())?;
        let changes = Changes::of_wal(recover_to.as_ref(), recovery);
        let resolved = Resolved {
            changes_database: backup.is_some() && files.in_place,
            overwrites_rows: backup.is_some() && files.in_place && !changes.reach_the_end(),
            ..Resolved::new(&snapshot, None, directory(&target), changes).await
        };
        Ok(Self {
            resolved,
            aside: local_aside(),
            snapshot,
            backup,
            target,
            files: files.clone(),
            recovery: recovery.clone(),
            recover_to,
            delete_except: None,
        })
    }

    pub(super) fn delete_except(&mut self, excludes: Vec<String>) {
        self.delete_except = Some(excludes);
    }

    /// The options for [`Self::run`], with new progress counters and a new cancellation flag. The caller may add listeners.
    pub fn options(&self) -> RestoreOptions {
        let files = &self.files;
        RestoreOptions {
            paths: files.paths.iter().map(|path| path.as_bytes().to_vec()).collect(),
            layout: files.strip_prefix.as_ref().map_or(Layout::Paths, |prefix| {
                Layout::Below(prefix.as_os_str().as_bytes().to_vec())
            }),
            if_exists: IfExists::of(files.keep_newer, files.only_missing),
            overwrite: files.overwrite,
            aside: Some(self.aside.clone()),
            no_space_check: self.recovery.no_space_check,
            in_place: files.in_place,
            delete: self.delete_except.is_some(),
            excludes: self.delete_except.clone().unwrap_or_default(),
            owners: if files.numeric_owner {
                Owners::ByNumber
            } else {
                Owners::ByName
            },
            dry_run: files.dry_run,
            ..RestoreOptions::default()
        }
    }

    /// Restores the snapshot, or with `options.dry_run` only examines the target.
    pub async fn run(&self, options: RestoreOptions) -> Result<LocalOutcome> {
        self.run_with(options, None).await
    }

    /// Like [`Self::run`]. Given the command of its background process, an instant restore may launch the server early.
    pub async fn run_with(&self, options: RestoreOptions, serve: Option<Command>) -> Result<LocalOutcome> {
        let source = &self.snapshot.root().clear.source;
        in_phase("restore", source, self.execute(options, serve)).await
    }

    async fn execute(&self, options: RestoreOptions, serve: Option<Command>) -> Result<LocalOutcome> {
        let Some(backup) = &self.backup else {
            return Ok(LocalOutcome {
                report: restore(&self.snapshot, &self.target, options).await?,
                cluster: None,
                is_standby: false,
                notes: Vec::new(),
                missing: None,
                trial: None,
                starting: None,
            });
        };
        let request = postgres::Request {
            dir: self.target.clone(),
            tablespaces: self.files.tablespaces.clone(),
            in_place: self.files.in_place,
            recover_to: self.recover_to.clone(),
            guards_tablespaces: true,
            accept_loss: self.recovery.accept_loss,
            checks_space: !self.recovery.no_space_check,
            allowed: None,
            role: if self.recovery.production {
                postgres::local_replacement(&self.snapshot)
            } else if self.recovery.keeps_address {
                ServerRole::AddressedCopy
            } else {
                ServerRole::Copy
            },
        };
        let trial = (options.dry_run && self.recovery.start).then(|| StartTrial {
            request: request.clone(),
            options: self.server_options(),
            owners: options.owners,
            is_provided: Box::new(|_: &Path| false),
        });
        let outcome = match self.server().filter(|_| self.is_instant()) {
            Some(server) => {
                postgres::instant::restore_and_replay(&self.snapshot, backup, request, options, server, serve)
                    .await
            }
            None => postgres::restore(&self.snapshot, backup, request, options)
                .await
                .map(|report| (report, None)),
        };
        let (outcome, starting) = outcome?;
        let trial = match trial.filter(|_| outcome.report.problems.count == 0) {
            Some(trial) => Some(postgres::try_start(&self.snapshot, backup, trial).await?),
            None => None,
        };
        Ok(LocalOutcome {
            // `told` summarises the outcome as a report.
            cluster: Some(outcome.told(backup)),
            is_standby: outcome
                .way
                .is_some_and(|recovery_path| recovery_path.recovery.mode == RecoveryMode::Standby),
            report: outcome.report,
            notes: outcome.notes,
            missing: outcome.missing,
            trial,
            starting,
        })
    }

    /// Whether the restored directory must be mounted with `postgres::instant::launch` before its server starts.
    pub fn is_instant(&self) -> bool {
        self.recovery.instant && self.recovery.start
    }

    /// How to start the server on the restored cluster, if that was requested.
    pub fn server(&self) -> Option<Start> {
        let backup = self.backup.as_ref().filter(|_| self.recovery.start)?;
        let server = Start {
            dir: self.target.clone(),
            major: backup.manifest.version,
            options: self.server_options(),
            until: self.recover_to.as_ref().map_or(Until::Ready, RecoverTo::until),
            network: Network::Shared,
            for_others: false,
        };
        let is_copy = !self.recovery.production && !self.recovery.standby;
        Some(if is_copy { server.isolated() } else { server })
    }

    fn server_options(&self) -> Option<String> {
        let published = self.recovery.publish.map(postgres::Published::options);
        let all = published.into_iter().chain(self.recovery.server_options.clone());
        all.reduce(|all, next| format!("{all} {next}"))
    }
}
