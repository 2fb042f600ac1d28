//! Collects the net changes of an incident from the states around its steps.

mod batches;
mod replayed;

use super::{
    catalog::{Catalog, Kind, Table, refusal},
    fates,
    live::{Changes, Subject},
    merge::{Counts, merge},
    read::{self, Blocks, Places, Selection},
    sample,
    schema::{Lost, State, stale_view_note},
};
use crate::{Client, DumpError, Result};
use holdfast_core::ErrorKind;
use holdfast_postgres::LaterWork;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Write as _,
    path::{Path, PathBuf},
};

/// What to undo.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The incident's ID, which the undo records in the WAL.
    pub event: String,
    /// Tables to leave as they are, in SQL syntax. The default schema is `public`.
    pub skip_tables: Vec<String>,
    /// Whether the incident wrote to a system catalog.
    pub changes_schema: bool,
    /// The number of steps.
    pub steps: usize,
    /// Whether the incident was undone before.
    pub is_repeat: bool,
    /// What other transactions have done since, by `[DATABASE.]SCHEMA.TABLE`.
    pub later: BTreeMap<Vec<u8>, LaterWork>,
    /// The conflicts file of an earlier undo. Only the rows that it lists are undone.
    pub retry: Option<PathBuf>,
}

/// Compares the states around the steps of an incident. Call `before` and `after` for each step in order, then `finish`.
pub struct Capture {
    options: Options,
    spool: Spool,
    /// The number of finished steps.
    step: usize,
    /// The state before the current step.
    catalog: Catalog,
    /// The keys in the first state, by the table's OID. The incident may drop a key before it changes the rows.
    first_keys: BTreeMap<u32, Vec<String>>,
    /// The rows before the current step, and whether they are all rows of their table.
    old_rows: BTreeMap<String, (PathBuf, bool)>,
    tracked: BTreeMap<String, Tracked>,
    /// The tables that the incident created. They stay, with their rows.
    created: BTreeSet<String>,
    unknown_skips: BTreeSet<String>,
    /// The skipped tables, including their partitions.
    skipped: BTreeSet<String>,
    schemas: (Option<State>, Option<State>),
    notes: BTreeSet<String>,
    ignored: Places,
    /// The database with the rows, if that of the definitions has none.
    replica: Option<Client>,
    /// Whether the definitions are known to be the same in all states.
    has_fixed_schema: bool,
}

/// A table that the incident changed.
struct Tracked {
    /// The table when the incident first changed it.
    layout: Table,
    /// The table after the last step that changed it, unless that step dropped it.
    last: Option<Table>,
    sequences: Vec<serde_json::Value>,
    /// Whether it was read completely in some step.
    is_complete: bool,
    /// Whether it was truncated, recreated or rewritten, so that an old row and a new one may only share their key.
    is_rewritten: bool,
    /// Some of its rows after the first step that changed it.
    sample: Option<PathBuf>,
    /// Files of changes in chronological order, each with the number of steps that it combines.
    runs: Vec<(PathBuf, usize)>,
}

/// A directory of numbered files.
struct Spool {
    dir: PathBuf,
    count: u64,
}

impl Capture {
    /// Spools rows to `dir`, an empty directory that only the user can read. It must outlive the resulting [`Changes`].
    ///
    /// # Errors
    /// If the directory or the file to retry is not accessible.
    pub fn new(dir: &Path, options: Options) -> Result<Self> {
        if let Some(path) = &options.retry {
            read::open(path).map_err(|error| error.context(format!("cannot read {}", path.display())))?;
        }
        Ok(Self {
            unknown_skips: options.skip_tables.iter().cloned().collect(),
            options,
            spool: Spool {
                dir: dir.canonicalize()?,
                count: 0,
            },
            step: 0,
            catalog: Catalog::default(),
            first_keys: BTreeMap::new(),
            old_rows: BTreeMap::new(),
            tracked: BTreeMap::new(),
            created: BTreeSet::new(),
            skipped: BTreeSet::new(),
            schemas: (None, None),
            notes: BTreeSet::new(),
            ignored: Places::new(),
            replica: None,
            has_fixed_schema: false,
        })
    }

