//! Prints the preview and the result of an undo.

use crate::{
    cli::UndoArgs,
    output::{self, Format, columns, count_of},
};
use holdfast_core::{Result, SourceRef, escape};
use holdfast_job::{
    event::EventId,
    undo::{Extent, Item, Outcome, Report},
};
use serde::Serialize;

#[derive(Serialize)]
struct UndoReport<'a> {
    source: &'a SourceRef,
    event: Option<EventId>,
    dry_run: bool,
    #[serde(flatten)]
    report: &'a Report,
}

columns! {
    row: Item, list = "UndoList", name = row.name;

    "NAME" => row.name,
    "RESTORE" => row.restored,
    "REVERT" => row.reverted,
    "REMOVE" => row.removed,
    "ALREADY UNDONE" => row.already_undone,
    "CONFLICTS" => row.conflicts,
}

/// Whether conflicts prevent the undo.
pub(super) fn is_stopped(args: &UndoArgs, outcome: &Outcome) -> bool {
    outcome.conflicts() > 0 && !outcome.is_committed && args.stops_at_conflicts()
}

fn describe(extent: &Extent) -> String {
    let Extent {
        transactions,
        first,
        began_at,
        last,
        ended_at,
    } = extent;
    match transactions {
        1 => format!("transaction {first} at {began_at}"),
        _ => format!("{transactions} transactions, from {first} at {began_at} through {last} at {ended_at}"),
    }
}

/// Describes the selected transactions, and the similar ones that are left out.
pub(crate) fn edges(report: &Report) -> Vec<String> {
    let mut lines = Vec::from_iter(
        report
            .selected
            .iter()
            .map(|extent| format!("selected: {}", describe(extent))),
    );
    for others in &report.left_out {
        let rows = if others.rows > 0 {
            format!("{} in ", count_of(others.rows, "row"))
        } else {
            String::new()
        };
        lines.push(format!(
            "left out, {}: {} of {rows}{}, {} the selection",
            if others.routine {
                "and probably the application's usual work"
            } else {
                "but may belong to it"
            },
            others.operation.as_str(),
            others.table,
            others.side
        ));
        lines.push(format!("  {}", describe(&others.extent)));
        lines.push(format!("  to undo that too: {}", others.command));
    }
    lines
}

/// Prints the counts, examples, edges and notes, except those that were already `shown`.
pub(super) fn preview(report: &Report, shown: Option<&Report>, format: Format) -> Result<()> {
    let items = &report.outcome.items;
    let counts = |report: &Report| Vec::from_iter(report.outcome.items.iter().map(output::Row::cells));
    let is_new = shown.is_none_or(|shown| counts(shown) != counts(report));
    if is_new && !items.is_empty() {
        output::report(&output::rows(items, format)?);
    }
    let is_unseen = |note: &&String| shown.is_none_or(|shown| !shown.outcome.notes.contains(note));
    let new_notes = report.outcome.notes.iter().filter(is_unseen);
    let lines = if is_new {
        details(report)
    } else {
        new_notes.map(|note| format!("note: {note}")).collect()
    };
    for line in &lines {
        output::report(&format!("{}\n", escape(line)));
    }
    Ok(())
}

fn details(report: &Report) -> Vec<String> {
    let (outcome, mut lines) = (&report.outcome, Vec::new());
    for item in &outcome.items {
        if !item.examples.is_empty() || !item.conflict_examples.is_empty() {
            lines.push(format!("{}, for example:", item.name));
        }
        lines.extend(item.examples.iter().map(|text| format!("  {text}")));
        lines.extend(
            item.conflict_examples
                .iter()
                .map(|text| format!("  conflict: {text}")),
        );
    }
    lines.extend(outcome.objects.iter().map(|object| format!("recreate {object}")));
    lines.extend(edges(report));
    lines.extend(outcome.notes.iter().map(|note| format!("note: {note}")));
    lines
}

/// Prints the result.
pub(super) fn result(args: &UndoArgs, report: &Report, shown: Option<&Report>) -> Result<()> {
    let format = args.output.output;
    if !matches!(format, Format::Json | Format::Yaml) {
        preview(
            report,
            shown,
            if format == Format::Name {
                Format::Table
            } else {
                format
            },
        )?;
    }
    let json = UndoReport {
        source: &args.source,
        event: args.events.first().copied(),
        dry_run: args.dry_run,
        report,
    };
    output::report_as(&json, format, || {
        let host = report
            .agent
            .as_ref()
            .map(|agent| format!(" on {agent}"))
            .unwrap_or_default();
        let file = report
            .conflicts_file
            .iter()
            .map(|path| escape(&format!("the conflicts are listed in {path}{host}")) + "\n");
        std::iter::once(summary(args, &report.outcome))
            .chain(file)
            .collect()
    })
}

fn summary(args: &UndoArgs, outcome: &Outcome) -> String {
    let (changed, conflicts) = (outcome.changed(), outcome.conflicts());
    if is_stopped(args, outcome) {
        // The error that follows is the summary.
        return String::new();
    }
    if changed == 0 && conflicts == 0 && outcome.objects.is_empty() {
        return "nothing was changed\n".into();
    }
    let unit = match args.events.first() {
        Some(event) if event.is_flush() => "key",
        Some(EventId::Files(_)) => "file",
        _ => "row",
    };
    let mut text = count_of(changed, unit);
    if !outcome.objects.is_empty() {
        text += &format!(" and {}", count_of(outcome.objects.len() as u64, "schema object"));
    }
    if conflicts > 0 {
        text += &format!(", skipping {}", count_of(conflicts, "conflict"));
    }
    if outcome.is_committed {
        format!("undid the changes to {text}\n")
    } else {
        format!("would undo the changes to {text}; nothing was changed\n")
    }
}
