//! Finds the part of a stream that leads from a base to a target, before anything is applied.

use super::timeline::{Limit, Point, Sources, Timeline};
use crate::{
    DumpError, Result,
    changes::{
        Base, Entry, Item, StoredBase,
        note::{Note, SkipReason, TableName},
    },
};
use holdfast_core::ErrorKind;
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

/// The `last_value` and `is_called` of each sequence, by its quoted name.
pub(super) type Sequences = BTreeMap<String, (i64, bool)>;

/// Where a replay stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// At the last `Vouch`.
    Newest,
    /// Before the first commit after this Unix time in microseconds.
    Time(i64),
    /// Before the transaction whose `Commit` has this offset.
    Before(u64),
    /// After the last commit that ends at or before this LSN.
    Lsn(u64),
}

/// The end of a replay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stop {
    /// The offset of the first entry that is not read.
    pub offset: u64,
    /// The number of changes that are applied.
    pub changes: u64,
    /// The server's time up to which the result is complete.
    pub time_us: i64,
}

/// The changes to apply to a base.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// Where the replay ends.
    pub stop: Stop,
    /// Whether that is the target, and not an earlier `Vouch`.
    pub is_target: bool,
    /// The sequences as of the last `Vouch` up to the stop.
    pub(super) sequences: Sequences,
    /// The sequences that changed between that `Vouch` and the next.
    pub(super) later_sequences: Sequences,
    /// The offsets of incomplete transactions and of those that the base contains, in order.
    skipped: Vec<Range<u64>>,
    /// The sequences whose value was unknown at one of those two vouches.
    pub(super) unknown_sequences: BTreeSet<String>,
    pub(super) sources: Sources,
    pub(super) unverified: Option<Unverified>,
}

/// Describes a replay that continues after the last exact state, with that state's definitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Unverified {
    pub after: Point,
    pub limits: BTreeMap<TableName, Limit>,
}

/// The result of a [`Survey`].
#[derive(Debug, Default)]
pub struct Findings {
    /// The changes up to the target or else up to the last `Vouch`, if that state is exact.
    pub exact: Option<Selection>,
    /// The time of the last exact state before the target, unless that is the base alone.
    pub exact_until_us: Option<i64>,
    /// Whether a change of the schema, and not the end of the stream, makes the state inexact.
    pub has_schema_change: bool,
    /// Set if the target is the event of a drop, which is not stored in its place: the time just before it.
    pub before_drop_us: Option<i64>,
    /// All stored changes up to the target, if some of them follow the last exact state.
    pub unverified: Option<Selection>,
}

impl Selection {
    /// Where the definitions and the rows come from.
    pub fn sources(&self) -> &Sources {
        &self.sources
    }

    /// The time of the definitions, if the later changes are not verified.
    pub fn unverified_after_us(&self) -> Option<i64> {
        self.unverified
            .as_ref()
            .map(|unverified| unverified.after.time_us)
    }

    /// The offset up to which the definitions include the changes of the schema.
    pub fn definitions_offset(&self) -> u64 {
        self.unverified
            .as_ref()
            .map_or(self.stop.offset, |unverified| unverified.after.offset)
    }

    /// For an unverified replay, the offset from which [`Self::place_limits`] needs the stream; `None` if it does not.
    pub fn limits_offset(&self) -> Option<u64> {
        let unverified = self.unverified.as_ref()?;
        unverified
            .limits
            .values()
            .any(|limit| limit.lsn.is_some())
            .then_some(unverified.after.offset)
    }

    /// Returns a function that finds the first stored transaction after each known change of a definition. It takes the
    /// entries with their offsets, and returns true when it needs no more.
    pub fn place_limits(&mut self) -> impl FnMut(u64, Entry<'_>) -> bool {
        let limits = self
            .unverified
            .iter_mut()
            .flat_map(|unverified| unverified.limits.values_mut());
        let mut limits = Vec::from_iter(limits.filter(|limit| limit.lsn.is_some()));
        limits.sort_by_key(|limit| std::cmp::Reverse(limit.lsn));
        let (mut begin, stop) = (0, self.stop.offset);
        move |offset, entry| {
            match entry {
                Entry::Begin { .. } => begin = offset,
                Entry::Commit { lsn, .. } => {
                    while let Some(limit) = limits.pop_if(|limit| limit.lsn <= Some(lsn)) {
                        limit.offset = limit.offset.min(begin);
                    }
                }
                _ => {}
            }
            limits.is_empty() || offset >= stop
        }
    }

