//! Prints log lines. A pipe receives the exact bytes; on a terminal, control characters are escaped.

use super::read::Sink;
use crate::{
    cli::LogFormat,
    output::{path_hex, time},
};
use holdfast_core::{Result, UnixMillis, escape, fault::io};
use holdfast_logs::{Line, Lines, journald};
use holdfast_restore::shown;
use serde::Serialize;
use std::{
    borrow::Cow,
    collections::BTreeMap,
    io::{BufWriter, ErrorKind, IsTerminal as _, Stdout, Write as _},
};

const BUFFER_LEN: usize = 64 << 10;

#[derive(Serialize)]
struct JsonLine<'a> {
    time: Option<String>,
    file: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    file_hex: Option<String>,
    /// The line without its newline.
    line: Cow<'a, str>,
    /// The exact bytes, if they are not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    line_hex: Option<String>,
    /// Whether the line had no newline.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    partial: bool,
    /// The fields of a journald entry.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    fields: BTreeMap<Cow<'a, str>, Cow<'a, str>>,
}

/// Prints log data to standard output, line by line.
pub(super) struct Printer {
    /// Splits the data of each log into lines.
    lines: Lines,
    output: Output,
}

struct Output {
    out: BufWriter<Stdout>,
    format: LogFormat,
    is_terminal: bool,
    /// If the last printed line had no newline, the log that it came from.
    unfinished_log: Option<Vec<u8>>,
    is_closed: bool,
}

impl Printer {
    pub fn new(format: LogFormat) -> Self {
        let stdout = std::io::stdout();
        let output = Output {
            is_terminal: stdout.is_terminal(),
            out: BufWriter::with_capacity(BUFFER_LEN, stdout),
            format,
            unfinished_log: None,
            is_closed: false,
        };
        Self {
            lines: Lines::default(),
            output,
        }
    }

    pub fn finish(&mut self) -> Result<()> {
        let output = &mut self.output;
        self.lines.finish(&mut |line| output.print_line(line, None))?;
        let flushed = output.out.flush();
        output.check(flushed)
    }

    /// Whether the reader has closed the pipe.
    pub fn is_closed(&self) -> bool {
        self.output.is_closed
    }
}

impl Sink for Printer {
    fn data(&mut self, log: &[u8], time: UnixMillis, mut data: &[u8]) -> Result<()> {
        let is_verbatim = self.output.format == LogFormat::Text && !self.output.is_terminal;
        let mut print = |line: Line<'_>| self.output.print_line(line, None);
        // The first line may continue an earlier one, and the last may be unfinished. Those between need no splitting.
        if is_verbatim
            && let Some(first) = data.iter().position(|byte| *byte == b'\n')
            && let Some(last) = data.iter().rposition(|byte| *byte == b'\n')
            && first < last
        {
            self.lines.push(log, time, &data[..=first], &mut print)?;
            let bytes = &data[first + 1..=last];
            print(Line { log, time, bytes })?;
            data = &data[last + 1..];
        }
        self.lines.push(log, time, data, &mut print)
    }

    fn journal_entry(&mut self, time: UnixMillis, entry: &[u8]) -> Result<()> {
        let line = Line {
            log: journald::NAME,
            time,
            bytes: &journal_line(entry),
        };
        self.output.print_line(line, Some(entry))
    }
}

impl Output {
    /// Prints one line. `entry` is the journald entry that it was formatted from, if any.
    fn print_line(&mut self, line: Line<'_>, entry: Option<&[u8]>) -> Result<()> {
        let written = self.write(line, entry);
        self.check(written)
    }

    /// Converts a write result, and records whether the pipe was closed.
    fn check(&mut self, result: std::io::Result<()>) -> Result<()> {
        self.is_closed |= result
            .as_ref()
            .is_err_and(|error| error.kind() == ErrorKind::BrokenPipe);
        result.map_err(io("write to standard output"))
    }

    /// Writes one line in the selected format.
    fn write(&mut self, line: Line<'_>, entry: Option<&[u8]>) -> std::io::Result<()> {
        let text = line.bytes.strip_suffix(b"\n").unwrap_or(line.bytes);
        let is_partial = text.len() == line.bytes.len();
        match self.format {
            LogFormat::Json => {
                let fields = journald::fields(entry.unwrap_or_default());
                let lossy = String::from_utf8_lossy;
                let json = serde_json::to_string(&JsonLine {
                    time: time(line.time),
                    file: shown(line.log),
                    file_hex: path_hex(line.log),
                    line: lossy(text),
                    line_hex: std::str::from_utf8(text).is_err().then(|| hex::encode(text)),
                    partial: is_partial,
                    fields: fields.map(|(name, value)| (lossy(name), lossy(value))).collect(),
                })?;
                let json = if self.is_terminal {
                    escape_json(&json)
                } else {
                    json
                };
                return writeln!(self.out, "{json}");
            }
            LogFormat::Wide => write!(
                self.out,
                "{} {}: ",
                time(line.time).unwrap_or_default(),
                shown(line.log)
            )?,
            LogFormat::Text if !self.is_terminal => {
                // End an unfinished line before a line of another log starts.
                if self.unfinished_log.take().is_some_and(|log| log != line.log) {
                    self.out.write_all(b"\n")?;
                }
                self.unfinished_log = is_partial.then(|| line.log.to_vec());
                return self.out.write_all(line.bytes);
            }
            LogFormat::Text => {}
        }
        // Only `Wide`, after its prefix, and `Text` on a terminal reach this point.
        if self.is_terminal {
            self.out.write_all(for_terminal(text).as_bytes())?;
        } else {
            self.out.write_all(text)?;
        }
        self.out.write_all(b"\n")
    }
}

/// Formats a journald entry in the style of `journalctl --output=short-iso`.
fn journal_line(entry: &[u8]) -> Vec<u8> {
    let field = |name| journald::field(entry, name);
    let micros =
        field("__REALTIME_TIMESTAMP").and_then(|text| std::str::from_utf8(text).ok()?.parse::<u64>().ok());
    let written_at = micros.and_then(|micros| time(micros / 1000)).unwrap_or_default();
    let mut line = written_at.into_bytes();
    let program = ["SYSLOG_IDENTIFIER", "_COMM", "_SYSTEMD_UNIT"]
        .into_iter()
        .find_map(field);
    for part in [field("_HOSTNAME"), program].into_iter().flatten() {
        line.push(b' ');
        line.extend_from_slice(part);
    }
    if let Some(pid) = field("_PID") {
        line.push(b'[');
        line.extend_from_slice(pid);
        line.push(b']');
    }
    line.extend_from_slice(b": ");
    line.extend_from_slice(field("MESSAGE").unwrap_or_default());
    line.push(b'\n');
    line
}

/// Escapes control characters other than tabs, and invalid UTF-8.
fn for_terminal(text: &[u8]) -> String {
    let columns: Vec<String> = text.split(|byte| *byte == b'\t').map(shown).collect();
    columns.join("\t")
}

/// Escapes the control characters and bidirectional overrides that JSON permits in strings.
fn escape_json(json: &str) -> String {
    let escaped = json.chars().map(|c| {
        let plain = c.to_string();
        if escape(&plain) == plain {
            plain
        } else {
            format!("\\u{:04x}", u32::from(c))
        }
    });
    escaped.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_cannot_control_a_terminal() {
        assert_eq!(for_terminal(b"a\tb\x1b[2J\r\xff"), "a\tb\\u{1b}[2J\\r\\xff");
        assert_eq!(escape_json("\"é\u{9b}\u{202e}\""), "\"é\\u009b\\u202e\"");
    }
}
