//! Carries a restore of a cluster out: WAL, tablespaces, data directory, settings, labels, and the control file last.

use super::{
    Backup, DATA, Request, SavedConfig, TablespaceTarget, WAL,
    backup::tree_of,
    files::{self, Owner, failed},
    locked_data_dir::{self, CONTROL_ASIDE, Site},
    marker::{self, Marker, Phase},
    plan::{
        self, Begin, Plan, confine, inspect, moved_parts, owner,
        space::{self, Replaced, SEGMENTS_SPARE},
        tablespace_map, user_files,
    },
    settings::Settings,
    wal::{
        directory, loss,
        old_wal::OldWal,
        placement,
        recovery::{self, Way},
        source::WalSource,
        wal_tablespaces::{self, YoungTablespaces},
    },
};
use crate::{
    BlobOpener, Layout, OnRemoval, Owners, Renumbered, RestoreError, RestoreOptions, RestoreReport, Result,
    Snapshot, error::postgres::PostgresError, files::Destination, target_dir,
};
use holdfast_core::UnixMillis;
use holdfast_postgres::{ControlFile, MadeTablespace, StandbyLimits, WalSurvey};
use std::{
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::PathBuf,
    sync::{Arc, atomic::Ordering::Relaxed},
};

/// The first version that has `summarize_wal`.
const SUMMARIZES_WAL: u32 = 17;

/// Something that the operator should know of a restored cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// What is so.
    pub text: String,
    /// What can be done about it.
    pub next: String,
}

/// What became of it.
#[derive(Debug, Clone)]
pub struct PostgresReport {
    /// What was placed, in all trees together.
    pub report: RestoreReport,
    /// Whether a server starts from the directory. Not when something could not be restored, and not in a dry run.
    pub complete: bool,
    /// What was decided.
    pub plan: Plan,
    /// Where the WAL is kept that lay in the directory before.
    pub wal_aside: Option<PathBuf>,
    /// The way to the target of a recovery.
    pub way: Option<Way>,
    /// Tablespaces that replay makes outside the data directory, or in a place that cannot be read.
    pub made_elsewhere: Vec<MadeTablespace>,
    /// What was left out, kept aside or changed.
    pub notes: Vec<Note>,
    /// When the last transaction that the server replays was committed, if that is certain.
    pub last_commit_at: Option<UnixMillis>,
}

