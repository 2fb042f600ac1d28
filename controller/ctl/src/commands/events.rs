//! `events`: lists likely accidents.

use super::{connect, logs::parse_time_or_age, undo::files_to_retry};
use crate::{
    cli::EventsArgs,
    output::{self, Format, Row, count_of},
};
use holdfast_core::{Result, SourceRef, UnixMillis, fault::invalid, message, shell};
use holdfast_job::event::EventId;
use holdfast_restore::events::{Damage, Entry, Event, EventKind, Filter, Findings, Job, Query};
use serde::Serialize;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// Flushes, drops and truncations within this time count as one accident. An older one may be routine, with the data reloaded since.
const REPEATED_FLUSH_MS: u64 = 10 * 60_000;
/// The advice prefers an earlier loss within that time if it is this many times as large.
const MUCH_LARGER: u64 = 10;
/// Converts the size of a table without statistics to rows.
const TYPICAL_ROW_LEN: u64 = 100;
/// `--around` searches this long before and after its time.
const AROUND_MS: u64 = 5 * 60_000;
/// Introduces the undo of a repeated loss, whose data may be unwanted, such as the fixtures of a test.
const INTERMEDIATE: &str = "optional, to also restore the data that was written between the losses";

/// An event or an incident as the command and the console show it.
#[derive(Debug, Serialize)]
pub(crate) struct EventRow {
    pub(crate) id: EventId,
    time: Option<String>,
    #[serde(skip)]
    pub(crate) millis: UnixMillis,
    /// The most severe damage.
    #[serde(flatten)]
    first: Damage,
    /// The other damage.
    others: Vec<Damage>,
    others_omitted: usize,
    detail: String,
    /// The ID of the incident, or of the run of a job, that this belongs to.
    incident: EventId,
    recurring: bool,
    undone_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partly_undone_at: Option<String>,
    /// The hashes of the conflicts files that are left for `--retry`.
    #[serde(skip)]
    pub(crate) conflicts: Vec<String>,
    /// Why the state just before it cannot be restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) not_recoverable: Option<String>,
    /// Whether it is not part of the surviving history.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    discarded: bool,
    /// The command that restores discarded commits.
    #[serde(skip_serializing_if = "Option::is_none")]
    restore_command: Option<String>,
    /// `None` for a single event.
    #[serde(flatten)]
    extent: Option<Extent>,
}

/// What an incident has in addition to an event.
#[derive(Debug, Serialize)]
struct Extent {
    ended_at: Option<String>,
    transactions: u64,
    /// The changes that are no likely accident by themselves.
    also_changed: Vec<Damage>,
    /// The IDs of the earlier runs of a recurring job that this row stands for.
    earlier_runs: Vec<EventId>,
    #[serde(skip)]
    job: Option<Job>,
    #[serde(skip)]
    is_destructive: bool,
}

impl EventRow {
    /// Describes an event that belongs to an incident.
    fn of(event: &Event, incident: &Entry, findings: &Findings) -> Option<Self> {
        let (first, others) = event.damage.split_first()?;
        Some(Self {
            id: event.id,
            time: output::time(event.at),
            millis: event.at,
            first: first.clone(),
            others: others.to_vec(),
            others_omitted: event.damage_omitted,
            detail: event.detail.clone(),
            incident: incident.event.id,
            recurring: incident.job.is_some(),
            undone_at: incident.undone_at.and_then(output::time),
            partly_undone_at: incident.partly_undone_at.and_then(output::time),
            conflicts: findings.listing.conflicts_of(incident),
            not_recoverable: findings.why_unrecoverable(event.id).map(str::to_owned),
            discarded: findings.discarded.contains(&event.id),
            restore_command: findings.restore_commands.get(&event.id).cloned(),
            extent: None,
        })
    }

    /// The incidents, oldest first. The last run of a recurring job stands for all of them.
    pub(crate) fn all(findings: &Findings) -> Vec<Self> {
        Self::incidents(&findings.incidents(), findings, true)
    }

    fn incidents(entries: &[Entry], findings: &Findings, folds_jobs: bool) -> Vec<Self> {
        let (mut rows, mut jobs) = (Vec::<Self>::new(), BTreeMap::<usize, usize>::new());
        for entry in entries.iter().rev() {
            let job = entry.job.filter(|_| folds_jobs);
            let index = job.map(|job| *jobs.entry(job.number).or_insert(rows.len()));
            if let Some(last_run) = index.and_then(|index| rows.get_mut(index)) {
                last_run
                    .extent
                    .iter_mut()
                    .for_each(|extent| extent.earlier_runs.insert(0, entry.event.id));
                continue;
            }
            rows.extend(Self::of(&entry.event, entry, findings).map(|row| Self {
                extent: Some(Extent {
                    ended_at: output::time(entry.ended_at),
                    transactions: entry.transactions,
                    also_changed: entry.lesser.clone(),
                    earlier_runs: Vec::new(),
                    job: entry.job,
                    is_destructive: entry.is_destructive,
                }),
                ..row
            }));
        }
        rows.reverse();
        rows
    }

