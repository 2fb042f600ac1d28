//! Forms of output: tables for people, JSON and YAML for programs.

use crate::error::{Result, io, lift_display};
use clap::ValueEnum;
pub(crate) use holdfast_client::format::{path_hex, short_time, time};
pub(crate) use holdfast_core::{count_of, format_size as bytes};
use holdfast_core::{escape, escape_lines};
use serde::Serialize;
use std::{cell::RefCell, io::Write as _};

tokio::task_local! {
    /// What was reported inside [`capture`].
    static CAPTURED: RefCell<String>;
}

/// How data is shown. `json` is stable; the others may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// A table.
    Table,
    /// A table with additional columns.
    Wide,
    /// JSON; stable, for scripts.
    Json,
    /// YAML, with the same fields as JSON.
    Yaml,
    /// Names only, one per line.
    Name,
}

/// Something that is listed.
pub(crate) trait Row: Serialize {
    /// Name of a list of these in JSON.
    const LIST: &'static str;
    /// Columns; those from `wide` on are shown by `-o wide` alone.
    const COLUMNS: &'static [&'static str];
    /// Number of columns of the narrow table.
    const NARROW: usize;
    /// What identifies it.
    fn name(&self) -> String;
    /// One text per column.
    fn cells(&self) -> Vec<String>;
}

/// A list in its stable JSON form.
#[derive(Serialize)]
pub(crate) struct List<'a, R> {
    /// What it is a list of.
    pub(crate) kind: &'static str,
    pub(crate) items: &'a [R],
}

/// Rows in the asked form, ready to be printed.
pub(crate) fn rows<R: Row>(rows: &[R], format: Format) -> Result<String> {
    match format {
        Format::Table => Ok(table(R::COLUMNS, R::NARROW, rows.iter().map(Row::cells))),
        Format::Wide => Ok(table(R::COLUMNS, R::COLUMNS.len(), rows.iter().map(Row::cells))),
        Format::Name => Ok(rows.iter().map(|row| row.name() + "\n").collect()),
        Format::Json | Format::Yaml => value(
            &List {
                kind: R::LIST,
                items: rows,
            },
            format,
        ),
    }
}

/// A value as JSON or, for every other form, as YAML.
pub(crate) fn value<T: Serialize>(value: &T, format: Format) -> Result<String> {
    match format {
        Format::Json => serde_json::to_string_pretty(value)
            .map(|text| text + "\n")
            .map_err(lift_display),
        _ => serde_norway::to_string(value).map_err(lift_display),
    }
}

/// Writes what a command did to standard output; see [`holdfast_core::report`].
pub(crate) fn report(text: &str) {
    if CAPTURED
        .try_with(|captured| captured.borrow_mut().push_str(text))
        .is_err()
    {
        holdfast_core::report(text);
    }
}

/// Returns what `work` reports instead of printing it, so that a command of several parts can print one JSON value.
pub(crate) async fn capture<T>(work: impl Future<Output = T>) -> (T, String) {
    let work = async { (work.await, CAPTURED.with(RefCell::take)) };
    CAPTURED.scope(RefCell::default(), work).await
}

/// Reports what a command did: to programs as a value, to people as a text.
pub(crate) fn report_as<T: Serialize>(done: &T, format: Format, text: impl FnOnce() -> String) -> Result<()> {
    report(&match format {
        Format::Json | Format::Yaml => value(done, format)?,
        Format::Table | Format::Wide | Format::Name => escape_lines(&text()),
    });
    Ok(())
}

/// Prints data that was asked for: where it does not arrive, the command failed. A reader that closed the pipe early has seen enough.
/// For what a command did, see [`report`].
pub(crate) fn print(text: &str) -> Result<()> {
    print_bytes(text.as_bytes())
}

/// Prints raw data.
pub(crate) fn print_bytes(bytes: &[u8]) -> Result<()> {
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        other => other.map_err(io("write to standard output")),
    }
}

fn table(columns: &[&str], shown: usize, rows: impl Iterator<Item = Vec<String>>) -> String {
    let header = columns.iter().map(|c| (*c).to_owned()).collect();
    let rows = rows.map(|cells| cells.iter().map(|cell| escape(cell)).collect());
    let lines: Vec<Vec<String>> = std::iter::once(header).chain(rows).collect();
    let width = |column: usize| {
        lines
            .iter()
            .filter_map(|line| line.get(column))
            .map(|cell| cell.chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..shown).map(width).collect();
    let mut text = String::new();
    for line in &lines {
        let mut out = String::new();
        for (cell, width) in line.iter().zip(&widths) {
            out.push_str(&format!("{cell:<width$}  "));
        }
        text.push_str(out.trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    struct Thing {
        name: String,
        size: u64,
        note: String,
    }

    impl Row for Thing {
        const LIST: &'static str = "ThingList";
        const COLUMNS: &'static [&'static str] = &["NAME", "SIZE", "NOTE"];
        const NARROW: usize = 2;
        fn name(&self) -> String {
            self.name.clone()
        }
        fn cells(&self) -> Vec<String> {
            vec![self.name.clone(), bytes(self.size), self.note.clone()]
        }
    }

    fn things() -> Vec<Thing> {
        vec![
            Thing {
                name: "a".into(),
                size: 5,
                note: "plain".into(),
            },
            Thing {
                name: "longer".into(),
                size: 3 << 20,
                note: "evil\x1b[2J".into(),
            },
        ]
    }

    #[test]
    fn each_form_shows_what_it_should() {
        let things = things();
        assert_eq!(
            rows(&things, Format::Table).unwrap(),
            "NAME    SIZE\na       5 B\nlonger  3.0 MiB\n"
        );
        let wide = rows(&things, Format::Wide).unwrap();
        assert!(wide.contains("plain") && !wide.contains('\x1b'), "{wide}");
        assert_eq!(rows(&things, Format::Name).unwrap(), "a\nlonger\n");
        let json: serde_json::Value = serde_json::from_str(&rows(&things, Format::Json).unwrap()).unwrap();
        assert_eq!(json["kind"], "ThingList");
        assert_eq!(json["items"][1]["size"], 3 << 20);
        assert!(
            rows(&things, Format::Yaml)
                .unwrap()
                .starts_with("kind: ThingList\n")
        );
    }

    #[test]
    fn numbers_and_times_are_readable() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(u64::MAX), "16384.0 PiB");
        assert_eq!(time(0), None);
        assert_eq!(time(1_732_127_400_123).unwrap(), "2024-11-20T18:30:00.123Z");
        assert_eq!(short_time(1_732_127_400_123), "2024-11-20T18:30:00Z");
        assert_eq!(short_time(u64::MAX), "-");
    }

    #[test]
    fn programs_get_the_bytes_of_names_that_are_no_text() {
        assert_eq!(path_hex("/café".as_bytes()), None);
        assert_eq!(path_hex(b"/caf\xe9").as_deref(), Some("2f636166e9"));
    }
}
