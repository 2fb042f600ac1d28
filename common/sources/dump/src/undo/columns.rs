//! Groups the updates of an incident by the columns that they changed, and selects those that are reverted.

use super::{
    live::{Changes, Choices, Subject},
    merge::{Change, NULL, elements, invalid_row},
    read,
};
use crate::{DumpError, Result, sql::list};
use holdfast_core::count_of;
use holdfast_postgres::place_of_key;
use serde::Serialize;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{BufWriter, Write as _},
    path::PathBuf,
};

/// Maximum numbers of sets of columns that are counted for a table, and that are shown.
const SETS_MAX: usize = 1000;
const SHOWN_MAX: usize = 10;
/// One row in this many may contradict an order, because earlier updates have moved it, or by chance.
const EXCEPTIONS: usize = 10;

/// Indexes into the columns of a table.
type Set = BTreeSet<usize>;

/// The selected changes of a table. It is serialised as the description in `undo_tables`.
#[derive(Serialize)]
pub(super) struct Part<'s> {
    #[serde(flatten)]
    pub subject: &'s Subject,
    #[serde(skip)]
    pub path: PathBuf,
    /// The number of rows that the incident inserted or updated.
    #[serde(skip)]
    pub written: usize,
    /// The number of changes that batches have undone, and that `path` omits.
    pub filled: u64,
    /// The columns that have earlier values to write.
    changed: Vec<&'s str>,
    /// The columns that `--convert` names.
    pub converted: Vec<&'s str>,
    /// The name on the target of each column that `--successor` names. It is empty if the values are discarded.
    successors: BTreeMap<&'s str, String>,
}

/// The changes that an undo reverts.
#[derive(Default)]
pub(super) struct Selection<'s> {
    pub parts: Vec<Part<'s>>,
    pub notes: Vec<String>,
    /// Whether `--column`, or the separation of a loop, leaves changes out.
    pub is_partial: bool,
}

/// The order in which a loop moves through a table. It is the one by which the scan has recognised the burst.
#[derive(Clone, Copy)]
enum RowOrder {
    /// That of the blocks and lines, in WAL.
    Physical,
    /// That of the first column, in a logical stream.
    Key,
}

/// A summary of the changes of a table.
#[derive(Default)]
struct Census {
    /// The number of updated rows for each set of changed columns.
    sets: BTreeMap<Set, usize>,
    /// The columns that an update changed, or that have a value in a deleted row.
    changed: Set,
    updated: usize,
    deleted: usize,
    inserted: usize,
    /// The writer, the earlier place, and the columns of each update, as far as they can belong to a loop.
    sequence: Vec<(u32, (u32, u32), Set)>,
}

