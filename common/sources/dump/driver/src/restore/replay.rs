//! Point-in-time recovery: applies the stream to its base in a scratch server, and writes the result as an archive.
//!
//! The definitions, and the rows of each table, come from the base or from a later copy in the stream.

use super::{
    Dump, DumpRestorer,
    copies::Copies,
    stream::read,
    target::{self, millis},
};
use holdfast_core::{StreamPosition, count_of, exact_time};
use holdfast_dump::{
    DumpError,
    changes::{
        Base, Item,
        apply::{Applied, Applier, Selection},
        layout::Blanks,
        note::{DroppedObject, TableName},
    },
    database::{Archive, Replica},
    manifest::{Database, Manifest},
};
use holdfast_restore::{
    Result, Snapshot, StreamReader,
    error::io_error,
    list_first,
    replay::{RECOVERED_UNTIL, StreamReplay},
    restorer::{Report, RestoreJob},
    undo::Phase,
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fs::{self, Permissions},
    io::Write,
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
};
use tempfile::TempDir;

/// The name of the downloaded or replayed archive in a job's directory.
pub(super) const ARCHIVE_NAME: &str = "archive.dump";
/// The name of the database on the scratch server.
const SCRATCH_DATABASE: &str = "replayed";
/// Maximum number of items that a message lists.
pub(super) const LISTED_MAX: usize = 10;

/// The inputs of a restore that replays the stream of a continuous source.
pub struct Continuous {
    /// The stream and the target.
    pub replay: StreamReplay,
    /// The directory for the scratch server of a restore into a directory. Defaults to a temporary one.
    pub scratch: Option<PathBuf>,
    /// For a test restore, the snapshot before the tested one.
    pub predecessor: Option<Snapshot>,
}

/// The changes that lead from a base to a recoverable target.
pub(crate) struct Replay {
    /// Provides the programs and the options for the scratch server.
    restorer: DumpRestorer,
    streams: StreamReader,
    start: StreamPosition,
    selection: Selection,
    /// The manifest and the roles at the target, if they are not those of the base.
    pub description: Option<(Manifest, Vec<u8>)>,
    /// For an undo: the only tables whose rows are needed, and whether it needs all definitions.
    scope: Option<(BTreeSet<TableName>, bool)>,
    /// For an undo: the argument of [`Applier::tolerate`].
    pub tolerated: BTreeMap<TableName, Blanks>,
    /// For an undo: the argument of [`Applier::skip_successors`].
    pub drops: Vec<DroppedObject>,
    /// `None` until the changes have been applied.
    applied: RefCell<Option<Applied>>,
}

impl Replay {
    /// Finds the changes up to the target. Returns `None` if the dump is restored alone, and adds the reason to `notes`.
    pub fn plan(
        restorer: &DumpRestorer,
        job: &mut RestoreJob<'_>,
        replay: &StreamReplay,
        notes: &mut Vec<String>,
    ) -> Result<Option<Self>> {
        let Some((base, selection)) = target::select(job, replay, notes)? else {
            return Ok(None);
        };
        if !base.from_dump.is_empty() {
            notes.push(format!(
                "the stream has no changes to the following, which are restored from the dump of {}: {}",
                exact_time(millis(base.time_us)),
                list_first(&base.from_dump, LISTED_MAX)
            ));
        }
        Self::new(restorer, job, &replay.streams, &base, selection).map(Some)
    }

    pub fn new(
        restorer: &DumpRestorer,
        job: &mut RestoreJob<'_>,
        streams: &StreamReader,
        base: &Base,
        mut selection: Selection,
    ) -> Result<Self> {
        let mut restorer = restorer.clone();
        // The result takes its owners from the dump. As for `--table`, the search path is safe on a scratch server.
        restorer.options.no_owner = true;
        restorer
            .options
            .search_path
            .get_or_insert_with(|| "public".into());
        let stream = base.position.stream;
        if let Some(offset) = selection.limits_offset() {
            let mut place = selection.place_limits();
            read(job, streams, StreamPosition { stream, offset }, |offset, item| {
                Ok(matches!(item, Item::Entry(entry) if place(offset, entry)))
            })?;
        }
        let definitions = selection.sources().definitions.as_ref();
        let description = definitions.map(|copy| Copies { streams, stream }.description(job, copy));
        Ok(Self {
            restorer,
            streams: streams.clone(),
            start: base.position,
            description: description.transpose()?,
            selection,
            scope: None,
            tolerated: BTreeMap::new(),
            drops: Vec::new(),
            applied: RefCell::default(),
        })
    }

