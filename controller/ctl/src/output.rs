//! Formats and prints command output: tables for people, JSON and YAML for scripts.

use clap::ValueEnum;
pub(crate) use holdfast_client::format::{path_hex, short_time, time};
use holdfast_core::{
    Result, escape, escape_lines,
    fault::{invalid, io},
};
pub(crate) use holdfast_core::{count_of, format_size as bytes};
use serde::Serialize;
use std::{cell::RefCell, io::Write as _};

/// Number of rows that [`print_rows`] renders at a time.
const BATCH_ROWS: usize = 5000;

tokio::task_local! {
    /// The output that was reported inside [`capture`].
    static CAPTURED: RefCell<String>;
}

/// The output format. `json` is stable; the others may change.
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

/// A record that can be printed as an item of a list or a row of a table.
pub(crate) trait Row: Serialize {
    /// The `kind` of a list of these records in JSON.
    const LIST: &'static str;
    /// The column headers. Those after the first `NARROW` are shown only with `-o wide`.
    const COLUMNS: &'static [&'static str];
    /// Number of columns in the default table.
    const NARROW: usize;
    /// The identifier that `-o name` prints.
    fn name(&self) -> String;
    /// Returns one cell per column.
    fn cells(&self) -> Vec<String>;
}

/// Implements [`Row`] from a list of columns, each with its header and its value. A value can have any type that
/// implements `Display`. The columns after `wide:` are shown only with `-o wide`.
///
/// ```text
/// columns! {
///     row: FileRow, list = "FileList", name = row.path;
///     let suffix = if row.is_dir { "/" } else { "" };
///
///     "PATH" => format!("{}{suffix}", row.path),
///     wide:
///     "OWNER" => row.owner,
/// }
/// ```
macro_rules! columns {
    (
        $row:ident: $type:ty, list = $list:literal, name = $name:expr;
        $(let $variable:pat = $value:expr;)*
        $($header:literal => $cell:expr,)+
        $(wide: $($wide_header:literal => $wide_cell:expr,)+)?
    ) => {
        impl $crate::output::Row for $type {
            const LIST: &'static str = $list;
            const COLUMNS: &'static [&'static str] = &[$($header,)+ $($($wide_header,)+)?];
            const NARROW: usize = [$($header),+].len();

            fn name(&self) -> String {
                let $row = self;
                ToString::to_string(&$name)
            }

            fn cells(&self) -> Vec<String> {
                let $row = self;
                $(let $variable = $value;)*
                vec![$(ToString::to_string(&$cell),)+ $($(ToString::to_string(&$wide_cell),)+)?]
            }
        }
    };
}
pub(crate) use columns;

/// A list in its stable JSON form.
#[derive(Serialize)]
pub(crate) struct List<'a, R> {
    /// The type of the list, such as `SnapshotList`.
    pub(crate) kind: &'static str,
    pub(crate) items: &'a [R],
}

/// Renders rows in the requested format.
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

/// Prints the rows like [`rows`], but a batch at a time, so that a long list needs little memory. Each batch of a table
/// is aligned separately. After an error, a JSON list is left unfinished.
pub(crate) fn print_rows<R: Row>(mut items: impl Iterator<Item = Result<R>>, format: Format) -> Result<()> {
    let mut next_batch = || items.by_ref().take(BATCH_ROWS).collect::<Result<Vec<R>>>();
    // What `rows` puts before, between and after the items.
    let (heading_lines, separator, ending) = match format {
        Format::Json => (3, ",\n", "\n  ]\n}\n"),
        Format::Yaml => (2, "", ""),
        Format::Table | Format::Wide => (1, "", ""),
        Format::Name => (0, "", ""),
    };
    let mut text = rows(&next_batch()?, format)?;
    let mut out = std::io::stdout().lock();
    loop {
        let batch = next_batch()?;
        if batch.is_empty() {
            return print(&text);
        }
        let unfinished = text.strip_suffix(ending).unwrap_or(&text);
        if let Err(error) = write!(out, "{unfinished}{separator}") {
            return ignore_broken_pipe(Err(error));
        }
        text = rows(&batch, format)?
            .split_inclusive('\n')
            .skip(heading_lines)
            .collect();
    }
}