/// Selects the changes. Fails if a burst may include the application's updates, and they cannot be separated.
pub(super) fn select<'s>(changes: &'s Changes, choices: &Choices, burst_len: usize) -> Result<Selection<'s>> {
    let subjects = &changes.subjects;
    let order = if changes.is_replayed {
        RowOrder::Key
    } else {
        RowOrder::Physical
    };
    let censuses = subjects
        .iter()
        .map(|subject| Census::take(subject, burst_len, order));
    let censuses = censuses.collect::<Result<Vec<_>>>()?;
    // The updates in a burst of deletions follow from foreign keys and triggers.
    let is_burst = burst_len > 1 && censuses.iter().all(|census| census.deleted == 0);
    let mut selection = Selection::default();
    let mut unmatched = BTreeSet::from_iter(&choices.columns);
    for (subject, census) in subjects.iter().zip(&censuses) {
        let table = &subject.name;
        let counts = format!("{table}: the updates changed {}", census.describe(subject));
        let mut path = subject.path.clone();
        let mut changed = census.changed.clone();
        if !choices.columns.is_empty() {
            let updated = Set::from_iter(census.sets.keys().flatten().copied());
            let mut chosen = Set::new();
            for &index in &updated {
                let name = &subject.columns[index].name;
                let is_retained = subject.last_columns.iter().any(|last| last.name == *name);
                for given in choices
                    .columns
                    .iter()
                    .filter(|given| is_retained && is_named(given, table, name))
                {
                    unmatched.remove(given);
                    chosen.insert(index);
                }
            }
            selection.is_partial |= chosen != census.changed || census.deleted + census.inserted > 0;
            if chosen.is_empty() {
                continue;
            }
            path = narrow(subject, &chosen, &Set::new())?;
            changed = chosen;
        } else if is_burst
            && let Some(main) = census
                .main_set()
                .filter(|main| census.sets.len() > 1 || census.is_disordered(main))
        {
            if subjects.len() > 1 || !census.is_separable(main, burst_len) {
                // Among other updates, those in no order are probably the application's.
                let is_proposed = census.sets.len() == 1 || !census.is_disordered(main);
                let arguments = main.iter().filter(|_| is_proposed).flat_map(|index| {
                    [
                        "--column".to_owned(),
                        format!("{table}.{}", subject.columns[*index].name),
                    ]
                });
                let message = format!(
                    "{counts}. Some of them may be the application's, so nothing was changed. Name each column to revert \
                     with --column, or undo everything with --column '*'"
                );
                return Err(DumpError::undecided(message, arguments.collect()));
            }
            path = narrow(subject, main, main)?;
            changed.clone_from(main);
            // A script can also make unordered updates in transactions of their own.
            selection.is_partial = true;
            selection.notes.push(format!(
                "{table}: only the loop over {} is reverted; the other updates were separate transactions in no order, \
                 so they are probably the application's. They stay, and the event counts as partly undone; if they are the \
                 script's, revert them with --column",
                names(subject, main)
            ));
        }
        selection.notes.extend((census.updated > 0).then_some(counts));
        selection
            .parts
            .push(Part::new(subject, path, census, &changed, choices));
    }
    match unmatched.first() {
        Some(given) => Err(DumpError::invalid(format!(
            "no selected update changed a column named {given:?} in a table with a key; without --column, --dry-run lists the columns"
        ))),
        None => Ok(selection),
    }
}

/// Whether `given` is the end of `SCHEMA.TABLE.COLUMN`, or has `*` for the column. Quotes are ignored, because a shell
/// removes them.
pub(super) fn is_named(given: &str, table: &str, column: &str) -> bool {
    let end = format!(".{given}").replace('"', "");
    [column, "*"]
        .iter()
        .any(|column| format!(".{table}.{column}").replace('"', "").ends_with(&end))
}

impl<'s> Part<'s> {
    fn new(subject: &'s Subject, path: PathBuf, census: &Census, changed: &Set, choices: &Choices) -> Self {
        let columns = subject.columns.iter().map(|column| column.name.as_str());
        let is_converted = |name: &&str| {
            choices
                .converted
                .iter()
                .any(|given| is_named(given, &subject.name, name))
        };
        let successor_of = |name: &'s str| {
            let mut pairs = choices
                .successors
                .iter()
                .map(|given| given.rsplit_once('=').unwrap_or((given.as_str(), name)));
            let (_, successor) = pairs.rfind(|(given, _)| is_named(given, &subject.name, name))?;
            Some((name, successor.to_owned()))
        };
        Self {
            subject,
            path,
            filled: 0,
            written: census.inserted + census.updated,
            changed: changed
                .iter()
                .map(|index| subject.columns[*index].name.as_str())
                .collect(),
            converted: columns.clone().filter(is_converted).collect(),
            successors: columns.filter_map(successor_of).collect(),
        }
    }
}

impl Census {
    fn take(subject: &Subject, burst_len: usize, order: RowOrder) -> Result<Self> {
        let mut census = Self::default();
        let mut changes = read::open(&subject.path)?;
        while let Some(change) = Change::read(&mut changes)? {
            if change.old == NULL {
                census.inserted += 1;
            } else if change.new == NULL {
                census.deleted += 1;
                if census.changed.len() < subject.columns.len() {
                    let old = fields(subject, &change.old)?;
                    census
                        .changed
                        .extend((0..old.len()).filter(|index| old[*index] != b"NULL"));
                }
            } else {
                let set = differences(&fields(subject, &change.old)?, &fields(subject, &change.new)?);
                census.updated += 1;
                census.changed.extend(&set);
                if census.updated <= burst_len
                    && let Some((writer, place)) = origin(&change, order)
                {
                    census.sequence.push((writer, place, set.clone()));
                }
                if !set.is_empty() && (census.sets.len() < SETS_MAX || census.sets.contains_key(&set)) {
                    *census.sets.entry(set).or_default() += 1;
                }
            }
        }
        if census.sequence.len() < census.updated {
            census.sequence = Vec::new();
        }
        census.sequence.sort_unstable();
        Ok(census)
    }