    /// Whether the change at this offset is applied.
    pub fn contains(&self, offset: u64) -> bool {
        let next = self.skipped.partition_point(|range| range.end <= offset);
        offset < self.stop.offset && self.skipped.get(next).is_none_or(|range| offset < range.start)
    }
}

/// The transaction that is being read.
#[derive(Default)]
struct Open {
    offset: u64,
    xid: u32,
    changes: u64,
    skips: Vec<(TableName, SkipReason)>,
    is_drop: bool,
}

/// Reads the entries from a base's position on. Its memory does not grow with the number of transactions.
pub struct Survey<'b> {
    base: Cow<'b, StoredBase>,
    target: Target,
    /// With [`Target::Lsn`], a later dump. Only its transactions are selected.
    goal: Option<&'b StoredBase>,
    /// Its stop is the last `Vouch`, or has the offset 0 if there was none.
    selection: Selection,
    /// That `Vouch`, which covers the stop.
    vouch: Option<Point>,
    timeline: Timeline,
    /// The fingerprint that the next `Vouch` must have.
    fingerprint: String,
    open: Option<Open>,
    /// The LSN of the last commit.
    lsn: u64,
    /// The end of the last selected transaction.
    last_selected: Stop,
    /// Whether no transaction was selected after the last skipped one.
    is_skipping: bool,
    /// The target, if it was passed and still needs a `Vouch`.
    unvouched: Option<Stop>,
    /// The values since the last `Vouch`; `None` for a sequence that is unused since it was created or reset.
    unvouched_sequences: BTreeMap<String, Option<(i64, bool)>>,
    /// The sequences that the last two vouches could not read, the later ones first.
    unread: [Vec<String>; 2],
    has_new_definitions: bool,
    before_drop_us: Option<i64>,
}

impl<'b> Survey<'b> {
    /// Starts the search for `target`, from a base that contains every commit up to its LSN.
    pub fn new(base: &'b Base, target: Target) -> Self {
        Self::start(Cow::Owned(base.clone().into()), target)
    }

    /// Starts the search for `target`.
    pub fn after(base: &'b StoredBase, target: Target) -> Self {
        Self::start(Cow::Borrowed(base), target)
    }

    /// Starts the search for the changes that lead from one dump to a later one.
    pub fn between(base: &'b StoredBase, goal: &'b StoredBase) -> Self {
        let survey = Self::after(base, Target::Lsn(goal.base.lsn));
        Self {
            goal: Some(goal),
            ..survey
        }
    }

    fn start(base: Cow<'b, StoredBase>, target: Target) -> Self {
        Self {
            fingerprint: base.base.fingerprint.clone(),
            base,
            target,
            goal: None,
            selection: Selection::default(),
            vouch: None,
            timeline: Timeline::default(),
            open: None,
            lsn: 0,
            last_selected: Stop::default(),
            is_skipping: false,
            unvouched: None,
            unvouched_sequences: BTreeMap::new(),
            unread: Default::default(),
            has_new_definitions: false,
            before_drop_us: None,
        }
    }

    pub fn target(&self) -> Target {
        self.target
    }

    /// Whether the target was found and vouched for, and the copies before it have ended, so that no more entries are
    /// needed.
    pub fn is_finished(&self) -> bool {
        self.before_drop_us.is_some()
            || (self.selection.is_target && !self.timeline.awaits_copy(self.selection.stop.offset))
    }