    /// Whether `undo` is the remedy.
    pub(crate) fn is_undoable(&self) -> bool {
        let is_refused =
            |damage: &Damage| matches!(damage.kind, EventKind::DropDatabase | EventKind::ChangeType);
        self.is_open_accident() && !is_refused(&self.first) && !self.others.iter().any(is_refused)
    }

    /// Whether `restore --before` accepts it.
    pub(crate) fn is_recoverable(&self) -> bool {
        self.not_recoverable.is_none() && self.first.kind != EventKind::DiscardedCommits
    }

    /// Whether no agent can undo it.
    pub(crate) fn needs_url(&self) -> bool {
        matches!(self.id, EventId::Transaction(_))
    }

    fn is_open_accident(&self) -> bool {
        !self.recurring
            && !self.discarded
            && self.undone_at.is_none()
            && self.extent.as_ref().is_none_or(|extent| extent.is_destructive)
    }

    /// The kind, name and size of each change, followed by remarks in the place of the name.
    pub(crate) fn lines(&self) -> Vec<[String; 3]> {
        let lesser = self.extent.iter().flat_map(|extent| &extent.also_changed);
        let all = std::iter::once(&self.first).chain(&self.others).chain(lesser);
        let mut lines: Vec<_> = all
            .map(|damage| [damage.kind.as_str().into(), damage.name.clone(), size(damage)])
            .collect();
        let mut remark = |text: String| lines.push([String::new(), text, String::new()]);
        if self.others_omitted > 0 {
            remark(format!("and {} more", self.others_omitted));
        }
        if let Some(extent) = &self.extent {
            if extent.transactions > 1 {
                remark(format!("in {} transactions", extent.transactions));
            }
            if let Some(job) = extent.job {
                let kind = job
                    .period_ms
                    .map_or("repeated without a schedule".into(), |period| {
                        format!("recurring job, about every {}", interval(period))
                    });
                let runs = Some(extent.earlier_runs.len() + 1).filter(|runs| *runs > 1);
                let runs = runs.map(|runs| format!(", last of {runs} runs"));
                remark(format!("{kind}{}", runs.unwrap_or_default()));
            }
        }
        if let Some(time) = &self.undone_at {
            remark(format!("undone at {time}"));
        }
        if let Some(time) = &self.partly_undone_at {
            remark(format!("partly undone at {time}"));
        }
        if self.discarded && self.first.kind != EventKind::DiscardedCommits {
            remark("on a discarded timeline, so not in the live database".into());
        }
        if let Some(reason) = &self.not_recoverable {
            remark(format!("not recoverable: {reason}"));
        }
        lines
    }
}