    fn main_set(&self) -> Option<&Set> {
        self.sets
            .iter()
            .max_by_key(|(_, count)| **count)
            .map(|(set, _)| set)
    }

    /// Whether the updates of these columns are known not to move through the table.
    fn is_disordered(&self, main: &Set) -> bool {
        let own = self.sequence.iter().filter(|(_, _, set)| set == main);
        let places = Vec::from_iter(own.map(|(_, place, _)| *place));
        let reversals = places.windows(2).filter(|pair| pair[1] < pair[0]).count();
        reversals > places.len().div_ceil(EXCEPTIONS)
    }

    /// Whether a loop over single rows changed exactly the columns `main`, and other transactions, which do not follow
    /// its order, changed all others.
    fn is_separable(&self, main: &Set, transactions: usize) -> bool {
        if self.sequence.is_empty()
            || self.inserted > 0
            || self.sets.len() >= SETS_MAX
            || self.is_disordered(main)
        {
            return false;
        }
        // A transaction with several rows is the loop's own, or a batch.
        if self.sequence.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return false;
        }
        let own = self.sequence.iter().filter(|(_, _, set)| set == main);
        let own = Vec::from_iter(own.map(|(writer, place, _)| (*writer, *place)));
        // For each set without all of `main`, the number of updates that the loop would have made at that moment.
        let mut in_order = BTreeMap::<&Set, usize>::new();
        for (writer, place, set) in self.sequence.iter().filter(|(_, _, set)| !set.is_superset(main)) {
            let next = own.partition_point(|update| *update < (*writer, *place));
            let fits = own[..next].last().is_none_or(|(_, previous)| previous < place)
                && own.get(next).is_none_or(|(_, following)| place < following);
            *in_order.entry(set).or_default() += usize::from(fits);
        }
        let foreign = Set::from_iter(in_order.keys().flat_map(|set| set.iter().copied()));
        let mut needed = self.updated;
        for (set, count) in self.sets.iter().filter(|(set, _)| *set != main) {
            let is_explained = match in_order.get(set) {
                Some(fitting) => !set.is_subset(main) && fitting * EXCEPTIONS <= *count,
                // Both have written these rows, so a column that they share cannot be reverted.
                None => {
                    needed += count;
                    foreign.is_disjoint(main) && set.difference(main).all(|index| foreign.contains(index))
                }
            };
            if !is_explained {
                return false;
            }
        }
        needed <= transactions && own.len() * 2 > self.updated
    }

    fn describe(&self, subject: &Subject) -> String {
        let mut sets = Vec::from_iter(&self.sets);
        sets.sort_by_key(|(_, count)| Reverse(**count));
        let shown = sets.iter().take(SHOWN_MAX);
        let mut texts =
            Vec::from_iter(shown.map(|(set, count)| {
                format!("{} in {}", names(subject, set), count_of(**count as u64, "row"))
            }));
        texts.extend((sets.len() > SHOWN_MAX).then(|| "further sets of columns".to_owned()));
        texts.join("; ")
    }
}

fn names(subject: &Subject, set: &Set) -> String {
    list(set.iter().map(|index| subject.columns[*index].name.clone()))
}

pub(super) fn fields<'r>(subject: &Subject, row: &'r [u8]) -> Result<Vec<&'r [u8]>> {
    elements(row)
        .filter(|fields| fields.len() == subject.columns.len())
        .ok_or_else(invalid_row)
}

pub(super) fn differences(old: &[&[u8]], new: &[&[u8]]) -> Set {
    (0..old.len())
        .filter(|index| old[*index] != new[*index])
        .collect()
}

/// The transaction that last wrote a row, and the row's earlier place in this order, unless that was linked.
fn origin(change: &Change, order: RowOrder) -> Option<(u32, (u32, u32))> {
    let place = std::str::from_utf8(&change.old_place).ok()?;
    let (block, line) = place.strip_prefix('(')?.strip_suffix(')')?.split_once(',')?;
    let writer = std::str::from_utf8(&change.new_xmin).ok()?.parse().ok()?;
    match order {
        RowOrder::Physical => Some((writer, (block.parse().ok()?, line.parse().ok()?))),
        RowOrder::Key => {
            let key = *elements(&change.new)?.first()?;
            let (block, line) = place_of_key(key.strip_prefix(b"\"").unwrap_or(key));
            Some((writer, (block, u32::from(line))))
        }
    }
}

