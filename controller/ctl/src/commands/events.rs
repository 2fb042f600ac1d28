//! `events`: lists likely accidents.

use super::{connect, logs::parse_time_or_age};
use crate::{
    cli::EventsArgs,
    error::{Result, invalid},
    output::{self, Format, Row, count_of},
};
use holdfast_core::{SourceRef, UnixMillis, message, shell};
use holdfast_restore::events::{Damage, Event, EventId, EventKind, Findings, Query};
use serde::Serialize;
use std::path::PathBuf;

/// Flushes within this time count as one accident. An older one may be routine, with the data reloaded since.
const REPEATED_FLUSH_MS: u64 = 10 * 60_000;

/// An event as the command and the console show it.
#[derive(Debug, Serialize)]
pub(crate) struct EventRow {
    pub(crate) id: EventId,
    time: Option<String>,
    #[serde(skip)]
    pub(crate) millis: UnixMillis,
    /// The most severe damage.
    #[serde(flatten)]
    first: Damage,
    /// What else the same transaction did.
    others: Vec<Damage>,
    others_omitted: usize,
    detail: String,
}

impl EventRow {
    fn of(event: &Event) -> Option<Self> {
        let (first, others) = event.damage.split_first()?;
        Some(Self {
            id: event.id,
            time: output::time(event.at),
            millis: event.at,
            first: first.clone(),
            others: others.to_vec(),
            others_omitted: event.damage_omitted,
            detail: event.detail.clone(),
        })
    }

    pub(crate) fn all(findings: &Findings) -> Vec<Self> {
        findings.events().filter_map(Self::of).collect()
    }

    /// The kind, name and size of each damage.
    pub(crate) fn lines(&self) -> Vec<[String; 3]> {
        let all = std::iter::once(&self.first).chain(&self.others);
        let mut lines: Vec<_> = all
            .map(|damage| [damage.kind.as_str().into(), damage.name.clone(), size(damage)])
            .collect();
        if self.others_omitted > 0 {
            lines.push([
                String::new(),
                format!("and {} more", self.others_omitted),
                String::new(),
            ]);
        }
        lines
    }
}

/// A line of the table. Only the first line of an event has its ID and time.
#[derive(Serialize)]
struct Line(Vec<String>);

impl Row for Line {
    const LIST: &'static str = "EventList";
    const COLUMNS: &'static [&'static str] = &["EVENT", "TIME", "KIND", "NAME", "SIZE", "DETAIL"];
    const NARROW: usize = 5;

    fn name(&self) -> String {
        self.0[0].clone()
    }

    fn cells(&self) -> Vec<String> {
        self.0.clone()
    }
}

/// The stable JSON form.
#[derive(Serialize)]
struct EventList<'a> {
    kind: &'static str,
    source: &'a SourceRef,
    scanned_from: Option<String>,
    scanned_until: Option<String>,
    not_scanned: Vec<String>,
    items: &'a [EventRow],
}

pub(crate) async fn run(config_dir: Option<PathBuf>, args: &EventsArgs) -> Result<()> {
    let query = Query {
        since: parse_time_or_age(&args.since)?,
        until: args
            .until
            .as_deref()
            .map_or(Ok(UnixMillis::MAX), parse_time_or_age)?,
        threshold: args.threshold,
        deadline: None,
    };
    if query.since > query.until {
        return Err(
            invalid("--until is before --since, which is 24h by default").with_hint("set an earlier --since")
        );
    }
    let (source, format) = (&args.source, args.output.output);
    let findings = holdfast_client::events::list(&connect(config_dir).await?, source, query).await?;
    let (rows, scanned) = (EventRow::all(&findings), findings.scanned());
    let text = match format {
        Format::Json | Format::Yaml => {
            let list = EventList {
                kind: Line::LIST,
                source,
                scanned_from: scanned.and_then(|(from, _)| output::time(from)),
                scanned_until: scanned.and_then(|(_, until)| output::time(until)),
                not_scanned: findings.omissions(),
                items: &rows,
            };
            return output::print(&output::value(&list, format)?);
        }
        Format::Name => rows.iter().map(|row| format!("{}\n", row.id)).collect(),
        _ if rows.is_empty() => String::new(),
        Format::Table | Format::Wide => output::rows(&table(&rows), format)?,
    };
    output::print(&text)?;
    match scanned {
        Some((from, until)) => message!(
            "{} in the changes from {} to {}; use --since for an earlier period",
            count_of(rows.len(), "event"),
            output::short_time(from),
            output::short_time(until)
        ),
        None => message!("no backed-up changes were scanned in this period; use --since for an earlier one"),
    }
    if let Some(scope) = findings.scope() {
        message!("note: {scope}");
    }
    for omission in findings.omissions() {
        message!("not scanned: {omission}");
    }
    if let Some(row) = suggested(&rows).filter(|_| format != Format::Name) {
        let restore = format!("holdfastctl restore {source} --before {}", row.id);
        if rows.last().is_some_and(|last| last.id != row.id) {
            message!(
                "note: the flush was repeated within minutes, so the next command goes back to the first one"
            );
        }
        message!("next: {restore} --to DIR");
        if let Some((database, table)) = row.first.table() {
            let (database, table) = (shell::word(&database), shell::word(table));
            message!("or: {restore} --database {database} --table {table} --into URL");
        }
    }
    Ok(())
}

/// The newest event. If that repeats a recent flush, the data was already lost, so it is the first of those flushes.
fn suggested(rows: &[EventRow]) -> Option<&EventRow> {
    let last = rows.last()?;
    let is_same_flush = |row: &&EventRow| {
        // A restored server starts a new stream.
        matches!((row.id, last.id), (EventId::Redis(one), EventId::Redis(other)) if one.stream == other.stream)
            && row.first.name == last.first.name
            && last.millis.saturating_sub(row.millis) <= REPEATED_FLUSH_MS
    };
    rows.iter().rev().take_while(is_same_flush).last().or(Some(last))
}

fn table(rows: &[EventRow]) -> Vec<Line> {
    let mut lines = Vec::new();
    for row in rows {
        let mut head = [
            row.id.to_string(),
            output::short_time(row.millis),
            row.detail.clone(),
        ];
        for [kind, name, size] in row.lines() {
            let [id, time, detail] = std::mem::take(&mut head);
            lines.push(Line(vec![id, time, kind, name, size, detail]));
        }
    }
    lines
}

/// Formats the count and the bytes. `~` marks an estimate.
fn size(damage: &Damage) -> String {
    let (noun, prefix) = match damage.kind {
        EventKind::DropDatabase | EventKind::DropTable | EventKind::Truncate => ("row", "~"),
        EventKind::Delete | EventKind::Update => ("row", ""),
        EventKind::FlushAll | EventKind::FlushDatabase => ("key", "~"),
        EventKind::DeleteFiles => ("file", ""),
    };
    let parts = [
        damage.count.map(|count| count_of(count, noun)),
        damage.bytes.map(output::bytes),
    ];
    let parts: Vec<String> = parts
        .into_iter()
        .flatten()
        .map(|part| format!("{prefix}{part}"))
        .collect();
    if parts.is_empty() {
        "-".into()
    } else {
        parts.join(", ")
    }
}