/// See [`super::restore`]; on a thread that may wait.
pub(super) fn run(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    backup: &Backup,
    request: &Request,
    options: &RestoreOptions,
) -> Result<PostgresReport> {
    let size = backup.manifest.wal_segment_size;
    let request = &Request {
        recover_to: (request.recover_to.as_ref()).map(|to| to.with_streamed_segments(size)),
        ..request.clone()
    };
    let tablespaces = plan::targets(&backup.manifest, request)?;
    let map = tablespace_map::moved(backup.map.as_deref(), &tablespaces)?;
    if let Some(allowed) = &request.allowed {
        confine::check(allowed, &request.dir, &tablespaces, map.as_deref())?;
    }
    let looked = inspect::look(request, &tablespaces)?;
    let plan = plan::plan(&backup.manifest, request, tablespaces, &looked)?;
    if plan.begin == Begin::Replace && backup.manifest.lacks_files(snapshot.root().clear.partial) {
        return Err(PostgresError::bad(
            "the backup could not read some files of the cluster, and an in-place restore would remove them: \
             restore to an empty directory",
        )
        .into());
    }
    moved_parts::refuse(opener, snapshot, backup, &options.cancel)?;
    let mut old_wal = match &request.recover_to {
        Some(_) => OldWal::look(&plan, backup, request.allowed.as_ref())?,
        None => None,
    };
    let way = match &request.recover_to {
        Some(to) => Some(recovery::find(
            opener,
            backup,
            to,
            old_wal.as_mut(),
            &options.cancel,
        )?),
        None => None,
    };
    if let (Some(way), Some(to)) = (&way, &request.recover_to)
        && !request.accept_loss
    {
        loss::refuse_loss(&plan, way, to)?;
    }
    let (owner, renumbered) = owner::of(snapshot, options.owners)?;
    let mut work = Work {
        snapshot,
        backup,
        plan: &plan,
        options,
        request,
        way: way.as_ref(),
        owner,
        notes: way.iter().flat_map(|way| way.notes.clone()).collect(),
        renumbered,
        report: RestoreReport::default(),
    };
    // A dry run lists missing content instead.
    let checks_content = plan.begin == Begin::Replace && !request.accept_loss && !options.dry_run;
    if request.checks_space || checks_content {
        let counting = RestoreOptions {
            dry_run: true,
            on_removal: OnRemoval::default(),
            progress: Arc::default(),
            ..options.clone()
        };
        let mut counting = Work {
            options: &counting,
            ..work.clone()
        };
        let coming = counting.coming(opener)?;
        if checks_content
            && counting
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
            space::check(coming, replaced(&plan)?)?;
        }
    }
    let (mut wal_aside, mut made_elsewhere, mut last_commit_at) = (None, Vec::new(), None);
    let mut is_intact = false;
    let complete = if options.dry_run {
        work.preview(opener)?;
        work.check_start(opener, old_wal.as_ref())?;
        false
    } else {
        let (saved, ahead) = work.prepare(opener, old_wal.as_ref())?;
        let (site, phase) = Site::begin(&plan, backup.manifest.system_id, request.allowed.as_ref())?;
        let separate = directory::separate(site.dir(), owner, request.allowed.as_ref());
        if phase == Phase::Aside {
            wal_aside = work.set_aside(opener, &site, separate.as_ref(), old_wal.as_mut())?;
        }
        let wal = work.place_wal(opener, &site, separate, old_wal.as_ref())?;
        let placed = || loss::survey_placed(&wal, &backup.manifest, work.way, || work.check_cancelled());
        let survey = ahead.map_or_else(placed, Ok)?;
        made_elsewhere.extend(wal_tablespaces::outside(&survey).cloned());
        last_commit_at = loss::last_commit_at(&survey, &backup.manifest, work.way);
        is_intact = survey.wal_break().is_none();
        work.place(opener, &site, &survey)?;
        let is_whole = work.report.problems.count == 0;
        if is_whole {
            let to = way.as_ref().map(|way| &way.recovery);
            let limits = backup
                .standby_limits()
                .into_iter()
                .chain(survey.limits())
                .reduce(StandbyLimits::highest);
            let settings = Settings {
                dir: site.dir(),
                plan: &plan,
                owner,
                notes: &mut work.notes,
            };
            settings.write(saved.as_ref(), to, limits)?;
            site.complete(&backup.label, map.as_deref(), &backup.control, owner, to)?;
        }
        is_whole
    };
    let Work { report, notes, .. } = work;
    let way = way.map(|way| Way {
        complete_at: way.complete_at.filter(|_| is_intact),
        ..way
    });
    Ok(PostgresReport {
        report,
        complete,
        plan,
        wal_aside,
        way,
        made_elsewhere,
        notes,
        last_commit_at,
    })
}

/// What makes room for what comes.
fn replaced(plan: &Plan) -> Result<Replaced> {
    let dir = match plan.begin {
        Begin::Fresh => return Ok(Replaced::Nothing),
        Begin::Replace => return Ok(Replaced::Files),
        Begin::Resume => target_dir::look(&plan.dir, None)?,
    };
    let phase = dir.map_or(Ok(None), |dir| Marker::phase_in(dir.as_fd()))?;
    // From then on the WAL there is the restore's own.
    Ok(if phase == Some(Phase::Place) {
        Replaced::FilesAndWal
    } else {
        Replaced::Files
    })
}

#[derive(Clone)]
struct Work<'w> {
    snapshot: &'w Snapshot,
    backup: &'w Backup,
    plan: &'w Plan,
    options: &'w RestoreOptions,
    request: &'w Request,
    way: Option<&'w Way>,
    owner: Owner,
    notes: Vec<Note>,
    renumbered: Renumbered,
    report: RestoreReport,
}

