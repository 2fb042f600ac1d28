//! The file format of an audit export: a header line, then one line per record, each a JSON object.

use crate::output::time;
use holdfast_core::{
    ClusterId, Fault, Result,
    fault::{findings, io},
};
use holdfast_net::audit::{Head, Record};
use serde::{Deserialize, Serialize};
use std::{
    fs::File,
    io::{BufRead as _, BufReader, Read as _, Write},
    path::Path,
};

const FORMAT: &str = "holdfast-audit-1";
/// Maximum length of a line, in bytes: a record that fills a gRPC message, with every byte escaped in JSON as six
/// characters.
const LINE_MAX: u64 = 6 * holdfast_core::limits::MESSAGE_MAX as u64;

/// The first line of an export. It states where the chain ends, so that truncation is detected.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Header {
    format: String,
    cluster: ClusterId,
    records: u64,
    last_hash: String,
    /// A controller's signature of the three fields above.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    signature: Option<String>,
}

impl Header {
    pub(super) fn new(cluster: ClusterId, head: Head, signature: Option<String>) -> Self {
        Self {
            format: FORMAT.into(),
            cluster,
            records: head.sequence,
            last_hash: hex::encode(head.hash),
            signature,
        }
    }
}

/// A record with the fields of `audit -o json`. Unknown fields are rejected, because no hash would cover them.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    sequence: u64,
    at: Option<String>,
    actor: String,
    action: String,
    object: String,
    outcome: String,
    hash: String,
}

impl Line {
    fn into_record(self) -> Option<Record> {
        let at = match &self.at {
            Some(text) => u64::try_from(text.parse::<jiff::Timestamp>().ok()?.as_millisecond()).ok()?,
            None => 0,
        };
        let hash = hex::decode(&self.hash).ok()?.try_into().ok()?;
        // Accept only the exact spelling that the export writes, because the hash covers the time and not its text.
        (time(at) == self.at).then_some(Record {
            sequence: self.sequence,
            at,
            actor: self.actor,
            action: self.action,
            object: self.object,
            outcome: self.outcome,
            hash,
        })
    }
}

pub(super) fn write_header(out: &mut impl Write, header: &Header) -> std::io::Result<()> {
    serde_json::to_writer(&mut *out, header)?;
    out.write_all(b"\n")
}

pub(super) fn write_record(out: &mut impl Write, record: &Record) -> std::io::Result<()> {
    let line = Line {
        sequence: record.sequence,
        at: time(record.at),
        actor: record.actor.clone(),
        action: record.action.clone(),
        object: record.object.clone(),
        outcome: record.outcome.clone(),
        hash: hex::encode(record.hash),
    };
    serde_json::to_writer(&mut *out, &line)?;
    out.write_all(b"\n")
}

/// An export that is verified while it is read.
pub(super) struct Export {
    /// The path, for messages.
    pub(super) name: String,
    reader: BufReader<File>,
    header: Header,
    head: Head,
}

impl Export {
    pub(super) fn open(path: &Path) -> Result<Self> {
        let name = path.display().to_string();
        let mut reader = BufReader::new(File::open(path).map_err(io(format!("open {name}")))?);
        let header = serde_json::from_slice::<Header>(&read_line(&mut reader, &name)?).ok();
        let Some(header) = header.filter(|header| header.format == FORMAT) else {
            let text = format!("{name} does not start with the header of an audit export in format {FORMAT}");
            return Err(findings(text));
        };
        Ok(Self {
            name,
            reader,
            header,
            head: Head::default(),
        })
    }

    pub(super) fn cluster(&self) -> ClusterId {
        self.header.cluster
    }

    pub(super) fn signature(&self) -> Option<&str> {
        self.header.signature.as_deref()
    }

    /// Returns the next verified record, or `None` at the end that the header announces.
    pub(super) fn next_record(&mut self) -> Result<Option<Record>> {
        let line = read_line(&mut self.reader, &self.name)?;
        if line.is_empty() {
            return self.check_end().map(|()| None);
        }
        // Record N is on line N + 1, after the header, and `head` is the previous record.
        let number = self.head.sequence + 2;
        let record = serde_json::from_slice(&line).ok().and_then(Line::into_record);
        let record = record
            .ok_or_else(|| self.finding(format!("line {number} is truncated or not a valid record")))?;
        match self.head.push(&record) {
            Ok(()) => Ok(Some(record)),
            Err(broken) => Err(self.finding(format!("line {number}: {broken}"))),
        }
    }

    fn check_end(&self) -> Result<()> {
        let (found, announced) = (self.head.sequence, self.header.records);
        if found < announced {
            return Err(self.finding(format!(
                "the export is truncated after record {found} of {announced}"
            )));
        }
        if found > announced || hex::encode(self.head.hash) != self.header.last_hash {
            return Err(self.finding("the last record is not the one that the header names".into()));
        }
        Ok(())
    }

    fn finding(&self, text: String) -> Fault {
        findings(format!("{}: {text}", self.name))
    }
}

/// Reads one line, which is empty at the end of the file. A line longer than [`LINE_MAX`] is truncated and then fails
/// to parse.
fn read_line(reader: &mut BufReader<File>, name: &str) -> Result<Vec<u8>> {
    let mut line = Vec::new();
    let read = reader.take(LINE_MAX).read_until(b'\n', &mut line);
    read.map_err(io(format!("read {name}")))?;
    Ok(line)
}