fn interval(millis: u64) -> String {
    match (millis + 30_000) / 60_000 {
        minutes if minutes < 120 => format!("{minutes} min"),
        minutes => format!("{} h", (minutes + 30) / 60),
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
    scope: Option<&'static str>,
    /// In PostgreSQL, one for each transaction.
    items: Vec<EventRow>,
    /// The entries of the table.
    incidents: &'a [EventRow],
}

pub(crate) async fn run(config_dir: Option<PathBuf>, args: &EventsArgs) -> Result<()> {
    let parse = |time: &Option<String>| time.as_deref().map(parse_time_or_age).transpose();
    let (since, until) = match parse(&args.around)? {
        Some(time) => (time.saturating_sub(AROUND_MS), time.saturating_add(AROUND_MS)),
        None => (
            parse_time_or_age(&args.since)?,
            parse(&args.until)?.unwrap_or(UnixMillis::MAX),
        ),
    };
    if since > until {
        return Err(
            invalid("--until is before --since, which is 24h by default").with_hint("set an earlier --since")
        );
    }
    let query = Query {
        since,
        until,
        threshold: args.threshold,
        deadline: None,
    };
    let includes_all = args.all || args.transactions || args.around.is_some();
    let filter = Filter {
        table: args.table.clone(),
        includes_all,
    };
    let (source, format) = (&args.source, args.output.output);
    let cluster = connect(config_dir).await?;
    let findings = holdfast_client::events::search(&cluster, source, query, filter).await?;
    let (entries, scanned) = (findings.incidents(), findings.scanned());
    let mut rows = EventRow::incidents(&entries, &findings, !includes_all);
    if args.transactions && !matches!(format, Format::Json | Format::Yaml) {
        rows = findings
            .events()
            .filter_map(|event| EventRow::of(event, &Entry::of(event.clone()), &findings))
            .collect();
    }
    let text = match format {
        Format::Json | Format::Yaml => {
            let members = entries
                .iter()
                .flat_map(|entry| entry.members.iter().map(move |id| (*id, entry)));
            let incident_of: BTreeMap<_, _> = members.collect();
            let items = findings
                .events()
                .filter_map(|event| match incident_of.get(&event.id) {
                    Some(incident) => EventRow::of(event, incident, &findings),
                    None => EventRow::of(event, &Entry::of(event.clone()), &findings),
                });
            let list = EventList {
                kind: Line::LIST,
                source,
                scanned_from: scanned.and_then(|(from, _)| output::time(from)),
                scanned_until: scanned.and_then(|(_, until)| output::time(until)),
                not_scanned: findings.omissions(),
                scope: findings.scope(),
                items: items.collect(),
                incidents: &rows,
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
    for row in rows.iter().filter(|_| format != Format::Name) {
        if let Some(command) = &row.restore_command {
            message!("to restore the commits of {}: {command}", row.first.name);
        }
    }
    if let Some(row) = suggested(&rows).filter(|_| format != Format::Name && !args.transactions) {
        if row.id.is_flush() && rows.last().is_some_and(|last| last.id != row.id) {
            message!(
                "note: the flush was repeated within minutes, so the next command goes back to the first one"
            );
        }
        if row.not_recoverable.is_some() {
            note_others(&rows, row, 1);
            if row.needs_url() {
                message!(
                    "next, unless its own tables were altered: holdfastctl undo {source} {} --into URL",
                    row.id
                );
                message!(
                    "or, without verification: holdfastctl restore {source} --before {} --accept-loss --to DIR",
                    row.id
                );
            } else {
                message!("next: holdfastctl describe journal {source}");
            }
            return Ok(());
        }
        let repeats = repeated_losses(&rows, row);
        let row = repeats.first().copied().unwrap_or(row);
        if repeats.len() > 1 {
            message!(
                "note: {} was lost {} times within minutes; the first loss has the original data",
                row.first.name,
                repeats.len()
            );
        }
        note_others(&rows, row, repeats.len().max(1));
        let restore = format!("holdfastctl restore {source} --before {}", row.id);
        let into = if row.needs_url() { " --into URL" } else { "" };
        let undo = |row: &EventRow| format!("holdfastctl undo {source} {}{into}", row.id);
        let files = files_to_retry(row.id, &row.conflicts);
        if !files.is_empty() {
            message!(
                "note: an undo skipped conflicts, so resolve them first; if it ran with --into and wrote them to \
                 another file, repeat that command with --retry FILE"
            );
            for (index, file) in files.iter().enumerate() {
                let label = if index == 0 { "next" } else { "then" };
                // The file is on the machine that did the work.
                let into = if Path::new(file).exists() {
                    " --into URL"
                } else {
                    into
                };
                message!(
                    "{label}: holdfastctl undo {source} {} --retry {file}{into}",
                    row.id
                );
            }
            message!("or: {restore} --to DIR");
            return Ok(());
        }
        let remedy = match row.id {
            // Volumes and buckets have no undo.
            EventId::Files(_) => cluster
                .has_files(source)
                .await
                .unwrap_or(false)
                .then(|| undo(row)),
            _ if row.is_undoable() => Some(undo(row)),
            _ => dropped_database(&row.first)
                .map(|name| format!("{restore} --database {} --into URL", shell::word(&name))),
        };
        if is_intermediate(&rows, row) {
            message!("{INTERMEDIATE}: {}", undo(row));
            return Ok(());
        }
        if let Some(remedy) = &remedy {
            message!("next: {remedy}");
        }
        for later in repeats.iter().skip(1) {
            message!("{INTERMEDIATE}: {}", undo(later));
        }
        if row.is_undoable() && !row.needs_url() && !matches!(row.id, EventId::Files(_)) {
            message!("or, from this machine: {} --into URL", undo(row));
        }
        message!(
            "{}: {restore} --to DIR",
            if remedy.is_some() { "or" } else { "next" }
        );
    }
    Ok(())
}

/// Prints a note if there are more accidents than the number that the advice for `row` covers.
fn note_others(rows: &[EventRow], row: &EventRow, covered: usize) {
    let candidates = rows.iter().filter(|row| row.is_open_accident()).count();
    if candidates > covered && !row.id.is_flush() {
        message!(
            "note: {candidates} entries are likely accidents, and the advice is only for {} {}; check \
                 that this is the one that you mean",
            row.first.kind.as_str(),
            row.first.name
        );
    }
}

/// The undoable incidents that dropped or truncated the same table or column as `last` shortly before it, oldest first,
/// including `last`. The first of them lost the original data.
fn repeated_losses<'r>(rows: &'r [EventRow], last: &EventRow) -> Vec<&'r EventRow> {
    // A partial undo has brought the original data back, so a later loss has it too.
    let is_restored = |row: &EventRow| row.partly_undone_at.is_some() && row.partly_undone_at < last.time;
    rows.iter()
        .filter(|row| row.is_undoable() && last.is_undoable() && is_same_loss(row, last))
        .filter(|row| row.id == last.id || !is_restored(row))
        .collect()
}

/// Whether a loss occurred between an earlier loss of the same data and its undo, so that it destroyed no original data.
fn is_intermediate(rows: &[EventRow], loss: &EventRow) -> bool {
    rows.iter()
        .any(|row| row.millis < loss.millis && row.undone_at > loss.time && is_same_loss(row, loss))
}

/// Whether two incidents dropped or truncated the same table or column within minutes.
fn is_same_loss(one: &EventRow, other: &EventRow) -> bool {
    let lost = |row: &EventRow| -> Vec<String> {
        let kinds = [EventKind::DropTable, EventKind::Truncate, EventKind::DropColumn];
        let all = std::iter::once(&row.first).chain(&row.others);
        let losses = all.filter(|damage| kinds.contains(&damage.kind));
        losses.map(|damage| damage.name.clone()).collect()
    };
    let names = lost(one);
    one.millis.abs_diff(other.millis) <= REPEATED_FLUSH_MS
        && lost(other).iter().any(|name| names.contains(name))
}

/// The plain name of a dropped database, if it is known and needed no escapes.
fn dropped_database(damage: &Damage) -> Option<String> {
    let name = &damage.name;
    let quoted = name.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    (damage.kind == EventKind::DropDatabase && !name.starts_with('(') && !name.contains('\\'))
        .then(|| quoted.map_or(name.clone(), |inner| inner.replace("\"\"", "\"")))
}

/// The newest accident that is not undone. If that repeats a recent flush, the data was already lost, so it is the first
/// of those flushes that is not undone either.
fn suggested(rows: &[EventRow]) -> Option<&EventRow> {
    // The rest of a partial undo may have been left deliberately.
    let open = rows.iter().filter(|row| row.is_open_accident());
    let last = open.max_by_key(|row| row.partly_undone_at.is_none())?;
    // The migrations after a reset cause small events of their own.
    let weight = |row: &EventRow| {
        std::iter::once(&row.first)
            .chain(&row.others)
            .map(|damage| {
                damage
                    .count
                    .or(damage.bytes.map(|bytes| bytes / TYPICAL_ROW_LEN))
                    .unwrap_or(0)
            })
            .fold(0, u64::saturating_add)
    };
    let recent = rows.iter().filter(|row| {
        matches!(row.id, EventId::Postgres(..))
            && row.is_undoable()
            && row.partly_undone_at.is_none()
            && last.millis.abs_diff(row.millis) <= REPEATED_FLUSH_MS
    });
    if let Some(largest) = recent
        .max_by_key(|row| weight(row))
        .filter(|row| weight(row) / MUCH_LARGER > weight(last))
    {
        return Some(largest);
    }
    let stream_of = |row: &EventRow| row.id.stream_position().map(|position| position.stream);
    let is_same_flush = |row: &&EventRow| {
        // A restored server starts a new stream.
        row.id.is_flush()
            && row.undone_at.is_none()
            && stream_of(row) == stream_of(last)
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
        EventKind::DropDatabase
        | EventKind::DropTable
        | EventKind::Truncate
        | EventKind::DropColumn
        | EventKind::ChangeType => ("row", "~"),
        EventKind::Delete
        | EventKind::Update
        | EventKind::DeleteFew
        | EventKind::UpdateFew
        | EventKind::Insert
        | EventKind::SchemaChange => ("row", ""),
        EventKind::FlushAll | EventKind::FlushDatabase | EventKind::Rollback => ("key", "~"),
        EventKind::DiscardedCommits => ("commit", ""),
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