impl Work<'_> {
    fn check_cancelled(&self) -> Result<()> {
        if self.options.cancel.load(Relaxed) {
            return Err(RestoreError::Interrupted);
        }
        Ok(())
    }

    /// The last steps before the first write.
    fn prepare(
        &self,
        opener: &mut BlobOpener,
        old_wal: Option<&OldWal>,
    ) -> Result<(Option<SavedConfig>, Option<WalSurvey>)> {
        let saved = SavedConfig::read(opener, self.snapshot)?;
        let ahead = (self.plan.begin == Begin::Replace).then(|| self.check_ahead(opener, old_wal));
        Ok((saved, ahead.transpose()?))
    }

    /// Ends a dry run. Missing content is already in the report, and would only fail these steps with a vaguer message.
    fn check_start(&self, opener: &mut BlobOpener, old_wal: Option<&OldWal>) -> Result<()> {
        if self.report.problems.count == 0 {
            self.prepare(opener, old_wal)?;
        }
        let tablespaces = self.plan.tablespaces.iter().map(|target| &target.dir);
        (tablespaces.chain([&self.plan.dir])).try_for_each(|dir| target_dir::check_writable(dir))
    }

    /// Reads the WAL on the way before a cluster is given up for it.
    fn check_ahead(&self, opener: &mut BlobOpener, old_wal: Option<&OldWal>) -> Result<WalSurvey> {
        let wal = self.request.recover_to.as_ref().map(|to| WalSource {
            journal: &to.journal,
            old_wal,
        });
        let backup = (self.snapshot, &self.backup.manifest);
        let survey = loss::survey_ahead(opener, backup, self.way, wal, || self.check_cancelled())?;
        loss::refuse_break(&survey, self.request)?;
        YoungTablespaces::check(self.plan, &survey, self.request)?;
        Ok(survey)
    }

    /// Keeps what only the replaced cluster has. Gives where its WAL is.
    fn set_aside(
        &mut self,
        opener: &mut BlobOpener,
        site: &Site,
        separate: Option<&OwnedFd>,
        old_wal: Option<&mut OldWal>,
    ) -> Result<Option<PathBuf>> {
        site.disable(self.plan)?;
        let kept = user_files::set_aside(opener, self.snapshot, (site.dir(), &self.plan.dir), self.owner)?;
        self.notes.extend(kept);
        if separate.is_none() && directory::is_link(site.dir()) {
            self.notes.push(Note {
                text: "pg_wal is now a plain directory: its link did not point to a directory that belongs to the \
                     cluster's owner and that this restore may write to".into(),
                next: "stop the server, move pg_wal to its disk, and link it again".into(),
            });
        }
        let name = directory::set_aside(site.dir(), separate, self.owner)?;
        if let (Some(name), Some(old_wal)) = (&name, old_wal) {
            old_wal.moved_to(directory::follow(site.dir(), name).map_err(failed("open", name.as_bytes()))?);
        }
        site.note(Phase::Place)?;
        Ok(name.map(|name| self.plan.dir.join(name)))
    }

    /// Fills `pg_wal`, and gives it.
    fn place_wal(
        &mut self,
        opener: &mut BlobOpener,
        site: &Site,
        separate: Option<OwnedFd>,
        old_wal: Option<&OldWal>,
    ) -> Result<OwnedFd> {
        let (is_separate, name) = (separate.is_some(), directory::NAME.as_bytes());
        let wal = separate.map_or_else(|| files::make_dir(site.dir(), name), Ok)?;
        directory::clear(wal.as_fd())?;
        files::make_dir(wal.as_fd(), directory::STATUS)?;
        let handle = files::open_dir(&wal, b"").map_err(failed("enter", name))?;
        self.wal(
            opener,
            &Destination::handle(&self.plan.dir.join(directory::NAME), handle),
        )?;
        self.journal(opener, wal.as_fd(), old_wal)?;
        directory::hand_over(wal.as_fd(), self.owner, is_separate)?;
        Ok(wal)
    }

    /// Places tablespaces and data directory, each through a handle of its own target.
    fn place(&mut self, opener: &mut BlobOpener, site: &Site, survey: &WalSurvey) -> Result<()> {
        let (plan, owner) = (self.plan, self.owner);
        let young = YoungTablespaces::check(plan, survey, self.request);
        let accepted = loss::refuse_break(survey, self.request);
        if (young.is_err() || accepted.is_err()) && plan.begin == Begin::Fresh {
            site.withdraw()?;
        }
        self.notes.extend(accepted?);
        let young = young?;
        let control = ControlFile::decode(&self.backup.control).map_err(|source| PostgresError::File {
            what: "the backup's pg_control".into(),
            source,
        })?;
        // Before the links go by which they are known as this cluster's.
        young.clear(&control.version.tablespace_directory())?;
        let dir = Destination::handle(&plan.dir, site.handle()?);
        site.link(&plan.tablespaces, owner)?;
        for target in &plan.tablespaces {
            let handle = locked_data_dir::make(&target.dir, self.request.allowed.as_ref())?;
            let is_empty = files::is_empty_but(handle.as_fd(), b"");
            if !target.in_use && !is_empty.unwrap_or(false) {
                return Err(PostgresError::TablespaceNotEmpty {
                    name: target.name.clone(),
                    dir: target.dir.display().to_string(),
                }
                .into());
            }
            let destination = Destination::handle(&target.dir, handle);
            self.tablespace(opener, target, &destination)?;
        }
        self.data(opener, &dir, user_files::kept_names(site.dir())?)?;
        young.make(owner)
    }

    /// Bytes that come to each directory.
    fn coming(&mut self, opener: &mut BlobOpener) -> Result<Vec<(PathBuf, u64)>> {
        let plan = self.plan;
        let mut coming = Vec::with_capacity(1 + plan.tablespaces.len());
        for target in &plan.tablespaces {
            let before = self.report.bytes;
            self.tablespace(opener, target, &Destination::path(&target.dir))?;
            coming.push((target.dir.clone(), self.report.bytes - before));
        }
        let before = self.report.bytes;
        let dir = Destination::path(&plan.dir);
        self.data(opener, &dir, Vec::new())?;
        let data = self.report.bytes - before;
        let wal_path = plan.dir.join(directory::NAME);
        self.wal(opener, &Destination::path(&wal_path))?;
        let segment = u64::from(self.backup.manifest.wal_segment_size.bytes());
        let journal = self.way.map_or(0, |way| way.bytes);
        let wal = journal.saturating_add(segment.saturating_mul(SEGMENTS_SPARE));
        let all = (self.report.bytes - before).saturating_add(wal);
        let there = target_dir::look(&plan.dir, None)?;
        match there
            .and_then(|dir| directory::separate(dir.as_fd(), self.owner, self.request.allowed.as_ref()))
        {
            Some(_) => coming.extend([(plan.dir.clone(), data), (wal_path, all - data)]),
            None => coming.push((plan.dir.clone(), all)),
        }
        Ok(coming)
    }

    /// Counts all trees, and what would be removed.
    fn preview(&mut self, opener: &mut BlobOpener) -> Result<()> {
        // WAL that was archived after a key rotation needs a newer key than the base backup.
        if let (Some(way), Some(to)) = (self.way, &self.request.recover_to) {
            for name in way
                .files
                .iter()
                .filter(|name| to.journal.files().contains_key(*name))
            {
                self.check_cancelled()?;
                to.journal.check_page(name)?;
            }
        }
        let plan = self.plan;
        for target in &plan.tablespaces {
            self.tablespace(opener, target, &Destination::path(&target.dir))?;
        }
        let dir = Destination::path(&plan.dir);
        let kept = match target_dir::look(&plan.dir, None)? {
            Some(there) => user_files::kept_names(there.as_fd())?,
            None => Vec::new(),
        };
        self.data(opener, &dir, kept)?;
        self.wal(opener, &Destination::path(&plan.dir.join(directory::NAME)))
    }

    /// Other versions' directories may lie in a tablespace's location: only in what the snapshot has at its top is
    /// removed what the snapshot lacks.
    fn tablespace(
        &mut self,
        opener: &mut BlobOpener,
        target: &TablespaceTarget,
        to: &Destination,
    ) -> Result<()> {
        let tree = tree_of(target.oid);
        let mut options = self.options_of(&tree);
        if target.in_use {
            let entries = self.snapshot.list_blocking(opener, tree.as_bytes())?;
            options.paths = entries.into_iter().map(|found| found.path).collect();
            options.delete = !options.paths.is_empty();
        }
        options.on_removal = self.options.on_removal.below(&target.dir);
        self.tree(opener, to, &options)
    }

    fn data(&mut self, opener: &mut BlobOpener, to: &Destination, kept: Vec<Vec<u8>>) -> Result<()> {
        let mut options = self.options_of(DATA);
        let way = |names: &[&[u8]]| names.iter().map(|name| name.to_vec()).collect::<Vec<_>>();
        options.except = vec![
            way(&[marker::NAME.as_bytes()]),
            way(&[holdfast_postgres::LOST_AND_FOUND]),
            // It is made, and filled, by itself.
            way(&[b"pg_wal"]),
            // Whatever a snapshot holds there: it comes last or not at all.
            way(&[b"global", b"pg_control"]),
            way(&[b"global", CONTROL_ASIDE.as_bytes()]),
        ];
        options.except.extend(kept.iter().map(|name| way(&[name])));
        // Links that lead out of the directory are made by the plan alone.
        let links = self.backup.links.iter();
        options
            .except
            .extend(links.map(|link| way(&[b"pg_tblspc", link])));
        let planned = self.plan.tablespaces.iter().map(|target| target.oid.to_string());
        options
            .except
            .extend(planned.map(|oid| way(&[b"pg_tblspc", oid.as_bytes()])));
        options.delete = self.plan.begin != Begin::Fresh;
        self.tree(opener, to, &options)
    }

    fn wal(&mut self, opener: &mut BlobOpener, to: &Destination) -> Result<()> {
        let mut options = self.options_of(WAL);
        options.except = vec![vec![b"archive_status".to_vec()]];
        self.tree(opener, to, &options)
    }

    /// WAL from behind the backup, up to the target: from the archive, and what only the old cluster has.
    fn journal(
        &mut self,
        opener: &mut BlobOpener,
        wal: BorrowedFd<'_>,
        old_wal: Option<&OldWal>,
    ) -> Result<()> {
        let (Some(way), Some(to)) = (self.way, &self.request.recover_to) else {
            return Ok(());
        };
        let (cancel, report) = (&self.options.cancel, &mut self.report);
        let mut placed = |len| {
            if cancel.load(Relaxed) {
                return Err(RestoreError::Interrupted);
            }
            report.files += 1;
            report.bytes += len;
            Ok(())
        };
        placement::place(opener, &to.journal, way, wal, &mut placed)?;
        if let Some(old) = old_wal {
            for timeline in &way.histories {
                placed(old.copy_history(*timeline, wal)?)?;
            }
            for segment in way.taken_over.iter() {
                placed(old.copy(segment, wal)?)?;
            }
        }
        let manifest = &self.backup.manifest;
        if manifest.version >= SUMMARIZES_WAL {
            for switch in &way.switches {
                placement::complete_timeline(*switch, manifest.wal_segment_size, wal)?;
            }
        }
        way.part.map_or(Ok(()), |part| placement::cut(part, wal))
    }

    /// Always in place: the targets were looked at already, and the note lies in one of them.
    fn options_of(&self, path: &str) -> RestoreOptions {
        RestoreOptions {
            paths: Vec::new(),
            except: Vec::new(),
            layout: Layout::Tree {
                path: path.as_bytes().to_vec(),
                below: Vec::new(),
            },
            in_place: true,
            delete: false,
            on_removal: self.options.on_removal.below(&self.plan.dir),
            owners: Owners::Renumbered(self.renumbered),
            ..self.options.clone()
        }
    }

    fn tree(&mut self, opener: &mut BlobOpener, to: &Destination, options: &RestoreOptions) -> Result<()> {
        self.check_cancelled()?;
        let report = crate::files::run(opener, self.snapshot, to, options)?;
        self.report.add(report);
        Ok(())
    }
}
