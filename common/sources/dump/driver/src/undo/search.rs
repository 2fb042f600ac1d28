//! Resolves the selection of an order to transactions, and describes its edges.

use crate::events::tally::mark_at;
use holdfast_core::{ErrorKind, Fault, SourceRef, exact_time};
use holdfast_driver_postgres::{
    events::{Found, find_selection, locate_in_wal},
    restore::Backup,
};
use holdfast_job::{
    event::{EventId, split_database},
    undo::{Bound, Extent, Omitted, Order, Report},
    wal::Mark,
};
use holdfast_postgres::{Edge, LeftOut, Selected, Selection, Stamp, TimelineId, Unresolved};
use holdfast_restore::{
    Journal, Snapshot,
    events::Undos,
    shown,
    undo::{Phase, driver::Backups},
};
use std::cmp::Ordering;

/// Maximum number of entries in [`Report::left_out`].
const LEFT_OUT_MAX: usize = 8;
/// Maximum number of transactions that an advised command includes by their IDs.
const INCLUDED_MAX: usize = 10;
const INCLUDED_BESIDE_RANGE_MAX: usize = 60;

pub(super) struct Search {
    pub found: Found,
    pub snapshot: Snapshot,
    /// Whether earlier undos have covered the whole selection.
    pub is_undone: bool,
    /// The tables of the order, and those that are already undone.
    pub skip_tables: Vec<String>,
    notes: Vec<String>,
}

fn mark_of(id: &EventId) -> Option<Mark> {
    match id {
        EventId::Postgres(_, mark) => Some(*mark),
        EventId::Transaction(position) => Some(mark_at(position.offset)),
        _ => None,
    }
}

pub(super) fn selection_of(order: &Order) -> Selection {
    let marks = |ids: &[EventId]| Vec::from_iter(ids.iter().filter_map(mark_of));
    let edge = |bound: Option<Bound>| match bound? {
        Bound::Event(id) => mark_of(&id).map(Edge::Commit),
        Bound::Time(time) => Some(Edge::Time(time)),
    };
    let mut selection = Selection::default();
    (selection.events, selection.included, selection.excluded) =
        (marks(&order.events), marks(&order.include), marks(&order.exclude));
    if order.single {
        selection.included.append(&mut selection.events);
    }
    (selection.range, selection.end) = (
        edge(order.from).zip(edge(order.through)),
        order.end.as_ref().and_then(mark_of),
    );
    (selection.tables, selection.operations, selection.skipped_tables) = (
        order.tables.clone(),
        order.operations.clone(),
        order.skip_tables.clone(),
    );
    selection
}

/// Finds the transactions. The parts of the selection that were undone before are left out, unless the order repeats them.
pub(super) async fn find(
    source: &SourceRef,
    backups: &dyn Backups,
    journal: &Journal,
    order: Order,
) -> Result<Search, Fault> {
    let (phase, timeline) = (
        Phase::start("undo-scan"),
        locate(source, backups, journal, &order).await?,
    );
    let scan = |selection| scan(source, backups, journal, &order, timeline, selection);
    let (mut snapshot, mut found) = scan(selection_of(&order)).await?;
    let earlier = Earlier {
        count: found.undo_count,
        skipped: &found.skipped_before,
        has_remaining: found.remaining.is_some(),
    };
    let rest = Rest::of(source, &order, &mut found.selected, &earlier)?;
    if let Some(remaining) = found.remaining.take().filter(|_| rest.needs_scan) {
        (snapshot, found) = scan(remaining).await?;
    }
    found.markers = rest.markers(&order, std::mem::take(&mut found.markers));
    phase.finish();
    Ok(Search {
        found,
        snapshot,
        is_undone: rest.is_undone,
        skip_tables: rest.skip_tables,
        notes: rest.notes,
    })
}

/// The undos that have covered some of the selected transactions.
pub(super) struct Earlier<'e> {
    /// Their number, without those that did not list their transactions.
    pub count: usize,
    /// The tables that they skipped.
    pub skipped: &'e [String],
    /// Whether they have left some of the transactions.
    pub has_remaining: bool,
}