    /// Replays only these tables. With `needs_definitions`, [`Replica::keys`] has all definitions and their owners.
    pub fn restrict(&mut self, tables: BTreeSet<TableName>, needs_definitions: bool) {
        self.restorer.options.no_owner = !needs_definitions;
        self.scope = Some((tables, needs_definitions));
    }

    pub fn selection(&self) -> &Selection {
        &self.selection
    }

    /// Writes the archive of `source` as of the target. The job's directory must be a temporary one.
    pub fn write_archive(
        &self,
        job: &mut RestoreJob<'_>,
        source: &Database,
        output: &mut dyn Write,
    ) -> Result<()> {
        self.run(job, source, |replica| {
            let phase = Phase::start("replay-dump");
            let written = replica.write_archive(output);
            phase.finish();
            written.map_err(|error| error.context("cannot dump the replayed database"))
        })
    }

    /// Loads `source` into a new scratch server, applies the changes, and passes the result to `work`.
    pub fn run<T>(
        &self,
        job: &mut RestoreJob<'_>,
        source: &Database,
        work: impl FnOnce(Replica) -> holdfast_dump::Result<T>,
    ) -> Result<T> {
        self.run_with_applier(job, source, |_, replica, applier| {
            drop(applier);
            Ok(work(replica)?)
        })
    }

