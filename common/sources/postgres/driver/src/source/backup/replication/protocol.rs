//! The command `BASE_BACKUP` and the server's response to it, as a blocking reader.
//!
//! The response has the start position, the list of tablespaces, several *parts*, and the end position. The parts are one
//! tar archive for each tablespace, one for the data directory, and the backup manifest. Before version 15, each part
//! is a `COPY` stream of its own. Later versions send one stream, in which each message has a type byte.
//!
//! Source: the PostgreSQL manual, "Streaming Replication Protocol".

use super::{failure, invalid_response, server_failure};
use crate::{
    config::ServerSettings,
    source::{connection::ReplicationConnection, session::kind_of},
};
use bytes::{Buf as _, Bytes};
use holdfast_core::{ErrorKind, Fault, Result, fault};
use holdfast_engine::cancel::cancelled;
use holdfast_postgres::{Lsn, PgVersion, ServerMessage, TimelineId, quote};
use std::{
    io::{self, Read},
    str::FromStr,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};
use tokio::runtime::Handle;
use tokio_postgres::error::SqlState;

/// How long the server may stay silent while it waits for a checkpoint: the highest `checkpoint_timeout`, for the
/// checkpoint in progress and for the backup's own. TCP keepalives detect a lost server much sooner.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(2 * 24 * 60 * 60);
/// How long the server may stay silent once it has started to send.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// The size of a message's type byte and length field.
const HEADER_LEN: usize = 5;
/// Maximum number of tablespaces, which is also the limit of restores.
const TABLESPACES_MAX: usize = 10_000;
/// Maximum number of warnings between two files, and of the bytes that are kept of each.
const WARNINGS_MAX: usize = 10_000;
const WARNING_LEN_MAX: usize = 2048;
/// The SQLSTATE with which the server ends a complete backup that contains damaged pages.
const DATA_CORRUPTED: &str = "XX001";

/// Builds the command. The backup includes its own WAL, so the server does not wait for it to be archived.
pub(super) fn command(version: PgVersion, label: &str, is_fast: bool, is_incremental: bool) -> String {
    let label = quote::replication_literal(label);
    if version >= PgVersion::V15 {
        let checkpoint = if is_fast { "fast" } else { "spread" };
        let incremental = if is_incremental { ", INCREMENTAL" } else { "" };
        format!(
            "BASE_BACKUP (LABEL {label}, CHECKPOINT '{checkpoint}', WAL, WAIT false, TABLESPACE_MAP, MANIFEST 'yes', \
             MANIFEST_CHECKSUMS 'CRC32C'{incremental})"
        )
    } else {
        let fast = if is_fast { "FAST" } else { "" };
        format!(
            "BASE_BACKUP LABEL {label} {fast} WAL NOWAIT TABLESPACE_MAP MANIFEST 'yes' MANIFEST_CHECKSUMS 'CRC32C'"
        )
    }
}

/// A message that matters to the receiver.
#[derive(Debug, PartialEq, Eq)]
enum Event {
    Row(Vec<Option<String>>),
    PartStart,
    Data(Bytes),
    Warning(String),
    Error { code: String, text: String },
    Ready,
}

/// A running backup. Reading from it yields the current part.
pub(super) struct BaseBackup {
    /// The position at which WAL replay begins.
    pub start: Lsn,
    pub timeline: TimelineId,
    /// The OIDs of the tablespaces, in the order of their archives.
    pub tablespaces: Vec<u32>,
    connection: ReplicationConnection,
    version: PgVersion,
    runtime: Handle,
    cancel: Arc<AtomicBool>,
    timeout: Duration,
    /// The unread bytes of the last data message.
    data: Bytes,
    /// The event that ended the current part.
    pending: Option<Event>,
    warnings: Vec<String>,
    /// The error behind a failed read.
    failure: Option<Fault>,
}

/// The server's report on a complete backup.
pub(super) struct BackupEnd {
    pub position: Lsn,
    pub timeline: TimelineId,
    /// Whether any page failed the server's checksum verification.
    pub has_damaged_pages: bool,
}