    /// Sets the rows that the next state omits, because other transactions removed or wrote them during the step.
    pub fn ignore(&mut self, rows: Places) {
        self.ignored = rows;
    }

    /// Reads the state before a step. `whole` has the relfilenodes of the tables that the step drops, truncates or rewrites,
    /// or whose columns it drops.
    ///
    /// # Errors
    /// `Unsupported` if a change cannot be undone exactly, or if the scratch server fails.
    pub fn before(&mut self, scratch: &Client, blocks: &Blocks, whole: &[u32]) -> Result<()> {
        let files: BTreeSet<u32> = blocks.keys().chain(whole).copied().collect();
        self.options.changes_schema |= !whole.is_empty();
        let catalog = self.describe(scratch, &files)?;
        if catalog
            .large_object_files
            .iter()
            .any(|file| blocks.contains_key(file))
        {
            let reason = "the incident changed large objects, which cannot be undone";
            return Err(refusal("pg_catalog.pg_largeobject", reason));
        }
        if self.options.changes_schema && !self.has_fixed_schema && self.schemas.0.is_none() {
            self.schemas.0 = Some(State::read(scratch)?);
            self.first_keys = (catalog.tables.values())
                .map(|table| (table.oid, table.key.clone()))
                .collect();
        }
        for table in catalog
            .tables
            .values()
            .filter(|table| files.contains(&table.file))
        {
            if !self.is_relevant(table) || table.kind != Kind::Logged {
                continue;
            }
            if !self.tracked.contains_key(&table.name) {
                self.track(table, read::sequences(scratch, table)?);
            }
            let last = self
                .tracked
                .get(&table.name)
                .and_then(|tracked| tracked.last.as_ref());
            if last.is_none_or(|last| (last.oid, &last.columns) != (table.oid, &table.columns)) {
                return Err(refusal(
                    &table.name,
                    "its definition changed between two transactions of the incident",
                ));
            }
            let is_whole = whole.contains(&table.file);
            let path = self.read_rows(scratch, &catalog, table, (!is_whole).then_some(blocks), None)?;
            self.old_rows.insert(table.name.clone(), (path, is_whole));
        }
        self.catalog = catalog;
        Ok(())
    }