/// Writes a file with the updates that changed all `required` columns, as if they had changed only `chosen` ones.
fn narrow(subject: &Subject, chosen: &Set, required: &Set) -> Result<PathBuf> {
    let path = subject.path.with_extension("selected");
    let mut output = BufWriter::new(File::create(&path)?);
    let mut changes = read::open(&subject.path)?;
    while let Some(mut change) = Change::read(&mut changes)? {
        if change.old == NULL || change.new == NULL {
            continue;
        }
        let old = fields(subject, &change.old)?;
        let mut row = fields(subject, &change.new)?;
        let set = differences(&old, &row);
        // An update without a difference is disputed, and must remain a conflict.
        if set.is_empty() || (set.is_superset(required) && !set.is_disjoint(chosen)) {
            for &index in chosen {
                row[index] = old[index];
            }
            let joined = row.join(&b',');
            change.old = [b"{", joined.as_slice(), b"}"].concat();
            change.write(&mut output)?;
        }
    }
    output.flush()?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a loop over column 1 of the rows 0 to 99 can be separated, if every tenth row has the columns `tenth`,
    /// and `strays` further updates change column 2 of distant rows.
    fn is_separable(tenth: &[usize], strays: u32, transactions: usize) -> bool {
        let own = (0..100).map(|row| (row * 2, (0, row), if row % 10 == 5 { tenth } else { &[1][..] }));
        let others = (0..strays).map(|row| (row * 2 + 1, (9, row), &[2][..]));
        let mut census = Census::default();
        for (writer, place, columns) in own.chain(others) {
            let set = Set::from_iter(columns.iter().copied());
            census.updated += 1;
            *census.sets.entry(set.clone()).or_default() += 1;
            census.sequence.push((writer, place, set));
        }
        census.sequence.sort_unstable();
        census.is_separable(&Set::from([1]), transactions)
    }

    #[test]
    fn only_unordered_updates_in_their_own_transactions_are_the_applications() {
        assert!(is_separable(&[1], 12, 112));
        assert!(is_separable(&[1, 2], 12, 122));
        assert!(!is_separable(&[1, 2], 12, 112));
        assert!(!is_separable(&[1, 2], 0, 200));
        assert!(!is_separable(&[2], 0, 100));
    }

    #[test]
    fn a_replayed_loop_follows_its_keys_wherever_the_rows_are_stored() {
        let main = Set::from([1]);
        let own = (0..100_u32).map(|key| (key * 2, key, 1_usize));
        let updates = Vec::from_iter(own.chain([(21, 900, 2), (61, 500, 2)]));
        for (order, expected) in [(RowOrder::Key, true), (RowOrder::Physical, false)] {
            let mut census = Census::default();
            for &(writer, key, column) in &updates {
                let change = Change {
                    old_place: format!("({},1)", key * 37 % 100).into_bytes(),
                    new_xmin: writer.to_string().into_bytes(),
                    new: format!("{{{key},a,b}}").into_bytes(),
                    ..Change::default()
                };
                let (writer, place) = origin(&change, order).unwrap();
                census.updated += 1;
                *census.sets.entry(Set::from([column])).or_default() += 1;
                census.sequence.push((writer, place, Set::from([column])));
            }
            census.sequence.sort_unstable();
            assert_eq!(census.is_separable(&main, updates.len()), expected);
        }
    }

    #[test]
    fn an_update_in_a_transaction_of_the_loop_is_not_the_applications() {
        let main = Set::from([1]);
        for (writer, expected) in [(21, true), (20, false)] {
            let mut census = Census {
                sets: BTreeMap::from([(main.clone(), 100), (Set::from([2]), 1)]),
                updated: 101,
                sequence: Vec::from_iter((0..100).map(|row| (row * 2, (0, row), main.clone()))),
                ..Census::default()
            };
            census.sequence.push((writer, (9, 0), Set::from([2])));
            census.sequence.sort_unstable();
            assert_eq!(census.is_separable(&main, 200), expected);
        }
    }
}