impl BaseBackup {
    /// Sends the command, and waits until the server has finished its checkpoint. Must run on a blocking thread of the
    /// runtime.
    pub fn start(
        mut connection: ReplicationConnection,
        settings: &ServerSettings,
        version: PgVersion,
        command: &str,
        cancel: Arc<AtomicBool>,
    ) -> Result<Self> {
        let runtime = Handle::current();
        runtime
            .block_on(connection.query(command))
            .map_err(server_failure)?;
        let mut this = Self {
            start: Lsn::ZERO,
            timeline: TimelineId::FIRST,
            tablespaces: Vec::new(),
            connection,
            version,
            runtime,
            cancel,
            timeout: CHECKPOINT_TIMEOUT,
            data: Bytes::new(),
            pending: None,
            warnings: Vec::new(),
            failure: None,
        };
        (this.start, this.timeline) = this.position_row().inspect_err(|_| {
            // A server that waits for a checkpoint would not notice a closed socket, and would keep its WAL sender.
            this.runtime.block_on(this.connection.cancel(settings));
        })?;
        this.timeout = SILENCE_TIMEOUT;
        // The last row has no OID, and stands for the data directory.
        loop {
            match this.next_event()? {
                Event::Row(row) if row.first() == Some(&None) => return Ok(this),
                Event::Row(row) if this.tablespaces.len() < TABLESPACES_MAX => {
                    this.tablespaces.push(parse_column(&row, 0)?);
                }
                other => return Err(unexpected(other, "a tablespace")),
            }
        }
    }

    /// Moves to the next part. The current one must have been read to its end.
    pub fn next_part(&mut self) -> Result<()> {
        match self.next_event()? {
            Event::PartStart if self.data.is_empty() => Ok(()),
            other => Err(unexpected(other, "the next part")),
        }
    }

    /// Reads the rest of the response, and closes the connection.
    pub fn finish(&mut self) -> Result<BackupEnd> {
        let (position, timeline) = self.position_row()?;
        let has_damaged_pages = match self.next_event()? {
            Event::Ready => false,
            Event::Error { code, .. } if code == DATA_CORRUPTED => true,
            other => return Err(unexpected(other, "the end of the backup")),
        };
        self.runtime.block_on(self.connection.close());
        Ok(BackupEnd {
            position,
            timeline,
            has_damaged_pages,
        })
    }

    /// Returns the warnings that arrived since the last call.
    pub fn take_warnings(&mut self) -> Vec<String> {
        std::mem::take(&mut self.warnings)
    }

    /// Returns the cause of a failed read, which an `io::Error` carries only as text.
    pub fn take_failure(&mut self) -> Option<Fault> {
        self.failure.take()
    }

    fn position_row(&mut self) -> Result<(Lsn, TimelineId)> {
        match self.next_event()? {
            Event::Row(row) => Ok((parse_column(&row, 0)?, parse_column(&row, 1)?)),
            other => Err(unexpected(other, "a WAL position")),
        }
    }

    /// Returns the next event other than a warning.
    fn next_event(&mut self) -> Result<Event> {
        if let Some(event) = self.pending.take() {
            return Ok(event);
        }
        loop {
            match decode(self.next_message()?, self.version)? {
                None => {}
                Some(Event::Warning(text)) if self.warnings.len() < WARNINGS_MAX => self.warnings.push(text),
                Some(event) => return Ok(event),
            }
        }
    }

    fn next_message(&mut self) -> Result<Bytes> {
        if let Some(message) = self.connection.buffered_message()? {
            return Ok(message);
        }
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                message = self.connection.receive() => message.map_err(server_failure),
                () = cancelled(&self.cancel) => {
                    Err(fault::interrupted("the job was cancelled or its lease expired"))
                }
                () = tokio::time::sleep(self.timeout) => Err(failure(ErrorKind::Timeout, "it stopped sending data")),
            }
        })
    }

    /// Receives data until some is available. Returns without any at the end of the part.
    fn fill(&mut self) -> Result<()> {
        while self.data.is_empty() {
            match self.next_event()? {
                Event::Data(data) => self.data = data,
                event @ (Event::PartStart | Event::Row(_)) => {
                    self.pending = Some(event);
                    break;
                }
                other => return Err(unexpected(other, "data")),
            }
        }
        Ok(())
    }
}