    /// Reads the state after a step, and compares it with the state before.
    ///
    /// # Errors
    /// `Unsupported` if a change cannot be undone exactly, or if the scratch server fails.
    pub fn after(&mut self, scratch: &Client, blocks: &Blocks) -> Result<()> {
        let earlier = std::mem::take(&mut self.catalog);
        let later = self.describe(scratch, &blocks.keys().copied().collect())?;
        for old in earlier.tables.values() {
            let new = later.tables.get(&old.name);
            let is_retained = new.is_some_and(|new| old.is_retained_in(new));
            let rows = self.old_rows.remove(&old.name);
            if (is_retained && rows.is_none()) || !self.is_relevant(old) {
                continue;
            }
            match new {
                // A dropped table comes back empty, with a note.
                None if old.kind == Kind::Unlogged => continue,
                Some(new) if old.kind == Kind::Unlogged && old.file == new.file => continue,
                Some(new) if (old.kind, new.kind) != (Kind::Logged, Kind::Logged) => {
                    let reason =
                        "it was or became an unlogged or partitioned table, so its rows cannot be compared";
                    return Err(refusal(&old.name, reason));
                }
                _ => {}
            }
            let is_new_name = |table: &&Table| table.oid == old.oid && table.name != old.name;
            if !is_retained && let Some(Table { name, .. }) = later.tables.values().find(is_new_name) {
                let mut reason = format!("the incident renamed it to {name}, which cannot be undone");
                let is_dropped = |table: &Table| later.tables.values().all(|other| other.oid != table.oid);
                if earlier.tables.get(name).is_some_and(is_dropped) {
                    reason += &format!(
                        "; it replaced a dropped table: if you skip it, the earlier rows of {name} replace its rows"
                    );
                }
                return Err(refusal(&old.name, &reason));
            }
            let Some((path, is_whole)) = rows.filter(|(_, is_whole)| is_retained || *is_whole) else {
                let reason = "it or one of its columns was renamed, dropped or rewritten during the incident, and its \
                              earlier rows cannot be determined";
                return Err(refusal(&old.name, reason));
            };
            self.compare(scratch, &later, &old.name, path, (!is_whole).then_some(blocks))?;
        }
        for new in later
            .tables
            .values()
            .filter(|new| !earlier.tables.contains_key(&new.name))
        {
            if new.kind != Kind::Logged || !self.is_relevant(new) {
                continue;
            }
            if !self.options.changes_schema {
                return Err(refusal(
                    &new.name,
                    "another transaction created or rewrote it during the incident",
                ));
            }
            if !self.tracked.contains_key(&new.name) {
                // The rows of a new partition also belong to its parent, which the incident did not create.
                if !new
                    .root
                    .as_ref()
                    .is_some_and(|root| earlier.tables.contains_key(root))
                {
                    self.created.insert(new.name.clone());
                    continue;
                }
                if !blocks.contains_key(&new.file) {
                    continue;
                }
                self.track(new, Vec::new());
            }
            let no_rows = self.spool.empty()?;
            self.compare(scratch, &later, &new.name, no_rows, None)?;
        }
        self.step += 1;
        if self.schemas.0.is_some() && self.step == self.options.steps {
            self.schemas.1 = Some(State::read(scratch)?);
        }
        self.catalog.encoding = later.encoding;
        Ok(())
    }

    /// Combines the steps. The scratch server is no longer needed.
    ///
    /// # Errors
    /// `Unsupported` if the incident cannot be undone exactly, and `Invalid` if a table to skip does not exist.
    pub fn finish(mut self) -> Result<Changes> {
        if self.step != self.options.steps {
            return Err(DumpError::new(
                ErrorKind::Internal,
                "a step of the incident was not read",
            ));
        }
        if let Some(name) = self.unknown_skips.first() {
            let message =
                format!("cannot skip {name:?}: the database had no such table; specify it as SCHEMA.TABLE");
            return Err(DumpError::invalid(message));
        }
        let lost = match self.schemas {
            (Some(before), Some(after)) => Some(Lost::between(before, after, &Vec::from_iter(self.skipped))?),
            _ => None,
        };
        for name in lost.iter().flat_map(Lost::tables) {
            if !self.tracked.get(&name).is_some_and(|tracked| tracked.is_complete) {
                return Err(refusal(
                    &name,
                    "another transaction dropped it or one of its columns during the incident",
                ));
            }
        }
        if self.options.is_repeat && self.options.retry.is_none() {
            let note = "the incident was undone before, so rows that were deleted since come back, and values that were set \
                        to the incident's since are reverted; --retry FILE undoes only the conflicts that were skipped";
            self.notes.insert(note.into());
        }
        let mut subjects = Vec::new();
        for mut tracked in self.tracked.into_values() {
            tracked.combine(&mut self.spool, true)?;
            let Some((path, _)) = tracked.runs.pop() else {
                continue;
            };
            if fs::metadata(&path)?.len() > 0 {
                let named = self
                    .options
                    .later
                    .iter()
                    .filter(|(name, _)| tracked.layout.is_named(name));
                let later = Vec::from_iter(named.map(|(_, work)| work));
                let mut subject = Subject {
                    name: tracked.layout.name,
                    columns: tracked.layout.columns,
                    key: tracked.layout.key,
                    oid: tracked.last.as_ref().map(|last| last.oid),
                    file: tracked.last.as_ref().map(|last| last.file),
                    last_columns: tracked.last.map(|last| last.columns).unwrap_or_default(),
                    toast: None,
                    is_rewritten: tracked.is_rewritten,
                    is_repeat: self.options.is_repeat || self.options.retry.is_some(),
                    is_updated_since: later.iter().any(|work| work.is_updated),
                    has_gap: later.iter().any(|work| work.has_gap),
                    sequences: tracked.sequences,
                    path,
                    sample: None,
                };
                if let Some(spooled) = &tracked.sample {
                    subject.sample = Some(sample::without_changes(&subject, spooled)?);
                }
                for work in &later {
                    fates::mark_versions(&mut subject, work)?;
                }
                for work in &later {
                    fates::mark_rekeyed(&mut subject, work)?;
                }
                subjects.push(subject);
            }
        }
        Ok(Changes {
            event: self.options.event,
            encoding: self.catalog.encoding,
            retry: self.options.retry,
            subjects,
            lost,
            notes: Vec::from_iter(self.notes),
            remnants: Vec::new(),
            is_replayed: false,
        })
    }

