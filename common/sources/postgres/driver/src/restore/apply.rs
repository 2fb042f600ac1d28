//! Executes a cluster restore, in this order: WAL, tablespaces, data directory, settings, label files, and finally the
//! control file.
//!
//! The *replaced cluster* is the one that an in-place restore overwrites, and `old_wal` is its WAL. A *survey* reads
//! WAL in replay order. It records commits, new tablespaces and any *break*: a damaged record that ends replay early.

mod defer;
mod overlap;
mod simulate;

pub(super) use overlap::EarlyStart;

use super::{
    Backup, DATA, Request, SavedConfig, TablespaceTarget, WAL,
    backup::tablespace_tree,
    files::{self, Owner, failed},
    instant::{self, Deferral},
    locked_data_dir::{self, CONTROL_ASIDE, LockedDataDir},
    marker::{self, Phase},
    node_settings::{self, NodeSettings},
    plan::{self, Plan, confine, inspect, moved_parts, owner, tablespace_map, user_files},
    settings::ConfigWriter,
    wal::{
        directory, loss,
        old_wal::OldWal,
        placement,
        recovery::{self, RecoveryPath},
        source::WalSource,
        wal_tablespaces::{self, WalTablespaces},
    },
};
use crate::restore::error::PostgresError;
use holdfast_core::{Code, UnixMillis};
use holdfast_fs::open_dir;
use holdfast_postgres::{MadeTablespace, Segment, StandbyLimits, WalSurvey};
use holdfast_restore::{
    BlobOpener, Layout, Owners, Renumbered, RestoreOptions, RestoreReport, Result, Snapshot,
    error::check_cancelled, files::Destination,
};
use std::{
    collections::BTreeSet,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
};

/// The first version that has `summarize_wal`.
const SUMMARIZE_WAL_SINCE: u32 = 17;

/// A notice for the operator about a restored cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    pub code: Code,
    /// The situation.
    pub text: String,
    /// The suggested next step.
    pub next: String,
}

/// The result of a cluster restore.
#[derive(Debug, Clone)]
pub struct PostgresReport {
    /// The combined report of all trees.
    pub report: RestoreReport,
    /// Whether a server can start from the directory. False if anything could not be restored, and in a dry run.
    pub complete: bool,
    /// The restore plan.
    pub plan: Plan,
    /// The directory to which the replaced cluster's `pg_wal` was moved aside, so that its WAL is retained.
    pub wal_aside: Option<PathBuf>,
    /// The recovery path: the WAL that leads to the recovery target. `None` if the request has no target.
    pub way: Option<RecoveryPath>,
    /// Tablespaces that WAL replay creates outside the data directory, or whose location is unreadable in the WAL.
    pub made_elsewhere: Vec<MadeTablespace>,
    /// Notes on files that were omitted, moved aside or changed.
    pub notes: Vec<Note>,
    /// When the last transaction that the server replays was committed, if that is certain.
    pub last_commit_at: Option<UnixMillis>,
    /// The data that a server that starts from the directory lacks. The restore is then partial.
    pub missing: Option<String>,
    /// The size of the files that an instant restore fetches after the server has started.
    pub deferred_bytes: u64,
}

/// The blocking implementation of [`super::restore`].
pub(super) fn run(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    backup: &Backup,
    request: &Request,
    options: &RestoreOptions,
) -> Result<PostgresReport> {
    run_deferring(
        opener,
        snapshot,
        backup,
        request,
        options,
        &Deferral::Nothing,
        None,
    )
}

