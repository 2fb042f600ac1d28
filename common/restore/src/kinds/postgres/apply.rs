//! Executes a cluster restore, in this order: WAL, tablespaces, data directory, settings, label files, and finally the
//! control file.

use super::{
    Backup, DATA, Request, SavedConfig, TablespaceTarget, WAL,
    backup::tablespace_tree,
    files::{self, Owner, failed},
    locked_data_dir::{self, CONTROL_ASIDE, LockedDataDir},
    marker::{self, Phase},
    plan::{
        self, Plan, StartMode, confine, inspect, moved_parts, owner,
        space::{self, SEGMENTS_SPARE},
        tablespace_map, user_files,
    },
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
use crate::{
    BlobOpener, Layout, OnRemoval, Owners, Renumbered, RestoreError, RestoreOptions, RestoreReport, Result,
    Snapshot,
    error::{check_cancelled, postgres::PostgresError},
    files::Destination,
    target_dir,
};
use holdfast_core::UnixMillis;
use holdfast_fs::open_dir;
use holdfast_postgres::{ControlFile, MadeTablespace, StandbyLimits, WalSurvey};
use std::{
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::PathBuf,
    sync::Arc,
};

/// The first version that has `summarize_wal`.
const SUMMARIZE_WAL_SINCE: u32 = 17;

/// A notice for the operator about a restored cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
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
    /// The directory to which the replaced cluster's WAL was moved.
    pub wal_aside: Option<PathBuf>,
    /// The WAL that leads to the recovery target.
    pub way: Option<RecoveryPath>,
    /// Tablespaces that replay creates outside the data directory, or whose location cannot be read from the WAL.
    pub made_elsewhere: Vec<MadeTablespace>,
    /// Notes on files that were omitted, moved aside or changed.
    pub notes: Vec<Note>,
    /// When the last transaction that the server replays was committed, if that is certain.
    pub last_commit_at: Option<UnixMillis>,
}