/// What an order has yet to undo.
#[derive(Default)]
pub(super) struct Rest {
    /// Whether earlier undos have covered the whole selection.
    pub is_undone: bool,
    /// Whether only the remaining transactions are to be selected.
    pub needs_scan: bool,
    /// The tables of the order, and those that are already undone.
    pub skip_tables: Vec<String>,
    pub notes: Vec<String>,
    /// The tables that are still not undone afterwards.
    skipped: Vec<String>,
}

impl Rest {
    pub fn of(
        source: &SourceRef,
        order: &Order,
        selected: &mut Selected,
        earlier: &Earlier<'_>,
    ) -> Result<Self, Fault> {
        if let Some(table) = order.tables.iter().find(|table| !selected.has_table(table)) {
            return Err(Fault::new(
                ErrorKind::NotFound,
                format!("no selected transaction changed a table named {table:?}"),
            )
            .with_hint(format!(
                "omit it, or spell it as this command does: holdfastctl events {source} --transactions"
            )));
        }
        let mut rest = Self {
            skip_tables: order.skip_tables.clone(),
            skipped: order.skip_tables.iter().map(|name| qualified(name)).collect(),
            ..Self::default()
        };
        let Some(at) = selected
            .incident
            .undone_at
            .filter(|_| !order.again && order.retry.is_none())
        else {
            return Ok(rest);
        };
        let pending = Vec::from_iter(
            earlier
                .skipped
                .iter()
                .filter(|table| !rest.skipped.contains(table))
                .cloned(),
        );
        let mut note = format!("was already undone at {}", exact_time(at));
        if !pending.is_empty() {
            note += &format!(" without {}", pending.join(", "));
            if earlier.has_remaining
                || earlier.count > 1
                || !pending.iter().all(|table| selected.has_table(table))
            {
                return Err(Fault::new(ErrorKind::Conflict, format!("a part of the selection {note}")).with_hint(
                    "add the same --skip-table or, to undo what was skipped, repeat that selection with --again and skip the other tables"));
            }
        } else if earlier.count == 0 {
            note += ", by a version that may have selected fewer transactions (--again --dry-run shows what remains)";
        }
        rest.notes.push(format!(
            "{} {note}; if that skipped conflicts, --retry with their file undoes those that are resolved",
            if earlier.has_remaining {
                "a part of the selection"
            } else {
                "the incident"
            }
        ));
        if earlier.has_remaining {
            rest.needs_scan = true;
        } else if pending.is_empty() {
            rest.is_undone = true;
        } else {
            // Only the tables that were skipped remain.
            let names = selected.tables.iter().map(|name| shown(name));
            let names =
                names.map(|name| split_database(&name).map_or(name.clone(), |(_, table)| table.to_owned()));
            rest.skip_tables
                .extend(names.filter(|name| !pending.contains(name)));
            rest.skipped.retain(|table| earlier.skipped.contains(table));
            selected.incident.undone_at = None;
        }
        Ok(rest)
    }

    /// Completes the markers of the selected transactions.
    pub fn markers(&self, order: &Order, of_transactions: Vec<String>) -> Vec<String> {
        if order.retry.is_some() {
            return vec![Undos::RETRY.into()];
        }
        let skipped = self.skipped.iter().map(|table| Undos::marker_of_skipped(table));
        let mut markers = Vec::from_iter(skipped);
        // Any other undo may leave out the conflicts that an earlier one has skipped.
        if self.skip_tables.is_empty() && !self.needs_scan && !order.single && order.exclude.is_empty() {
            let events = Undos::events_of(&of_transactions);
            markers.extend(events.into_iter().map(Undos::marker_of_rest));
        }
        markers.extend(of_transactions);
        markers
    }
}

/// Refuses the run of a recurring job, unless the order confirms it.
pub(super) fn check_recurring(is_recurring: bool, order: &Order) -> Result<(), Fault> {
    if is_recurring && !order.recurring {
        return Err(Fault::new(
            ErrorKind::Conflict,
            "the event is a run of a recurring job, so it is probably no accident",
        )
        .with_hint("to undo it anyway, repeat the command with --recurring"));
    }
    Ok(())
}

