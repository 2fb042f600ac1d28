//! Divides the selected transactions into as few steps as possible.
//!
//! Other transactions may write to a step's tables, because their row versions are excluded from the comparison. A step
//! ends only where one side changes a row that the other has written in it, or where the versions are not known.

use super::{
    blocks::Blocks,
    commit::{Commit, TableChange},
    incident::Step,
    selection::is_named,
    versions::Versions,
};
use holdfast_job::wal::Lsn;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of steps. An undo recovers a server to the states before and after each.
const STEPS_MAX: usize = 1000;
/// Maximum number of foreign row versions in all finished steps.
const FOREIGN_MAX: usize = 2_000_000;

#[derive(Debug, Clone, Default)]
pub(super) struct Steps {
    /// Whether the caller excludes the foreign row versions. Otherwise any write to a step's tables ends it.
    by_row: bool,
    /// The tables that are not compared, as `SCHEMA.TABLE`.
    skipped: Vec<String>,
    finished: Vec<(Step, Versions)>,
    foreign_count: usize,
    open: Option<OpenStep>,
}

#[derive(Debug, Clone)]
struct OpenStep {
    first: Lsn,
    last: Lsn,
    files: BTreeMap<u32, Blocks>,
    whole: BTreeSet<u32>,
    own_tables: BTreeSet<Vec<u8>>,
    /// The tables that other transactions have changed, and whether all their versions are known.
    other_tables: BTreeMap<Vec<u8>, bool>,
    /// `None` if they are not known.
    own: Option<Versions>,
    /// The versions of the other transactions before `last`, and after it.
    foreign: Versions,
    pending: Versions,
}

impl Steps {
    pub(super) fn by_row(skipped: &[String]) -> Self {
        let qualify = |name: &String| {
            if name.contains('.') {
                name.clone()
            } else {
                format!("public.{name}")
            }
        };
        Self {
            by_row: true,
            skipped: skipped.iter().map(qualify).collect(),
            ..Self::default()
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.finished.len() >= STEPS_MAX || self.foreign_count > FOREIGN_MAX
    }

    /// Whether the undo ignores the rows of the table with this qualified name.
    pub(super) fn skips(&self, name: &[u8]) -> bool {
        self.skipped.iter().any(|skipped| is_named(name, skipped))
    }

    /// The compared tables that a transaction changed, and its versions in them.
    fn effect<'c>(&self, commit: &'c Commit) -> (Vec<&'c Vec<u8>>, Option<Versions>) {
        let compared = commit.tables.iter().filter(|(name, _)| !self.skips(name));
        let (names, tables): (Vec<_>, Vec<&TableChange>) = compared.unzip();
        let files = tables
            .iter()
            .flat_map(|table| &table.files)
            .map(|file| (*file, commit.written.get(file)));
        let is_known =
            self.by_row && !commit.is_early && !commit.lacks_names && commit.schema_change.is_none();
        (names, is_known.then(|| Versions::of(files)).flatten())
    }

    /// Adds a selected transaction.
    pub(super) fn add(&mut self, commit: &Commit) {
        let ((tables, versions), lsn) = (self.effect(commit), commit.mark.lsn);
        if self
            .open
            .as_ref()
            .is_some_and(|step| !step.accepts(&tables, versions.as_ref()))
        {
            self.close();
        }
        let step = self.open.get_or_insert_with(|| OpenStep {
            first: lsn,
            last: lsn,
            files: BTreeMap::new(),
            whole: BTreeSet::new(),
            own_tables: BTreeSet::new(),
            other_tables: BTreeMap::new(),
            own: Some(Versions::default()),
            foreign: Versions::default(),
            pending: Versions::default(),
        });
        step.last = lsn;
        step.whole.extend(&commit.whole);
        step.own_tables.extend(tables.into_iter().cloned());
        for (file, written) in &commit.written {
            step.files.entry(*file).or_default().merge(&written.blocks);
        }
        step.foreign.append(std::mem::take(&mut step.pending));
        match (&mut step.own, versions) {
            (Some(own), Some(versions)) if !own.is_full() => own.append(versions),
            _ => step.own = None,
        }
    }

    /// Notes another transaction of the same database.
    pub(super) fn interrupt(&mut self, commit: &Commit) {
        let (tables, versions) = self.effect(commit);
        if let Some(step) = &mut self.open {
            let versions = versions.filter(|_| !step.pending.is_full() && !step.foreign.is_full());
            for table in tables {
                *step.other_tables.entry(table.clone()).or_insert(true) &= versions.is_some();
            }
            step.pending.append(versions.unwrap_or_default());
        }
    }

    fn close(&mut self) {
        if let Some(OpenStep {
            first,
            last,
            files,
            whole,
            mut foreign,
            ..
        }) = self.open.take()
        {
            for versions in [&mut foreign.removed, &mut foreign.added] {
                versions.retain(|(file, ..)| files.contains_key(file));
            }
            self.foreign_count += foreign.len();
            let files = files
                .into_iter()
                .map(|(file, blocks)| (file, blocks.into_ranges()))
                .collect();
            self.finished.push((
                Step {
                    first,
                    last,
                    files,
                    whole: Vec::from_iter(whole),
                },
                foreign,
            ));
        }
    }

    /// The steps, and the foreign row versions of each.
    pub(super) fn finish(mut self) -> (Vec<Step>, Vec<Versions>) {
        self.close();
        self.finished.into_iter().unzip()
    }
}

impl OpenStep {
    fn accepts(&self, tables: &[&Vec<u8>], versions: Option<&Versions>) -> bool {
        let all = self.own_tables.iter().chain(tables.iter().copied());
        let mut shared = all.filter_map(|name| self.other_tables.get(name)).peekable();
        let are_independent = |(own, new): (&Versions, &Versions)| {
            !self.pending.builds_on(own) && !new.builds_on(&self.foreign) && !new.builds_on(&self.pending)
        };
        self.other_tables.is_empty()
            || shared.peek().is_none()
            || (shared.all(|is_known| *is_known)
                && self.own.as_ref().zip(versions).is_some_and(are_independent))
    }
}