/// The blocking implementation of [`super::restore`].
pub(super) fn run(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    backup: &Backup,
    request: &Request,
    options: &RestoreOptions,
) -> Result<PostgresReport> {
    let segment_size = backup.manifest.wal_segment_size;
    let request = &Request {
        recover_to: (request.recover_to.as_ref()).map(|to| to.with_streamed_segments(segment_size)),
        ..request.clone()
    };
    let tablespaces = plan::targets(&backup.manifest, request)?;
    let map = tablespace_map::relocate(backup.map.as_deref(), &tablespaces)?;
    if let Some(allowed) = &request.allowed {
        confine::check(allowed, &request.dir, &tablespaces, map.as_deref())?;
    }
    let target_state = inspect::inspect_targets(request, &tablespaces)?;
    let plan = plan::plan(&backup.manifest, request, tablespaces, &target_state)?;
    if plan.begin == StartMode::Replace && backup.manifest.lacks_files(snapshot.root().clear.partial) {
        return Err(PostgresError::bad(
            "the backup could not read some files of the cluster, and an in-place restore would remove them: \
             restore to an empty directory",
        )
        .into());
    }
    moved_parts::refuse(opener, snapshot, backup, &options.cancel)?;
    let mut old_wal = match &request.recover_to {
        Some(_) => OldWal::scan(&plan, backup, request.allowed.as_ref())?,
        None => None,
    };
    let recovery_path = match &request.recover_to {
        Some(to) => Some(recovery::find(
            opener,
            backup,
            to,
            old_wal.as_mut(),
            &options.cancel,
        )?),
        None => None,
    };
    if let (Some(recovery_path), Some(to)) = (&recovery_path, &request.recover_to)
        && !request.accept_loss
    {
        loss::refuse_loss(&plan, recovery_path, to)?;
    }
    let (owner, renumbered) = owner::of(snapshot, options.owners)?;
    let mut restore = ClusterRestore {
        snapshot,
        backup,
        plan: &plan,
        options,
        request,
        recovery_path: recovery_path.as_ref(),
        owner,
        notes: recovery_path
            .iter()
            .flat_map(|recovery_path| recovery_path.notes.clone())
            .collect(),
        renumbered,
        report: RestoreReport::default(),
    };
    // Check that the backup's content exists before a cluster is overwritten. A dry run skips this check, because its
    // report lists missing content.
    let checks_content = plan.begin == StartMode::Replace && !request.accept_loss && !options.dry_run;
    // Both checks use the results of a silent dry run.
    if request.checks_space || checks_content {
        let dry_run = RestoreOptions {
            dry_run: true,
            on_removal: OnRemoval::default(),
            progress: Arc::default(),
            ..options.clone()
        };
        let mut dry_run = ClusterRestore {
            options: &dry_run,
            ..restore.clone()
        };
        let required = dry_run.required_space(opener)?;
        if checks_content
            && dry_run
                .report
                .problems
                .listed
                .iter()
                .any(|problem| problem.kind == holdfast_core::ErrorKind::Corrupt)
        {
            return Err(RestoreError::Target {
                target: plan.dir.display().to_string(),
                reason: "content of this backup is missing from the store (--dry-run lists it), so the cluster was \
                     not changed; choose another snapshot, or use --accept-loss to try with the data in the \
                     cluster's existing files",
            });
        }
        if request.checks_space {
            space::check(required, space::replaced_files(&plan)?)?;
        }
    }
    let (mut wal_aside, mut wal_tablespaces, mut last_commit_at) = (None, Vec::new(), None);
    let mut is_wal_intact = false;
    let complete = if options.dry_run {
        restore.preview(opener)?;
        restore.check_start(opener, old_wal.as_ref())?;
        false
    } else {
        let (saved_config, early_survey) = restore.prepare(opener, old_wal.as_ref())?;
        let (locked_dir, phase) =
            LockedDataDir::begin(&plan, backup.manifest.system_id, request.allowed.as_ref())?;
        let separate_wal_dir = directory::open_if_separate(locked_dir.dir(), owner, request.allowed.as_ref());
        // The files of the replaced cluster have not been moved aside yet.
        if phase == Phase::Aside {
            wal_aside =
                restore.set_aside(opener, &locked_dir, separate_wal_dir.as_ref(), old_wal.as_mut())?;
        }
        let wal = restore.restore_pg_wal(opener, &locked_dir, separate_wal_dir, old_wal.as_ref())?;
        let survey_placed_wal = || {
            loss::survey_pg_wal(&wal, &backup.manifest, restore.recovery_path, || {
                check_cancelled(&restore.options.cancel)
            })
        };
        let survey = early_survey.map_or_else(survey_placed_wal, Ok)?;
        wal_tablespaces.extend(wal_tablespaces::external_tablespaces(&survey).cloned());
        last_commit_at = loss::last_commit_at(&survey, &backup.manifest, restore.recovery_path);
        is_wal_intact = survey.wal_break().is_none();
        restore.restore_files(opener, &locked_dir, &survey)?;
        let is_complete = restore.report.problems.count == 0;
        if is_complete {
            let to = recovery_path
                .as_ref()
                .map(|recovery_path| &recovery_path.recovery);
            let limits = backup
                .standby_limits()
                .into_iter()
                .chain(survey.limits())
                .reduce(StandbyLimits::highest);
            let settings = ConfigWriter {
                dir: locked_dir.dir(),
                plan: &plan,
                owner,
                notes: &mut restore.notes,
            };
            settings.write(saved_config.as_ref(), to, limits)?;
            locked_dir.complete(&backup.label, map.as_deref(), &backup.control, owner, to)?;
        }
        is_complete
    };
    let ClusterRestore { report, notes, .. } = restore;
    // `complete_at` is reported only if the WAL was checked and has no break.
    let recovery_path = recovery_path.map(|recovery_path| RecoveryPath {
        complete_at: recovery_path.complete_at.filter(|_| is_wal_intact),
        ..recovery_path
    });
    Ok(PostgresReport {
        report,
        complete,
        plan,
        wal_aside,
        way: recovery_path,
        made_elsewhere: wal_tablespaces,
        notes,
        last_commit_at,
    })
}