/// The name of a table with its schema.
pub(super) fn qualified(name: &str) -> String {
    if name.contains('.') {
        name.into()
    } else {
        format!("public.{name}")
    }
}

/// Checks that the WAL has every named transaction. Returns the timeline to follow, or `None` for the current one.
async fn locate(
    source: &SourceRef,
    backups: &dyn Backups,
    journal: &Journal,
    order: &Order,
) -> Result<Option<TimelineId>, Fault> {
    let not_found = |what: String| {
        Fault::new(
            ErrorKind::NotFound,
            format!("the backups of {source} do not contain {what}"),
        )
        .with_hint(format!("holdfastctl events {source}"))
    };
    let snapshot = backups
        .next(&mut 0)
        .await?
        .ok_or_else(|| not_found("a usable snapshot".into()))?;
    let backup = Backup::find(&snapshot)
        .await?
        .ok_or_else(|| not_found("events in WAL".into()))?;
    let mut followed = None;
    for id in Vec::from_iter(order.ids()).iter().chain(&order.exclude) {
        let stop = match *id {
            EventId::Postgres(timeline, mark) => locate_in_wal(journal, &backup, timeline, mark).await?,
            _ => None,
        };
        followed = followed.max(Some(
            stop.ok_or_else(|| not_found(format!("event {id}")))?.timeline,
        ));
    }
    Ok(followed.filter(|_| !matches!(order.through, Some(Bound::Time(_)))))
}

async fn scan(
    source: &SourceRef,
    backups: &dyn Backups,
    journal: &Journal,
    order: &Order,
    timeline: Option<TimelineId>,
    selection: Selection,
) -> Result<(Snapshot, Found), Fault> {
    let (mut index, mut reason) = (0, "no snapshot with complete WAL precedes it".to_owned());
    while let Some(snapshot) = backups.next(&mut index).await? {
        match find_selection(journal, &snapshot, timeline, selection.clone()).await? {
            None => {}
            Some(Ok(found)) if found.selected.has_other_database => {
                return Err(Fault::new(
                    ErrorKind::Invalid,
                    "the selected transactions are in several databases",
                )
                .with_hint(
                    "undo those of each database separately; in a range, use --table DATABASE.SCHEMA.TABLE",
                ));
            }
            Some(Ok(found)) => match found
                .selected
                .missing
                .iter()
                .find(|mark| mark.lsn >= found.backup.manifest.stop_lsn)
            {
                None => return Ok((snapshot, found)),
                Some(mark) => {
                    reason = format!(
                        "{} is not a commit in the same history, or the WAL before it is missing",
                        found.id_of(*mark)
                    );
                    break;
                }
            },
            Some(Err(Unresolved::BeganBeforeBackup)) => {
                reason = "it began before the oldest usable snapshot".into()
            }
            Some(Err(Unresolved::NamesLost)) => {
                reason = "changes of the system catalogs could not be decoded".into()
            }
            Some(Err(Unresolved::NotFound))
                if selection.range.is_some() || !selection.excluded.is_empty() =>
            {
                return Err(Fault::new(
                    ErrorKind::NotFound,
                    "no transaction in the stored WAL matches the selection",
                )
                .with_hint(format!(
                    "check the range, and spell the tables as this command does: holdfastctl \
                     events {source} --transactions"
                )));
            }
            Some(Err(Unresolved::NotFound)) => {
                reason = "it is not a commit, or the WAL before it is missing or damaged".into();
                break;
            }
            Some(Err(Unresolved::TooManySteps)) => {
                reason = "it has millions of transactions, or alternates too often with other changes of the same \
                 rows; leave a table of counters out with --skip-table, or undo shorter ranges, the newest first".into();
                break;
            }
        }
    }
    let target = match (order.from, order.ids().min()) {
        (Some(Bound::Time(time)), _) => format!("--at {}", exact_time(time)),
        (_, first) => first.map(|id| format!("--before {id}")).unwrap_or_default(),
    };
    Err(Fault::new(
        ErrorKind::Unsupported,
        format!("cannot determine the changes of the selection: {reason}"),
    )
    .with_hint(format!("holdfastctl restore {source} {target} --to DIR")))
}