/// Like [`run`]. If files are deferred, the directory must be mounted before a server can start. With `early`, this
/// function may mount it and launch the server itself.
pub(super) fn run_deferring(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    backup: &Backup,
    request: &Request,
    options: &RestoreOptions,
    deferral: &Deferral,
    early: Option<&mut EarlyStart>,
) -> Result<PostgresReport> {
    let request = &Request {
        recover_to: (request.recover_to.as_ref())
            .map(|recover_to| recover_to.assembled_for(backup))
            .transpose()?,
        ..request.clone()
    };
    let (plan, relocated_map) = plan_targets(snapshot, backup, request)?;
    moved_parts::refuse_symlinked_parts(opener, snapshot, backup, &options.cancel)?;

    // Locate the WAL that leads to the recovery target.
    let (mut old_wal, mut recovery_path) = (None, None);
    if let Some(recover_to) = &request.recover_to {
        old_wal = OldWal::scan(&plan, backup, request.allowed.as_ref())?;
        let path = recovery::find(opener, backup, recover_to, old_wal.as_mut(), &options.cancel)?;
        if !request.accept_loss {
            loss::refuse_loss(&plan, &path, recover_to)?;
        }
        recovery_path = Some(path);
    }

    let (owner, renumbered) = owner::of(snapshot, options.owners)?;
    let deferred = defer::select(opener, snapshot, &plan, deferral)?;
    let mut restore = ClusterRestore {
        deferral,
        // A dry run checks that the store has all content.
        deferred: if options.dry_run { &[] } else { &deferred },
        snapshot,
        backup,
        plan: &plan,
        options,
        request,
        recovery_path: recovery_path.as_ref(),
        late_segments: BTreeSet::new(),
        owner,
        notes: recovery_path.iter().flat_map(|path| path.notes.clone()).collect(),
        renumbered,
        report: RestoreReport::default(),
    };
    restore.check_content_and_space(opener)?;
    let outcome = if options.dry_run {
        restore.preview(opener)?;
        restore.check_restore_could_begin(opener, old_wal.as_ref())?;
        WriteOutcome::default()
    } else {
        restore.write_cluster(opener, old_wal.as_mut(), relocated_map.as_deref(), early)?
    };

    let ClusterRestore { report, notes, .. } = restore;
    // `complete_at` promises that replay includes every commit up to that time. Withdraw the promise unless a survey
    // has shown that the WAL has no break.
    if let Some(path) = &mut recovery_path {
        path.complete_at = path.complete_at.filter(|_| outcome.is_wal_intact);
        path.limits = outcome.limits;
    }
    Ok(PostgresReport {
        report,
        complete: outcome.is_startable,
        plan,
        wal_aside: outcome.old_wal_dir,
        way: recovery_path,
        made_elsewhere: outcome.external_tablespaces,
        notes,
        last_commit_at: outcome.last_commit_at,
        missing: outcome.missing,
        deferred_bytes: defer::total_bytes(&deferred),
    })
}

/// Checks that the target directories may be written. Returns the plan, and the content of the backup's
/// `tablespace_map` with the new locations.
fn plan_targets(snapshot: &Snapshot, backup: &Backup, request: &Request) -> Result<(Plan, Option<Vec<u8>>)> {
    let tablespaces = plan::targets(&backup.manifest, request)?;
    let relocated_map = tablespace_map::relocate(backup.map.as_deref(), &tablespaces)?;
    if let Some(allowed) = &request.allowed {
        confine::check(allowed, &request.dir, &tablespaces, relocated_map.as_deref())?;
    }
    instant::state::refuse_overwrite(&request.dir)?;
    let target_state = inspect::inspect_targets(request, &tablespaces)?;
    let plan = plan::plan(&backup.manifest, request, tablespaces, &target_state)?;
    inspect::refuse_hidden_wal(backup, request, &plan)?;
    if plan.replaces_cluster() && backup.manifest.lacks_files(snapshot.root().clear.partial) {
        return Err(PostgresError::bad(
            "the backup could not read some files of the cluster, and an in-place restore would remove them: \
             restore to an empty directory",
        )
        .into());
    }
    Ok((plan, relocated_map))
}

/// The parts of [`PostgresReport`] that are known only after writing. A dry run reports the default.
#[derive(Default)]
struct WriteOutcome {
    is_startable: bool,
    /// Whether the WAL was surveyed and has no break.
    is_wal_intact: bool,
    old_wal_dir: Option<PathBuf>,
    external_tablespaces: Vec<MadeTablespace>,
    last_commit_at: Option<UnixMillis>,
    missing: Option<String>,
    limits: Option<StandbyLimits>,
}