/// The inputs and accumulated results of one cluster restore.
#[derive(Clone)]
struct ClusterRestore<'w> {
    snapshot: &'w Snapshot,
    backup: &'w Backup,
    plan: &'w Plan,
    options: &'w RestoreOptions,
    request: &'w Request,
    recovery_path: Option<&'w RecoveryPath>,
    owner: Owner,
    notes: Vec<Note>,
    renumbered: Renumbered,
    report: RestoreReport,
}

impl ClusterRestore<'_> {
    /// The last steps before the first write: reads the saved configuration and, if a cluster is replaced, checks the
    /// WAL. Returns the configuration and the survey of that WAL.
    fn prepare(
        &self,
        opener: &mut BlobOpener,
        old_wal: Option<&OldWal>,
    ) -> Result<(Option<SavedConfig>, Option<WalSurvey>)> {
        let saved = SavedConfig::read(opener, self.snapshot)?;
        let early_survey =
            (self.plan.begin == StartMode::Replace).then(|| self.check_wal_in_advance(opener, old_wal));
        Ok((saved, early_survey.transpose()?))
    }

    /// The final checks of a dry run. `prepare` is skipped if content is missing: the report already lists that
    /// content, and `prepare` would only fail with a vaguer message.
    fn check_start(&self, opener: &mut BlobOpener, old_wal: Option<&OldWal>) -> Result<()> {
        if self.report.problems.count == 0 {
            self.prepare(opener, old_wal)?;
        }
        let tablespaces = self.plan.tablespaces.iter().map(|target| &target.dir);
        (tablespaces.chain([&self.plan.dir])).try_for_each(|dir| target_dir::check_writable(dir))
    }

    /// Reads and checks the WAL to be replayed, before an existing cluster is overwritten.
    fn check_wal_in_advance(&self, opener: &mut BlobOpener, old_wal: Option<&OldWal>) -> Result<WalSurvey> {
        let wal = self.request.recover_to.as_ref().map(|to| WalSource {
            journal: &to.journal,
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
        let notes = user_files::set_aside(
            opener,
            self.snapshot,
            (locked_dir.dir(), &self.plan.dir),
            self.owner,
        )?;
        self.notes.extend(notes);
        if separate_wal_dir.is_none() && directory::is_link(locked_dir.dir()) {
            self.notes.push(Note {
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
            &Destination::handle(&self.plan.dir.join(directory::NAME), handle),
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
        if (wal_tablespaces.is_err() || break_note.is_err()) && plan.begin == StartMode::Fresh {
            locked_dir.roll_back()?;
        }
        self.notes.extend(break_note?);
        let wal_tablespaces = wal_tablespaces?;
        let control = ControlFile::decode(&self.backup.control).map_err(|source| PostgresError::File {
            what: "the backup's pg_control".into(),
            source,
        })?;
        // Clear these locations first. The links that identify them as this cluster's are removed below.
        wal_tablespaces.clear(&control.version.tablespace_directory())?;
        let dir = Destination::handle(&plan.dir, locked_dir.handle()?);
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
            let destination = Destination::handle(&target.dir, handle);
            self.restore_tablespace(opener, target, &destination)?;
        }
        self.restore_data_dir(opener, &dir, user_files::kept_names(locked_dir.dir())?)?;
        wal_tablespaces.create_dirs(owner)
    }

    /// The number of bytes that each target directory receives.
    fn required_space(&mut self, opener: &mut BlobOpener) -> Result<Vec<(PathBuf, u64)>> {
        let plan = self.plan;
        let mut required = Vec::with_capacity(1 + plan.tablespaces.len());
        for target in &plan.tablespaces {
            let before = self.report.bytes;
            self.restore_tablespace(opener, target, &Destination::path(&target.dir))?;
            required.push((target.dir.clone(), self.report.bytes - before));
        }
        let before = self.report.bytes;
        let dir = Destination::path(&plan.dir);
        self.restore_data_dir(opener, &dir, Vec::new())?;
        let data = self.report.bytes - before;
        let wal_path = plan.dir.join(directory::NAME);
        self.restore_backup_wal(opener, &Destination::path(&wal_path))?;
        let segment = u64::from(self.backup.manifest.wal_segment_size.bytes());
        let journal = self.recovery_path.map_or(0, |recovery_path| recovery_path.bytes);
        let wal = journal.saturating_add(segment.saturating_mul(SEGMENTS_SPARE));
        let total = (self.report.bytes - before).saturating_add(wal);
        let data_dir = target_dir::open_existing(&plan.dir, None)?;
        match data_dir.and_then(|dir| {
            directory::open_if_separate(dir.as_fd(), self.owner, self.request.allowed.as_ref())
        }) {
            Some(_) => required.extend([(plan.dir.clone(), data), (wal_path, total - data)]),
            None => required.push((plan.dir.clone(), total)),
        }
        Ok(required)
    }

    /// The dry run: counts all trees and the files that would be deleted.
    fn preview(&mut self, opener: &mut BlobOpener) -> Result<()> {
        // Check that the journal's pages can be opened. WAL that was archived after a key rotation needs a newer key
        // than the base backup.
        if let (Some(recovery_path), Some(to)) = (self.recovery_path, &self.request.recover_to) {
            for name in recovery_path
                .files
                .iter()
                .filter(|name| to.journal.files().contains_key(*name))
            {
                check_cancelled(&self.options.cancel)?;
                to.journal.check_page(name)?;
            }
        }
        let plan = self.plan;
        for target in &plan.tablespaces {
            self.restore_tablespace(opener, target, &Destination::path(&target.dir))?;
        }
        let dir = Destination::path(&plan.dir);
        let kept = match target_dir::open_existing(&plan.dir, None)? {
            Some(data_dir) => user_files::kept_names(data_dir.as_fd())?,
            None => Vec::new(),
        };
        self.restore_data_dir(opener, &dir, kept)?;
        self.restore_backup_wal(opener, &Destination::path(&plan.dir.join(directory::NAME)))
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
        options.except = vec![
            components(&[marker::NAME.as_bytes()]),
            components(&[holdfast_postgres::LOST_AND_FOUND]),
            // `pg_wal` is created and filled separately.
            components(&[b"pg_wal"]),
            // The control file is written last or not at all, regardless of what the snapshot has here.
            components(&[b"global", b"pg_control"]),
            components(&[b"global", CONTROL_ASIDE.as_bytes()]),
        ];
        options.except.extend(kept.iter().map(|name| components(&[name])));
        // Only the plan creates links that lead out of the data directory.
        let links = self.backup.links.iter();
        options
            .except
            .extend(links.map(|link| components(&[b"pg_tblspc", link])));
        let planned = self.plan.tablespaces.iter().map(|target| target.oid.to_string());
        options
            .except
            .extend(planned.map(|oid| components(&[b"pg_tblspc", oid.as_bytes()])));
        options.delete = self.plan.begin != StartMode::Fresh;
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
        let (Some(recovery_path), Some(to)) = (self.recovery_path, &self.request.recover_to) else {
            return Ok(());
        };
        let (cancel, report) = (&self.options.cancel, &mut self.report);
        let mut count_file = |len| {
            check_cancelled(cancel)?;
            report.files += 1;
            report.bytes += len;
            Ok(())
        };
        placement::place(opener, &to.journal, recovery_path, wal, &mut count_file)?;
        if let Some(old) = old_wal {
            for timeline in &recovery_path.histories {
                count_file(old.copy_history(*timeline, wal)?)?;
            }
            for segment in recovery_path.taken_over.iter() {
                count_file(old.copy(segment, wal)?)?;
            }
        }
        let manifest = &self.backup.manifest;
        // The WAL summarizer also reads the last segment of each earlier timeline.
        if manifest.version >= SUMMARIZE_WAL_SINCE {
            for switch in &recovery_path.switches {
                placement::complete_timeline(*switch, manifest.wal_segment_size, wal)?;
            }
        }
        recovery_path
            .part
            .map_or(Ok(()), |part| placement::zero_remainder(part, wal))
    }

    /// The options for restoring one tree. They are always in place: the targets were already inspected, and one
    /// contains the marker file.
    fn tree_options(&self, path: &str) -> RestoreOptions {
        RestoreOptions {
            paths: Vec::new(),
            except: Vec::new(),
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
        let report = crate::files::run(opener, self.snapshot, destination, options)?;
        self.report.add(report);
        Ok(())
    }
}