    fn describe(&mut self, scratch: &Client, files: &BTreeSet<u32>) -> Result<Catalog> {
        let files = (!self.options.changes_schema).then_some(files);
        let mut catalog = Catalog::read(scratch, files, &self.options.skip_tables)?;
        if let Some(replica) = &self.replica {
            replayed::adopt_files(&mut catalog, replica)?;
        }
        self.unknown_skips.retain(|name| !catalog.skipped.contains(name));
        let skipped = catalog.tables.values().filter(|table| table.is_skipped);
        self.skipped.extend(skipped.map(|table| table.name.clone()));
        Ok(catalog)
    }

    /// Whether the rows of a table that the incident changed are to be undone. Adds a note if the user should know why not.
    fn is_relevant(&mut self, table: &Table) -> bool {
        let name = &table.name;
        let note = match table.kind {
            Kind::Partitioned => return false,
            _ if table.is_skipped => format!("{name} is skipped, and stays as it is"),
            Kind::MaterializedView => stale_view_note(name),
            Kind::Logged | Kind::Unlogged => return !self.created.contains(name),
        };
        self.notes.insert(note);
        false
    }

    fn track(&mut self, table: &Table, sequences: Vec<serde_json::Value>) {
        let mut layout = table.clone();
        let first_key = self.first_keys.get(&table.oid);
        if let Some(key) =
            first_key.filter(|key| !key.is_empty() && key.iter().all(|name| table.column(name).is_some()))
        {
            layout.key.clone_from(key);
        }
        let tracked = Tracked {
            layout,
            last: Some(table.clone()),
            sequences,
            is_complete: false,
            is_rewritten: false,
            sample: None,
            runs: Vec::new(),
        };
        self.tracked.insert(table.name.clone(), tracked);
    }

    /// Spools the rows in `blocks`, or all rows. After the first step that changed a table, it also takes a sample.
    fn read_rows(
        &mut self,
        scratch: &Client,
        catalog: &Catalog,
        table: &Table,
        blocks: Option<&Blocks>,
        after_step: Option<usize>,
    ) -> Result<PathBuf> {
        let layout = (self.tracked.get(&table.name)).map_or(table, |tracked| &tracked.layout);
        layout.check_comparable(table)?;
        let selection = Selection {
            table,
            layout,
            blocks: blocks.map(|blocks| blocks.get(&table.file).map_or(&[][..], Vec::as_slice)),
            after_step,
            dropped: &format!("(dropped by {})", self.options.event),
            encoding: &catalog.encoding,
            ignored: &self.ignored,
        };
        let path = self.spool.next();
        let rows = self.replica.as_ref().unwrap_or(scratch);
        let unreadable = |error: DumpError| error.context(format!("cannot read {}", table.name));
        selection.spool(rows, &path).map_err(unreadable)?;
        let lacks_sample = (self.tracked.get(&table.name)).is_some_and(|tracked| tracked.sample.is_none());
        if after_step.is_some() && lacks_sample && !layout.key.is_empty() {
            let sample = self.spool.next();
            selection.spool_sample(rows, &sample).map_err(unreadable)?;
            if let Some(tracked) = self.tracked.get_mut(&table.name) {
                tracked.sample = Some(sample);
            }
        }
        Ok(path)
    }