    /// As [`Self::run`], for `work` that applies further changes.
    pub fn run_with_applier<T>(
        &self,
        job: &mut RestoreJob<'_>,
        source: &Database,
        work: impl FnOnce(&mut RestoreJob<'_>, Replica, Applier) -> Result<T>,
    ) -> Result<T> {
        in_subdirectory(job, |job| {
            let (phase, restorer, mut dump) = (Phase::start("replay-load"), &self.restorer, Dump::read(job)?);
            dump.adopt(self.description.clone());
            let (_scratch, client) = restorer.start_scratch(job, &dump, &[(source, SCRATCH_DATABASE)])?;
            let dir = job.dir.canonicalize().map_err(io_error("resolve", &job.dir))?;
            let copies =
                TempDir::with_prefix_in("copies-", &dir).map_err(io_error("create a directory in", &dir))?;
            let (streams, stream) = (&self.streams, self.start.stream);
            let base = dir.join(ARCHIVE_NAME);
            let (definitions, mut rows) =
                Copies { streams, stream }.extract(job, self.selection.sources(), &base, copies.path())?;
            if let Some((tables, _)) = &self.scope {
                rows.iter_mut().for_each(|rows| rows.restrict(tables));
            }
            let mut replica = dump.with_archive(job, &client, source, &restorer.options, |archive| {
                let path = definitions.as_deref().unwrap_or(archive.path);
                let archive = Archive { path, ..*archive };
                let mut replica = archive.load_replica(SCRATCH_DATABASE, &rows)?;
                if matches!(self.scope, Some((_, true))) {
                    archive.complete_definitions(&mut replica)?;
                }
                Ok(replica)
            })?;
            drop(copies);
            phase.finish();

            let (phase, selection, omitted) = (
                Phase::start("replay-apply"),
                &self.selection,
                &source.omitted_tables,
            );
            let mut applier = Applier::new(&replica.rows, &replica.keys, omitted, replica.lacks_extension)?;
            applier.select(selection);
            applier.tolerate(&self.tolerated);
            applier.skip_successors(&self.drops);
            if let Some((tables, _)) = &self.scope {
                applier.restrict(tables);
            }
            let progress = std::sync::Arc::clone(&job.options.progress);
            progress.add_totals(0, selection.stop.offset - self.start.offset);
            let mut reached = self.start.offset;
            read(job, &self.streams, self.start, |offset, item| {
                let offset = offset.min(selection.stop.offset);
                progress.add_bytes(offset - std::mem::replace(&mut reached, offset));
                if let Item::Entry(entry) = item {
                    applier.read(selection, offset, entry)?;
                }
                Ok(offset == selection.stop.offset)
            })?;
            if reached < selection.stop.offset {
                return Err(DumpError::unavailable("the stream ended before the target").into());
            }
            let applied = applier.complete(selection)?;
            replica.tolerate(&applied);
            self.applied.replace(Some(applied));
            phase.finish();
            work(job, replica, applier)
        })
    }

    pub fn changes(&self) -> u64 {
        self.selection.stop.changes
    }

    /// Describes the tables whose rows are older than the target, if there are any.
    pub fn shortfall(&self) -> Option<String> {
        let applied = self.applied.borrow();
        let halted = applied.iter().flat_map(|applied| &applied.halted);
        let stale = self.selection.sources().stale.keys().chain(halted);
        let mut tables = BTreeSet::from_iter(stale.map(|table| table.quoted().to_owned()));
        tables.extend(applied.iter().flat_map(|applied| applied.missing.clone()));
        (!tables.is_empty()).then(|| {
            let names = list_first(&Vec::from_iter(tables), LISTED_MAX);
            let outcome = match applied.is_some() {
                true => "the restore has finished, but these tables have",
                false => "after a restore, these tables would have",
            };
            format!("{outcome} older rows than the others: {names}; with --accept-loss, that is not an error")
        })
    }

    /// Adds the outcome to the report of a restore or a dry run.
    pub fn describe(&self, report: &mut Report) {
        let (until, applied) = (millis(self.selection.stop.time_us), self.applied.borrow());
        report.summary += &format!(
            "; {} {} up to {}",
            if applied.is_some() {
                "replayed"
            } else {
                "would replay"
            },
            count_of(self.changes(), "change"),
            exact_time(until)
        );
        let counts = [("changes_replayed", self.changes()), (RECOVERED_UNTIL, until)];
        report.counts.extend(counts);
        if let Some(time_us) = self.selection.unverified_after_us() {
            report.summary += " (unverified)";
            report.counts.insert("verified_until_ms", millis(time_us));
            report.notes.push(format!(
                "the changes after {} are unverified: they are replayed with the definitions of that time, which may have changed since",
                exact_time(millis(time_us))
            ));
        }
        let stale = &self.selection.sources().stale;
        report
            .counts
            .extend((!stale.is_empty()).then_some(("tables_outdated", stale.len() as u64)));
        report
            .notes
            .extend(stale.iter().take(LISTED_MAX).map(|(table, stale)| {
                let (time, reason) = (exact_time(millis(stale.time_us)), stale.reason.describe(table));
                format!(
                    "table {} has its rows of {time}, because {reason}",
                    table.quoted()
                )
            }));
        let unlisted = Vec::from_iter(
            stale
                .keys()
                .skip(LISTED_MAX)
                .map(|table| table.quoted().to_owned()),
        );
        let mut note = |tables: &[String], text: &str| {
            if !tables.is_empty() {
                report
                    .notes
                    .push(format!("{text}: {}", list_first(tables, LISTED_MAX)));
            }
        };
        note(&unlisted, "these tables also have the rows of an earlier time");
        let Some(applied) = &*applied else {
            return report
                .notes
                .push("the changes were read, but not applied to the dump".into());
        };
        let halted = Vec::from_iter(applied.halted.iter().map(|table| table.quoted().to_owned()));
        note(
            &halted,
            "these tables lack the changes that follow a change of their definitions",
        );
        note(
            &applied.emptied,
            "these unlogged tables are empty, because they refer to tables that are newer than the dump",
        );
        note(
            &applied.unvalidated_keys(),
            "these foreign keys involve an older table, and are NOT VALID or, on a partitioned table, omitted",
        );
        if !applied.missing.is_empty() {
            report.notes.push(format!(
                "changes to {} were not replayed, so their rows are from the dump; to include them, install the \
                 database's extensions on the host that restores",
                list_first(&applied.missing, LISTED_MAX)
            ));
        }
    }
}

/// Runs `work` with a new directory below the job's temporary one, because each scratch server needs its own.
pub(super) fn in_subdirectory<T>(
    job: &mut RestoreJob<'_>,
    work: impl FnOnce(&mut RestoreJob<'_>) -> Result<T>,
) -> Result<T> {
    // The server's user must be able to traverse the parent.
    let dir = fs::set_permissions(&job.dir, Permissions::from_mode(0o711))
        .and_then(|()| TempDir::with_prefix_in("", &job.dir))
        .map_err(io_error("create a directory in", &job.dir))?;
    in_directory(job, dir.path().into(), work)
}

/// Runs `work` with `dir` as the job's directory.
pub(super) fn in_directory<T>(
    job: &mut RestoreJob<'_>,
    dir: PathBuf,
    work: impl FnOnce(&mut RestoreJob<'_>) -> Result<T>,
) -> Result<T> {
    let previous = std::mem::replace(&mut job.dir, dir);
    let result = work(job);
    job.dir = previous;
    result
}