/// Serialises a value as JSON for `Format::Json`, and as YAML for every other format.
pub(crate) fn value<T: Serialize>(value: &T, format: Format) -> Result<String> {
    match format {
        Format::Json => serde_json::to_string_pretty(value)
            .map(|text| text + "\n")
            .map_err(invalid),
        _ => serde_norway::to_string(value).map_err(invalid),
    }
}

/// Writes the result of an action to standard output; see [`holdfast_core::report`].
pub(crate) fn report(text: &str) {
    if CAPTURED
        .try_with(|captured| captured.borrow_mut().push_str(text))
        .is_err()
    {
        holdfast_core::report(text);
    }
}

/// Collects the output that `work` reports instead of printing it, so that a multi-step command can print one JSON
/// value.
pub(crate) async fn capture<T>(work: impl Future<Output = T>) -> (T, String) {
    let work = async { (work.await, CAPTURED.with(RefCell::take)) };
    CAPTURED.scope(RefCell::default(), work).await
}

/// Reports the result of an action: `result` for JSON and YAML, otherwise `text`.
pub(crate) fn report_as<T: Serialize>(
    result: &T,
    format: Format,
    text: impl FnOnce() -> String,
) -> Result<()> {
    report(&render(result, format, text)?);
    Ok(())
}

/// Like [`report_as`], for requested data; see [`print`].
pub(crate) fn print_as<T: Serialize>(data: &T, format: Format, text: impl FnOnce() -> String) -> Result<()> {
    print(&render(data, format, text)?)
}

fn render<T: Serialize>(data: &T, format: Format, text: impl FnOnce() -> String) -> Result<String> {
    match format {
        Format::Json | Format::Yaml => value(data, format),
        Format::Table | Format::Wide | Format::Name => Ok(escape_lines(&text())),
    }
}

/// Prints requested data. A write error fails the command, except for a broken pipe, which means that the reader needs
/// no more. To print the result of an action, use [`report`].
pub(crate) fn print(text: &str) -> Result<()> {
    print_bytes(text.as_bytes())
}

/// Prints raw data.
pub(crate) fn print_bytes(bytes: &[u8]) -> Result<()> {
    let mut out = std::io::stdout().lock();
    ignore_broken_pipe(out.write_all(bytes).and_then(|()| out.flush()))
}

fn ignore_broken_pipe(written: std::io::Result<()>) -> Result<()> {
    match written {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        other => other.map_err(io("write to standard output")),
    }
}

/// Renders the first `column_count` columns, aligned, with control characters escaped.
fn table(columns: &[&str], column_count: usize, rows: impl Iterator<Item = Vec<String>>) -> String {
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
    let widths: Vec<usize> = (0..column_count).map(width).collect();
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
    struct SampleRow {
        name: String,
        size: u64,
        note: String,
    }

    impl Row for SampleRow {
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

    fn sample_rows() -> Vec<SampleRow> {
        vec![
            SampleRow {
                name: "a".into(),
                size: 5,
                note: "plain".into(),
            },
            SampleRow {
                name: "longer".into(),
                size: 3 << 20,
                note: "evil\x1b[2J".into(),
            },
        ]
    }

    #[test]
    fn rows_are_rendered_in_every_format() {
        let samples = sample_rows();
        assert_eq!(
            rows(&samples, Format::Table).unwrap(),
            "NAME    SIZE\na       5 B\nlonger  3.0 MiB\n"
        );
        let wide = rows(&samples, Format::Wide).unwrap();
        assert!(wide.contains("plain") && !wide.contains('\x1b'), "{wide}");
        assert_eq!(rows(&samples, Format::Name).unwrap(), "a\nlonger\n");
        let json: serde_json::Value = serde_json::from_str(&rows(&samples, Format::Json).unwrap()).unwrap();
        assert_eq!(json["kind"], "ThingList");
        assert_eq!(json["items"][1]["size"], 3 << 20);
        assert!(
            rows(&samples, Format::Yaml)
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
    fn non_utf8_paths_are_also_given_in_hex() {
        assert_eq!(path_hex("/café".as_bytes()), None);
        assert_eq!(path_hex(b"/caf\xe9").as_deref(), Some("2f636166e9"));
    }
}