    /// Adds the entry that starts at `offset`.
    ///
    /// # Errors
    /// `Corrupt` if the entries are out of order, and `NotFound` if the base cannot lead to the transaction of
    /// [`Target::Before`].
    pub fn push(&mut self, offset: u64, entry: Entry<'_>) -> Result<()> {
        if self.selection.is_target {
            return Ok(());
        }
        if !matches!(entry, Entry::Change(_) | Entry::Commit { .. })
            && let Some(open) = self.open.take()
        {
            self.skip(open.offset..offset);
        }
        match entry {
            Entry::Begin { xid } => {
                self.open = Some(Open {
                    offset,
                    xid,
                    ..Open::default()
                })
            }
            Entry::Change(_) => self.open.as_mut().ok_or_else(corrupt)?.changes += 1,
            Entry::Commit { lsn, time_us } => {
                let open = self.open.take().ok_or_else(corrupt)?;
                self.commit(open, offset, lsn, time_us)?;
            }
            Entry::Sequences(json) => {
                let sequences: Vec<(String, Option<i64>, bool)> =
                    serde_json::from_slice(json).map_err(|_| corrupt())?;
                let states = sequences
                    .into_iter()
                    .map(|(name, value, is_called)| (name, value.map(|value| (value, is_called))));
                self.unvouched_sequences.extend(states);
            }
            Entry::Vouch {
                lsn,
                time_us,
                fingerprint,
            } => {
                let base = &self.base.base;
                let follows_base = lsn >= self.lsn.max(base.lsn) && time_us >= base.time_us;
                self.timeline.add_vouch(time_us);
                if follows_base && fingerprint == self.fingerprint {
                    self.vouch(Point { offset, time_us }, lsn);
                }
            }
        }
        Ok(())
    }

    /// As [`Self::push`], for any item.
    pub fn push_item(&mut self, offset: u64, item: Item<'_>) -> Result<()> {
        let note = match item {
            Item::Entry(entry) => return self.push(offset, entry),
            Item::Copy { .. } => return Ok(()),
            Item::Note(note) => note,
        };
        match note {
            Note::CopyFinished { id, cut } => self.timeline.finish_copy(offset, id, cut),
            Note::Checked { unread, copies } => {
                self.timeline.drop_failed_copies(&copies);
                if !self.selection.is_target {
                    self.unread = [unread, std::mem::take(&mut self.unread[0])];
                }
            }
            _ if self.selection.is_target => {}
            Note::CopyStarted(order) => self.timeline.start_copy(offset, order),
            Note::Changed { fingerprint, tables } => {
                let has_definitions =
                    std::mem::replace(&mut self.fingerprint, fingerprint) != self.fingerprint;
                self.has_new_definitions |= has_definitions;
                self.timeline
                    .add_change(offset, self.vouch, has_definitions, tables);
            }
            Note::Skipped { table, reason } => self
                .open
                .as_mut()
                .ok_or_else(corrupt)?
                .skips
                .push((table, reason)),
            Note::Undone(_) | Note::Omitted(_) => {}
            Note::Dropped(_) => self.open.as_mut().ok_or_else(corrupt)?.is_drop = true,
        }
        Ok(())
    }

    /// Returns the changes up to the target, or else up to the last `Vouch` before it; `None` if there is none, or if
    /// that state is not exact.
    pub fn finish(self) -> Option<Selection> {
        self.findings().exact
    }

    /// Returns everything that was found.
    pub fn findings(self) -> Findings {
        let (base, mut selection) = (&self.base.base, self.selection);
        let is_covered = selection.is_target;
        selection.is_target |= self.target == Target::Newest;
        selection.unknown_sequences.extend(self.unread.concat());
        let stop = Point {
            offset: selection.stop.offset,
            time_us: self.goal.map_or(selection.stop.time_us, |goal| goal.base.time_us),
        };
        let exact = self
            .vouch
            .and_then(|vouch| self.timeline.sources(base, stop, vouch.offset));
        let last_exact = match &exact {
            Some(sources) => Some((stop, sources.clone())),
            None => self.timeline.last_exact(base, stop.offset),
        };
        let mut findings = Findings {
            exact: exact.map(|sources| Selection {
                sources,
                ..selection.clone()
            }),
            exact_until_us: last_exact.as_ref().map(|(point, _)| point.time_us),
            before_drop_us: self.before_drop_us,
            ..Findings::default()
        };
        let (after, mut sources) = last_exact.unwrap_or_else(|| {
            let (offset, time_us) = (base.position.offset, base.time_us);
            (Point { offset, time_us }, Sources::default())
        });
        findings.has_schema_change = self.timeline.has_change_after(after.offset);
        if !is_covered {
            selection.is_target = self.unvouched.is_some();
            selection.stop = self.unvouched.unwrap_or(self.last_selected);
        }
        if selection.stop.offset > after.offset {
            self.timeline
                .add_stale_tables(&mut sources, selection.stop.offset);
            let unverified = Some(Unverified {
                after,
                limits: self.timeline.limits(after.offset),
            });
            findings.unverified = Some(Selection {
                sources,
                unverified,
                ..selection
            });
        }
        findings
    }

