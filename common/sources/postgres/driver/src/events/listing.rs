//! Converts the results of a scan of WAL to the entries of a listing.

use holdfast_job::{event::EventId, wal::Mark};
use holdfast_postgres::{DamageKind, Summary, TimelineHistory};
use holdfast_restore::{
    events::{Damage, Entry, Event, EventKind, Listing},
    shown,
};

/// Maximum number of changes that are kept of one incident.
const CHANGES_MAX: usize = 1000;

/// As [`add_summary`], for a scan of WAL.
pub(super) fn add(listing: &mut Listing, summary: Summary, history: &TimelineHistory) -> Option<Event> {
    let lsn = summary.stop.lsn;
    let timeline = history.timeline_at(lsn);
    let detail = match summary.xid {
        0 => format!("interrupted command at {lsn} on timeline {timeline}"),
        xid => format!("transaction {xid} at {lsn} on timeline {timeline}"),
    };
    add_summary(listing, summary, detail, |mark| {
        EventId::Postgres(history.timeline_at(mark.lsn), mark)
    })
}

/// Adds a result of a scan, unless the filter excludes it. Returns it as an event if it is one transaction.
pub fn add_summary(
    listing: &mut Listing,
    summary: Summary,
    detail: String,
    id_of: impl Fn(Mark) -> EventId,
) -> Option<Event> {
    let is_selected = |table: &String| {
        summary
            .damage
            .iter()
            .chain(&summary.lesser)
            .any(|change| is_of_table(change, table))
    };
    if !listing.filter.table.as_ref().is_none_or(is_selected) {
        return None;
    }
    let id = id_of(summary.stop);
    let is_destructive = !summary.damage.is_empty();
    let (mut damage, mut lesser) = (describe(summary.damage, true), describe(summary.lesser, false));
    if !is_destructive {
        damage = std::mem::take(&mut lesser);
    }
    let event =
        (summary.transactions == 1).then(|| Event::new(id, summary.at, damage.clone(), detail.clone()));
    let count = damage.len() + lesser.len();
    damage.truncate(CHANGES_MAX);
    lesser.truncate(CHANGES_MAX - damage.len());
    let entry = Entry {
        transactions: summary.transactions,
        ended_at: summary.ended_at,
        is_destructive,
        lesser,
        ..Entry::of(Event {
            id,
            at: summary.at,
            damage,
            damage_omitted: count.saturating_sub(CHANGES_MAX),
            detail,
        })
    };
    if event.is_some() {
        listing.add_transaction(entry, id_of(summary.incident));
    } else {
        listing.add_incident(entry);
    }
    event
}

/// Whether a change is that of a table or of one of its columns. Quotes are ignored, because a shell removes them.
fn is_of_table(change: &holdfast_postgres::Damage, table: &str) -> bool {
    let name = shown(&change.name);
    let mut is_quoted = false;
    let parts = name.split(|letter: char| {
        is_quoted ^= letter == '"';
        letter == '.' && !is_quoted
    });
    let mut parts: Vec<_> = parts.collect();
    if matches!(change.kind, DamageKind::DropColumn | DamageKind::ChangeType) {
        parts.pop();
    }
    let wanted = table.replace('"', "");
    // A logical stream has one database, which its names omit.
    if parts.len() == 2
        && let Some((database, _)) = table.split_once('.')
        && table.matches('.').count() > 1
    {
        parts.insert(0, database);
    }
    parts.len() > 1
        && (0..parts.len()).any(|first| {
            parts[first..]
                .join(".")
                .replace('"', "")
                .eq_ignore_ascii_case(&wanted)
        })
}

fn describe(changes: Vec<holdfast_postgres::Damage>, is_damage: bool) -> Vec<Damage> {
    let describe = |change: holdfast_postgres::Damage| Damage {
        kind: match change.kind {
            DamageKind::DropDatabase => EventKind::DropDatabase,
            DamageKind::DropTable => EventKind::DropTable,
            DamageKind::Truncate => EventKind::Truncate,
            DamageKind::Delete if is_damage => EventKind::Delete,
            DamageKind::Delete => EventKind::DeleteFew,
            DamageKind::Update if is_damage => EventKind::Update,
            DamageKind::Update => EventKind::UpdateFew,
            DamageKind::DropColumn => EventKind::DropColumn,
            DamageKind::ChangeType => EventKind::ChangeType,
            DamageKind::Insert => EventKind::Insert,
            DamageKind::SchemaChange => EventKind::SchemaChange,
        },
        name: shown(&change.name),
        count: change.rows,
        bytes: change.bytes,
    };
    changes.into_iter().map(describe).collect()
}