impl Read for BaseBackup {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Err(error) = self.fill() {
            let text = error.to_string();
            self.failure.get_or_insert(error);
            return Err(io::Error::other(text));
        }
        let len = buffer.len().min(self.data.len());
        self.data.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}

/// Decodes one complete message. Returns `None` if it needs no action.
fn decode(message: Bytes, version: PgVersion) -> Result<Option<Event>> {
    let is_one_stream = version >= PgVersion::V15;
    let body = message.slice(HEADER_LEN.min(message.len())..);
    Ok(match (message.first(), body.first()) {
        // The start of a `COPY` stream.
        (Some(b'H'), _) => (!is_one_stream).then_some(Event::PartStart),
        (Some(b'd'), _) if !is_one_stream => Some(Event::Data(body)),
        (Some(b'd'), Some(b'd')) => Some(Event::Data(body.slice(1..))),
        // A new archive, or the manifest.
        (Some(b'd'), Some(b'n' | b'm')) => Some(Event::PartStart),
        // A progress report.
        (Some(b'd'), Some(b'p')) => None,
        (Some(b'd'), _) => return Err(invalid_response("a data message has an unknown type")),
        // A notice, whose field M is the message.
        (Some(b'N'), _) => {
            let mut fields = body.split(|byte| *byte == 0);
            let text = fields
                .find_map(|field| field.strip_prefix(b"M"))
                .unwrap_or_default();
            let text = String::from_utf8_lossy(&text[..text.len().min(WARNING_LEN_MAX)]);
            Some(Event::Warning(text.into_owned()))
        }
        _ => match ServerMessage::parse(&message)? {
            ServerMessage::Row(row) => {
                let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
                Some(Event::Row(row.into_iter().map(|value| value.map(text)).collect()))
            }
            ServerMessage::Error { code, text } => Some(Event::Error { code, text }),
            ServerMessage::Ready => Some(Event::Ready),
            _ => None,
        },
    })
}

fn parse_column<T: FromStr>(row: &[Option<String>], index: usize) -> Result<T> {
    let value = row.get(index).and_then(|text| text.as_ref()?.parse().ok());
    value.ok_or_else(|| invalid_response("a column is missing or malformed"))
}

fn unexpected(event: Event, expected: &str) -> Fault {
    match event {
        Event::Error { code, text } => failure(
            kind_of(&SqlState::from_code(&code)),
            format!("it reports: {text}"),
        ),
        Event::Warning(text) => invalid_response(format!(
            "it has over {WARNINGS_MAX} warnings in a row, such as: {text}"
        )),
        _ => invalid_response(format!("{expected} was expected")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn message(kind: u8, body: &[u8]) -> Bytes {
        let len = (body.len() as u32 + 4).to_be_bytes();
        [&[kind], &len[..], body].concat().into()
    }

    #[test]
    fn parts_are_delimited_by_version() {
        let (old, new) = (PgVersion::V14, PgVersion::V15);
        let event = |kind, body: &[u8], version| decode(message(kind, body), version).unwrap();
        assert_eq!(event(b'H', &[0; 3], old), Some(Event::PartStart));
        assert_eq!(event(b'H', &[0; 3], new), None);
        assert_eq!(event(b'd', b"name", old), Some(Event::Data("name".into())));
        assert_eq!(event(b'd', b"nbase.tar\0\0", new), Some(Event::PartStart));
        assert_eq!(event(b'd', b"data", new), Some(Event::Data("ata".into())));
        assert!(decode(message(b'd', b"x"), new).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn data_never_exceeds_its_message(kind in "[HdNDEZc]", body: Vec<u8>, is_new: bool) {
            let version = if is_new { PgVersion::V15 } else { PgVersion::V13 };
            if let Ok(Some(Event::Data(data))) = decode(message(kind.as_bytes()[0], &body), version) {
                prop_assert!(body.ends_with(&data) && body.len() - data.len() == usize::from(is_new));
            }
        }
    }
}