    /// Adds the difference between `old_rows` and the table's rows after the step to its changes.
    fn compare(
        &mut self,
        scratch: &Client,
        later: &Catalog,
        name: &str,
        mut old_rows: PathBuf,
        blocks: Option<&Blocks>,
    ) -> Result<()> {
        let table = later.tables.get(name);
        let last = self.tracked.get(name).and_then(|tracked| tracked.last.as_ref());
        let in_same_file =
            table.filter(|new| blocks.is_some() || last.is_some_and(|old| old.file == new.file));
        let is_same_file = in_same_file.is_some();
        // A promoted server prunes the old row versions when their blocks are read, so they are followed first.
        if let Some(table) = in_same_file.filter(|_| !later.is_standby) {
            old_rows = self.link(scratch, table, &old_rows)?;
        }
        let (mut path, counts) = match table {
            Some(table) => {
                let new_rows = self.read_rows(scratch, later, table, blocks, Some(self.step))?;
                self.spool.merge(&old_rows, &new_rows)?
            }
            None => (old_rows, Counts::default()),
        };
        // Only a step that both adds and removes keys, or does one of these beside updates, can have changed a key.
        let kinds = [counts.deleted, counts.updated, counts.inserted];
        let is_mixed = kinds.iter().filter(|count| **count > 0).count() > 1;
        if let Some(table) = in_same_file.filter(|_| later.is_standby && is_mixed) {
            let linked = self.link(scratch, table, &path)?;
            let no_changes = self.spool.empty()?;
            path = self.spool.merge(&linked, &no_changes)?.0;
        }
        let Some(tracked) = self.tracked.get_mut(name) else {
            return Err(DumpError::new(
                ErrorKind::Internal,
                "the earlier rows of a table are missing",
            ));
        };
        tracked.is_complete |= blocks.is_none();
        tracked.is_rewritten |= !is_same_file;
        tracked.last = table.cloned();
        tracked.runs.push((path, 1));
        tracked.combine(&mut self.spool, false)
    }

    /// Replaces a file of changes with one whose old rows are linked to their last versions.
    fn link(&mut self, scratch: &Client, table: &Table, path: &Path) -> Result<PathBuf> {
        let linked = self.spool.next();
        read::link(
            self.replica.as_ref().unwrap_or(scratch),
            table,
            self.step,
            path,
            &linked,
        )?;
        fs::remove_file(path)?;
        Ok(linked)
    }
}

impl Tracked {
    /// Merges the newest runs while they cover equally many steps, which keeps the total work near linear, or all runs.
    fn combine(&mut self, spool: &mut Spool, is_final: bool) -> Result<()> {
        while let [.., (earlier, earlier_steps), (later, later_steps)] = self.runs.as_slice()
            && (is_final || earlier_steps == later_steps)
        {
            let run = (spool.merge(earlier, later)?.0, earlier_steps + later_steps);
            self.runs.truncate(self.runs.len() - 2);
            self.runs.push(run);
        }
        Ok(())
    }
}

impl Spool {
    fn next(&mut self) -> PathBuf {
        self.count += 1;
        self.dir.join(self.count.to_string())
    }

    fn empty(&mut self) -> Result<PathBuf> {
        let path = self.next();
        read::create(&path)?;
        Ok(path)
    }

    /// Replaces two files with their net effect.
    fn merge(&mut self, earlier: &Path, later: &Path) -> Result<(PathBuf, Counts)> {
        let path = self.next();
        let mut output = read::create(&path)?;
        let counts = merge(read::open(earlier)?, read::open(later)?, &mut output)?;
        output.flush()?;
        fs::remove_file(earlier)?;
        fs::remove_file(later)?;
        Ok((path, counts))
    }
}