    fn commit(&mut self, open: Open, offset: u64, lsn: u64, time_us: i64) -> Result<()> {
        let is_event = self.target == Target::Before(offset);
        if is_event && open.is_drop {
            self.before_drop_us = Some(time_us.saturating_sub(1));
        }
        if self.unvouched.is_some() || open.is_drop {
            return Ok(());
        }
        let is_repeated = lsn <= self.lsn;
        let is_in_base = self.base.contains(open.xid, lsn);
        let follows_goal = self
            .goal
            .is_some_and(|goal| lsn <= goal.base.lsn && !goal.contains(open.xid, lsn));
        let complete_until = match self.target {
            Target::Before(event)
                if offset > event || (is_event && (is_repeated || lsn <= self.base.base.lsn)) =>
            {
                return Err(DumpError::not_found(
                    "the event does not follow this snapshot; choose an earlier snapshot",
                ));
            }
            _ if is_repeated || is_in_base || follows_goal => {
                self.skip(open.offset..offset);
                return Ok(());
            }
            Target::Before(_) if is_event => Some(time_us.saturating_sub(1)),
            Target::Time(target) if time_us > target => Some(target),
            Target::Lsn(target) if lsn > target => Some(time_us.saturating_sub(1)),
            _ => None,
        };
        self.unvouched = complete_until.map(|time_us| self.stop(open.offset, time_us));
        if self.unvouched.is_none() {
            (self.lsn, self.is_skipping) = (lsn, false);
            self.last_selected.changes += open.changes;
            self.last_selected = self.stop(offset, time_us);
            for (table, reason) in open.skips {
                self.timeline.add_skip(
                    table,
                    reason,
                    Point {
                        offset: open.offset,
                        time_us,
                    },
                );
            }
        }
        Ok(())
    }

    fn vouch(&mut self, point: Point, lsn: u64) {
        self.vouch = Some(point);
        let (is_target, time_us) = match self.target {
            Target::Time(target) => (point.time_us >= target, point.time_us.min(target)),
            Target::Lsn(target) => (lsn >= target, point.time_us),
            Target::Newest | Target::Before(_) => (false, point.time_us),
        };
        let stop = self.unvouched.unwrap_or(self.stop(point.offset, time_us));
        let selection = &mut self.selection;
        (selection.stop, selection.is_target) = (stop, is_target || self.unvouched.is_some());
        let is_later = self.unvouched.is_some();
        if std::mem::take(&mut self.has_new_definitions) && !is_later {
            // A name may now belong to another sequence. The copy of the definitions has all values.
            selection.sequences.clear();
            selection.unknown_sequences.clear();
        }
        for (name, state) in std::mem::take(&mut self.unvouched_sequences) {
            match state {
                None => _ = selection.unknown_sequences.insert(name),
                Some(state) if is_later => _ = selection.later_sequences.insert(name, state),
                Some(state) => {
                    selection.unknown_sequences.remove(&name);
                    selection.sequences.insert(name, state);
                }
            }
        }
    }

    fn stop(&self, offset: u64, time_us: i64) -> Stop {
        Stop {
            offset,
            changes: self.last_selected.changes,
            time_us,
        }
    }

    fn skip(&mut self, offsets: Range<u64>) {
        match self.selection.skipped.last_mut() {
            Some(last) if self.is_skipping => last.end = offsets.end,
            _ => self.selection.skipped.push(offsets),
        }
        self.is_skipping = true;
    }
}

fn corrupt() -> DumpError {
    DumpError::new(ErrorKind::Corrupt, "the stored stream has an invalid entry")
}

#[cfg(test)]
mod tests;