impl Search {
    pub fn report(&self, source: &SourceRef, order: &Order, into: &str) -> Report {
        let description = Description {
            selected: &self.found.selected,
            id_of: &|mark| self.found.id_of(mark),
            snapshot: &self.snapshot,
            is_undone: self.is_undone,
            notes: &self.notes,
        };
        description.report(source, order, into)
    }
}

/// The inputs of the part of a report that describes the selection.
pub(super) struct Description<'d> {
    pub selected: &'d Selected,
    pub id_of: &'d dyn Fn(Mark) -> EventId,
    pub snapshot: &'d Snapshot,
    pub is_undone: bool,
    pub notes: &'d [String],
}

impl Description<'_> {
    pub fn report(&self, source: &SourceRef, order: &Order, into: &str) -> Report {
        let selected = self.selected;
        let left_out = selected.left_out.iter().take(LEFT_OUT_MAX);
        let mut report = Report {
            selected: Some(self.extent(selected.edges, selected.incident.transactions)),
            left_out: left_out
                .filter_map(|others| self.omitted(others, source, order, into))
                .collect(),
            end: Some((self.id_of)(selected.edges.1.0)),
            base: Some(self.snapshot.root().clear.snapshot),
            ..Report::default()
        };
        report.outcome.notes = self.notes.to_vec();
        let unlisted: usize = selected
            .left_out
            .iter()
            .skip(LEFT_OUT_MAX)
            .map(|others| others.transactions.len())
            .sum();
        let list = format!(
            "holdfastctl events {source} --transactions --around {}",
            exact_time(selected.edges.0.1)
        );
        if unlisted > 0 {
            report.outcome.notes.push(format!(
                "further similar transactions are left out ({unlisted}); to list them: {list}"
            ));
        }
        if selected.incident.transactions > 1 && !selected.incident.changes_schema && !self.is_undone {
            report.outcome.notes.push(format!("WAL does not identify sessions, so any transaction of the \
             application that looks the same is selected too; --exclude leaves one out, and this lists them: {list}"));
        }
        report
    }

    fn extent(&self, (first, last): (Stamp, Stamp), transactions: u64) -> Extent {
        Extent {
            transactions,
            first: (self.id_of)(first.0),
            began_at: exact_time(first.1),
            last: (self.id_of)(last.0),
            ended_at: exact_time(last.1),
        }
    }

    fn omitted(&self, others: &LeftOut, source: &SourceRef, order: &Order, into: &str) -> Option<Omitted> {
        let (all, table) = (&others.transactions, shown(&others.table));
        let extent = self.extent((*all.first()?, *all.last()?), all.len() as u64);
        let mut wider = order.clone();
        wider
            .exclude
            .retain(|id| all.iter().all(|(mark, _)| Some(*mark) != mark_of(id)));
        let is_listed = all.len()
            <= if order.from.is_some() {
                INCLUDED_BESIDE_RANGE_MAX
            } else {
                INCLUDED_MAX
            };
        if is_listed {
            wider
                .include
                .extend(all.iter().map(|(mark, _)| (self.id_of)(*mark)));
        } else {
            (wider.from, wider.through) = (Some(Bound::Event(extent.first)), Some(Bound::Event(extent.last)));
            (wider.tables, wider.operations) = (vec![table.clone()], vec![others.operation]);
        }
        // An order has only one range, so a second one needs its own undo. The newer one comes first.
        let (own, mut command) = (order.command(source, into), wider.command(source, into));
        if order.from.is_some() && !is_listed {
            command = if others.side.is_lt() {
                format!("{own} && {command}")
            } else {
                format!("{command} && {own}")
            };
        }
        let side = match others.side {
            Ordering::Less => "before",
            Ordering::Equal => "during",
            Ordering::Greater => "after",
        };
        Some(Omitted {
            extent,
            side: side.into(),
            table,
            operation: others.operation,
            rows: others.rows,
            routine: others.is_routine,
            command,
        })
    }
}