/// The inputs and accumulated results of one cluster restore.
#[derive(Clone)]
struct ClusterRestore<'w> {
    snapshot: &'w Snapshot,
    backup: &'w Backup,
    plan: &'w Plan,
    options: &'w RestoreOptions,
    request: &'w Request,
    deferral: &'w Deferral,
    deferred: &'w [defer::DeferredTree],
    recovery_path: Option<&'w RecoveryPath>,
    /// The segments that are fetched after the server has been launched.
    late_segments: BTreeSet<Segment>,
    owner: Owner,
    notes: Vec<Note>,
    renumbered: Renumbered,
    report: RestoreReport,
}

impl ClusterRestore<'_> {
    /// Writes the cluster. The files that let a server start are written only if everything else was restored.
    fn write_cluster(
        &mut self,
        opener: &mut BlobOpener,
        mut old_wal: Option<&mut OldWal>,
        relocated_map: Option<&[u8]>,
        early: Option<&mut EarlyStart>,
    ) -> Result<WriteOutcome> {
        if early.is_some() {
            self.late_segments = self.select_late_segments();
        }
        let (backup, plan, owner) = (self.backup, self.plan, self.owner);
        let allowed = self.request.allowed.as_ref();
        let mut outcome = WriteOutcome::default();
        let (saved_config, early_survey) = self.prepare(opener, old_wal.as_deref())?;
        let (locked_dir, phase) = LockedDataDir::begin(plan, backup.manifest.system_id, allowed)?;
        let separate_wal_dir = directory::open_if_separate(locked_dir.dir(), owner, allowed);
        // Move the replaced cluster's files aside, unless an interrupted restore has already done so.
        if phase == Phase::Aside {
            let (separate_dir, old_wal) = (separate_wal_dir.as_ref(), old_wal.as_deref_mut());
            outcome.old_wal_dir = self.set_aside(opener, &locked_dir, separate_dir, old_wal)?;
        }

        let pg_wal = self.restore_pg_wal(opener, &locked_dir, separate_wal_dir, old_wal.as_deref())?;
        let first_late = self.late_segments.first().copied();
        let mut survey = match early_survey {
            Some(survey) => survey,
            None => loss::survey_pg_wal(&pg_wal, &backup.manifest, self.recovery_path, first_late, || {
                check_cancelled(&self.options.cancel)
            })?,
        };

        self.restore_files(opener, &locked_dir, &survey)?;
        outcome.is_startable = self.report.problems.count == 0;
        if outcome.is_startable {
            let recovery = self.recovery_path.map(|path| &path.recovery);
            let limits = self.required_limits(&survey);
            outcome.limits = limits;
            let settings = ConfigWriter {
                dir: locked_dir.dir(),
                path: &plan.dir,
                plan,
                backup,
                role: self.request.role,
                owner,
                node: NodeSettings::saved(&plan.dir, owner).unwrap_or_default(),
                notes: &mut self.notes,
            };
            settings.write(saved_config.as_ref(), recovery, limits)?;
            let (control_name, pending) = if self.deferred.is_empty() {
                ("pg_control", None)
            } else {
                (instant::state::CONTROL_NAME, self.write_deferred(&locked_dir)?)
            };
            let control = (control_name, &backup.control[..]);
            locked_dir.make_startable(
                &backup.label,
                relocated_map,
                control,
                owner,
                recovery,
                self.is_disposable(),
            )?;
            match early.zip(pending) {
                Some((early, pending)) => {
                    self.fetch_during_replay(opener, early, pending, &locked_dir, &pg_wal, &mut survey)?;
                }
                None => locked_dir.remove_marker()?,
            }
        }
        // Otherwise the survey lacks the late segments.
        if outcome.is_startable || first_late.is_none() {
            outcome.last_commit_at = loss::last_commit_at(&survey, &backup.manifest, self.recovery_path);
            outcome.is_wal_intact = survey.wal_break().is_none();
            outcome.missing = loss::missing_rows(&survey);
        }
        outcome.external_tablespaces = wal_tablespaces::external_tablespaces(&survey).cloned().collect();
        Ok(outcome)
    }

    /// The highest limits in the backup and in the surveyed WAL.
    fn required_limits(&self, survey: &WalSurvey) -> Option<StandbyLimits> {
        let all_limits = self.backup.standby_limits().into_iter().chain(survey.limits());
        all_limits.reduce(StandbyLimits::highest)
    }

    /// The last steps before the first write: reads the saved configuration and, if a cluster is replaced, checks the
    /// WAL. Returns the configuration and the survey of that WAL.
    fn prepare(
        &self,
        opener: &mut BlobOpener,
        old_wal: Option<&OldWal>,
    ) -> Result<(Option<SavedConfig>, Option<WalSurvey>)> {
        let saved = SavedConfig::read(opener, self.snapshot)?;
        let early_survey = self
            .plan
            .replaces_cluster()
            .then(|| self.check_wal_in_advance(opener, old_wal));
        Ok((saved, early_survey.transpose()?))
    }

    /// Reads and checks the WAL to be replayed, before an existing cluster is overwritten.
    fn check_wal_in_advance(&self, opener: &mut BlobOpener, old_wal: Option<&OldWal>) -> Result<WalSurvey> {
        let wal = self.request.recover_to.as_ref().map(|recover_to| WalSource {
            journal: &recover_to.journal,
            old_wal,
        });
        let backup = (self.snapshot, &self.backup.manifest);
        let survey = loss::survey_before_restore(opener, backup, self.recovery_path, wal, || {
            check_cancelled(&self.options.cancel)
        })?;
        loss::refuse_break(&survey, self.request)?;
        WalTablespaces::check(self.plan, &survey, self.request)?;
        Ok(survey)
    }

    /// Moves aside the files that only the replaced cluster has. Returns the new location of its WAL.
    /// `separate_wal_dir` is the directory to which `pg_wal` links, if any.
    fn set_aside(
        &mut self,
        opener: &mut BlobOpener,
        locked_dir: &LockedDataDir,
        separate_wal_dir: Option<&OwnedFd>,
        old_wal: Option<&mut OldWal>,
    ) -> Result<Option<PathBuf>> {
        locked_dir.disable(self.plan)?;
        NodeSettings::read(&self.plan.dir, self.owner).save(locked_dir.dir(), self.owner)?;
        let data_dir = (locked_dir.dir(), self.plan.dir.as_path());
        let notes = user_files::set_aside(opener, self.snapshot, data_dir, self.owner)?;
        self.notes.extend(notes);
        if separate_wal_dir.is_none() && directory::is_link(locked_dir.dir()) {
            self.notes.push(Note { code: Code::Problem,
                text: "pg_wal is now a plain directory: its link did not point to a directory that belongs to the \
                     cluster's owner and that this restore may write to".into(),
                next: "stop the server, move pg_wal to its disk, and link it again".into(),
            });
        }
        let name = directory::set_aside(locked_dir.dir(), separate_wal_dir, self.owner)?;
        if let (Some(name), Some(old_wal)) = (&name, old_wal) {
            old_wal.set_replaced_dir(
                directory::open_following_links(locked_dir.dir(), name)
                    .map_err(failed("open", name.as_bytes()))?,
            );
        }
        locked_dir.record_phase(Phase::Place)?;
        Ok(name.map(|name| self.plan.dir.join(name)))
    }

    /// Fills `pg_wal` and returns its handle.
    fn restore_pg_wal(
        &mut self,
        opener: &mut BlobOpener,
        locked_dir: &LockedDataDir,
        separate_wal_dir: Option<OwnedFd>,
        old_wal: Option<&OldWal>,
    ) -> Result<OwnedFd> {
        let (is_separate, name) = (separate_wal_dir.is_some(), directory::NAME.as_bytes());
        let wal = separate_wal_dir.map_or_else(|| files::make_dir(locked_dir.dir(), name), Ok)?;
        directory::clear(wal.as_fd())?;
        files::make_dir(wal.as_fd(), directory::ARCHIVE_STATUS)?;
        let handle = open_dir(&wal, b"").map_err(failed("enter", name))?;
        self.restore_backup_wal(
            opener,
            &self.destination(&self.plan.dir.join(directory::NAME), handle),
        )?;
        self.restore_later_wal(opener, wal.as_fd(), old_wal)?;
        directory::set_owner(wal.as_fd(), self.owner, is_separate)?;
        Ok(wal)
    }

    /// Restores the tablespaces and the data directory, each through a handle of its own target.
    fn restore_files(
        &mut self,
        opener: &mut BlobOpener,
        locked_dir: &LockedDataDir,
        survey: &WalSurvey,
    ) -> Result<()> {
        let (plan, owner) = (self.plan, self.owner);
        let wal_tablespaces = WalTablespaces::check(plan, survey, self.request);
        let break_note = loss::refuse_break(survey, self.request);
        // If the WAL is refused, leave an initially empty target empty.
        if (wal_tablespaces.is_err() || break_note.is_err()) && plan.starts_empty() {
            locked_dir.roll_back()?;
        }
        self.notes.extend(break_note?);
        let wal_tablespaces = wal_tablespaces?;
        let control = self.backup.control_file()?;
        // Empty the locations of the tablespaces that replay will create, before the data directory is restored. That
        // deletes their links in `pg_tblspc`, without which a resumed restore cannot recognise them as this cluster's.
        wal_tablespaces.clear(&control.version.tablespace_directory())?;
        let dir = self.destination(&plan.dir, locked_dir.handle()?);
        locked_dir.link_tablespaces(&plan.tablespaces, owner)?;
        for target in &plan.tablespaces {
            let handle = locked_data_dir::open_or_create(&target.dir, self.request.allowed.as_ref())?;
            let is_empty = files::is_empty_except(handle.as_fd(), b"");
            if !target.in_use && !is_empty.unwrap_or(false) {
                return Err(PostgresError::TablespaceNotEmpty {
                    name: target.name.clone(),
                    dir: target.dir.display().to_string(),
                }
                .into());
            }
            let destination = self.destination(&target.dir, handle);
            self.restore_tablespace(opener, target, &destination)?;
        }
        self.restore_data_dir(opener, &dir, user_files::kept_names(locked_dir.dir())?)?;
        wal_tablespaces.create_dirs(owner)
    }

    /// Restores one tablespace. Its location may also contain directories of other PostgreSQL versions, so files are
    /// deleted only below the snapshot's own top-level entries.
    fn restore_tablespace(
        &mut self,
        opener: &mut BlobOpener,
        target: &TablespaceTarget,
        destination: &Destination,
    ) -> Result<()> {
        let tree = tablespace_tree(target.oid);
        let mut options = self.tree_options(&tree);
        if target.in_use {
            let entries = self.snapshot.list_blocking(opener, tree.as_bytes())?;
            options.paths = entries.into_iter().map(|found| found.path).collect();
            options.delete = !options.paths.is_empty();
        }
        options.on_removal = self.options.on_removal.with_prefix(&target.dir);
        self.restore_tree(opener, destination, &options)
    }

    /// Restores the data directory's tree. The top-level names in `kept` are neither written nor deleted.
    fn restore_data_dir(
        &mut self,
        opener: &mut BlobOpener,
        destination: &Destination,
        kept: Vec<Vec<u8>>,
    ) -> Result<()> {
        let mut options = self.tree_options(DATA);
        let components = |names: &[&[u8]]| names.iter().map(|name| name.to_vec()).collect::<Vec<_>>();
        options.except.extend([
            components(&[marker::NAME.as_bytes()]),
            components(&[node_settings::FILE.as_bytes()]),
            components(&[holdfast_postgres::LOST_AND_FOUND]),
            // `pg_wal` is created and filled separately.
            components(&[b"pg_wal"]),
            // The control file is written last or not at all, regardless of what the snapshot has here.
            components(&[b"global", b"pg_control"]),
            components(&[b"global", CONTROL_ASIDE.as_bytes()]),
        ]);
        options.except.extend(kept.iter().map(|name| components(&[name])));
        // Skip the tablespace links. They lead out of the data directory, so only `link_tablespaces` creates them, from
        // the validated plan.
        for link in &self.backup.links {
            options.except.push(components(&[b"pg_tblspc", link]));
        }
        for target in &self.plan.tablespaces {
            let oid = target.oid.to_string();
            options.except.push(components(&[b"pg_tblspc", oid.as_bytes()]));
        }
        options.delete = !self.plan.starts_empty();
        self.restore_tree(opener, destination, &options)
    }

    fn restore_backup_wal(&mut self, opener: &mut BlobOpener, destination: &Destination) -> Result<()> {
        let mut options = self.tree_options(WAL);
        options.except = vec![vec![b"archive_status".to_vec()]];
        self.restore_tree(opener, destination, &options)
    }

    /// Restores the WAL from the end of the backup to the target. It comes from the archive, except for the files that
    /// only the replaced cluster has.
    fn restore_later_wal(
        &mut self,
        opener: &mut BlobOpener,
        wal: BorrowedFd<'_>,
        old_wal: Option<&OldWal>,
    ) -> Result<()> {
        let (Some(recovery_path), Some(recover_to)) = (self.recovery_path, &self.request.recover_to) else {
            return Ok(());
        };
        let (cancel, report) = (&self.options.cancel, &mut self.report);
        let mut count_file = |len| {
            check_cancelled(cancel)?;
            report.files += 1;
            report.bytes += len;
            Ok(())
        };
        let late: BTreeSet<String> = self.late_segments.iter().map(Segment::to_string).collect();
        let names = recovery_path.files.iter().filter(|name| !late.contains(*name));
        placement::place(opener, &recover_to.journal, names, wal, &mut count_file)?;
        if let Some(old_wal) = old_wal {
            // Copy the files that only the replaced cluster has.
            for timeline in &recovery_path.unarchived_histories {
                count_file(old_wal.copy_history(*timeline, wal)?)?;
            }
            for unarchived_segment in recovery_path.taken_over.iter() {
                count_file(old_wal.copy(unarchived_segment, wal)?)?;
            }
        }
        let manifest = &self.backup.manifest;
        // The WAL summarizer also reads the last segment of each earlier timeline.
        if manifest.version >= SUMMARIZE_WAL_SINCE {
            for switch in &recovery_path.switches {
                placement::recreate_last_segment(*switch, manifest.wal_segment_size, wal)?;
            }
        }
        if let Some(partial_segment) = recovery_path.partial_segment {
            placement::zero_remainder(partial_segment, wal)?;
        }
        Ok(())
    }

    /// Whether the cluster is that of a scratch server. Syncing its file system would also wait for the writes of other
    /// programs.
    fn is_disposable(&self) -> bool {
        matches!(self.deferral, Deferral::OnDemand)
    }

    fn destination(&self, path: &Path, handle: OwnedFd) -> Destination {
        Destination::handle(path, handle).disposable(self.is_disposable())
    }

    /// The options for restoring one tree. `in_place` is always set, to skip the check that the target is empty: the
    /// targets were already inspected, and the data directory contains the marker file.
    fn tree_options(&self, path: &str) -> RestoreOptions {
        RestoreOptions {
            paths: Vec::new(),
            except: self.deferred_paths(path),
            layout: Layout::Tree {
                path: path.as_bytes().to_vec(),
                below: Vec::new(),
            },
            in_place: true,
            delete: false,
            on_removal: self.options.on_removal.with_prefix(&self.plan.dir),
            owners: Owners::Renumbered(self.renumbered),
            ..self.options.clone()
        }
    }

    fn restore_tree(
        &mut self,
        opener: &mut BlobOpener,
        destination: &Destination,
        options: &RestoreOptions,
    ) -> Result<()> {
        check_cancelled(&self.options.cancel)?;
        let report = holdfast_restore::files::run(opener, self.snapshot, destination, options)?;
        self.report.add(report);
        Ok(())
    }
}
