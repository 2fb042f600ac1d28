//! Messages of the physical replication protocol.
//!
//! Source: the PostgreSQL manual, "Streaming Replication Protocol" and "Message Formats".

use crate::error::{PgError, check_limit, malformed};
use holdfast_core::{UnixMillis, limits::PG_HISTORY_MAX};
use holdfast_job::wal::{Lsn, SystemId, TimelineId};

const ERROR_SUBJECT: &str = "a replication message";
/// Size of the type byte and the length field.
const HEADER_LEN: usize = 5;
/// Maximum message size: a timeline history, or 16 WAL pages of 64 KiB.
const MESSAGE_MAX: usize = PG_HISTORY_MAX + (2 << 20);
/// Maximum number of characters kept from each field of an error.
const TEXT_MAX: usize = 500;
/// Replication commands return at most four columns.
const COLUMNS_MAX: usize = 16;
/// 2000-01-01, the protocol's epoch.
const EPOCH: UnixMillis = 946_684_800_000;

/// A message from the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerMessage<'a> {
    /// An authentication step.
    Authentication(Authentication<'a>),
    /// The command or the connection failed.
    Error {
        /// The SQLSTATE.
        code: String,
        /// The message, with its detail and hint.
        text: String,
    },
    /// A result row; `None` is NULL.
    Row(Vec<Option<&'a [u8]>>),
    /// The server waits for a command.
    Ready,
    /// The command or the stream has ended.
    Done,
    /// A part of the WAL.
    Wal {
        /// The position of the first byte.
        start: Lsn,
        /// The end of the WAL that the server could send at that time.
        server_end: Lsn,
        /// The send time, by the server's clock.
        sent_at: UnixMillis,
        /// The WAL. It can cross a segment boundary.
        bytes: &'a [u8],
    },
    /// The server is alive.
    Keepalive {
        /// The end of the WAL that the server has sent.
        sent_end: Lsn,
        /// The send time, by the server's clock.
        sent_at: UnixMillis,
        /// Whether the server requests an immediate status update.
        wants_reply: bool,
    },
    /// A notice or description, which a receiver does not need.
    Other,
}

/// An authentication request or result from the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Authentication<'a> {
    /// Authentication succeeded.
    Ok,
    /// Requests the password in clear text.
    Password,
    /// Requests the password's MD5 hash with this salt.
    Md5([u8; 4]),
    /// Requests the first SCRAM-SHA-256 message.
    Scram,
    /// Requests the answer to this SCRAM challenge.
    ScramContinue(&'a [u8]),
    /// The server's SCRAM signature.
    ScramFinal(&'a [u8]),
    /// Another method, such as GSSAPI.
    Unsupported,
}

/// The result of `IDENTIFY_SYSTEM`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerIdentity {
    /// The PostgreSQL cluster's system identifier.
    pub system_id: SystemId,
    /// The server's current timeline.
    pub timeline: TimelineId,
    /// The end of its flushed WAL.
    pub position: Lsn,
}

impl<'a> ServerMessage<'a> {
    /// The length of the first message in `input`, or `None` until all of it has arrived.
    pub fn complete_len(input: &[u8]) -> Result<Option<usize>, PgError> {
        let Some([_, length @ ..]) = input.first_chunk::<HEADER_LEN>() else {
            return Ok(None);
        };
        // The length field counts itself, but not the type byte.
        let len = (u32::from_be_bytes(*length) as usize).saturating_add(1);
        check_limit(ERROR_SUBJECT, len, MESSAGE_MAX)?;
        if len < HEADER_LEN {
            return Err(malformed(ERROR_SUBJECT, "it is shorter than its header"));
        }
        Ok((len <= input.len()).then_some(len))
    }

    /// Parses exactly one message.
    pub fn parse(message: &'a [u8]) -> Result<Self, PgError> {
        if Self::complete_len(message)? != Some(message.len()) {
            return Err(malformed(ERROR_SUBJECT, "its length is wrong"));
        }
        let mut body = Reader(message);
        let [kind, ..] = body.array::<HEADER_LEN>()?;
        match kind {
            b'R' => parse_authentication(body).map(Self::Authentication),
            b'E' => Ok(parse_error(body.0)),
            b'D' => parse_row(body).map(Self::Row),
            b'Z' => Ok(Self::Ready),
            b'C' | b'c' => Ok(Self::Done),
            b'd' => parse_copy_data(body),
            // Backend key, notice, parameter status, row description and start of the copy stream.
            b'K' | b'N' | b'S' | b'T' | b'W' => Ok(Self::Other),
            _ => Err(malformed(ERROR_SUBJECT, "its type is unknown")),
        }
    }
}

impl ServerIdentity {
    /// Reads the command's only row.
    pub fn from_row(row: &[Option<impl AsRef<[u8]>>]) -> Result<Self, PgError> {
        let text = |index: usize| {
            let value = row.get(index).and_then(Option::as_ref);
            value
                .and_then(|bytes| std::str::from_utf8(bytes.as_ref()).ok())
                .ok_or(malformed(ERROR_SUBJECT, "a column of IDENTIFY_SYSTEM is missing"))
        };
        Ok(Self {
            system_id: text(0)?.parse()?,
            timeline: text(1)?.parse()?,
            position: text(2)?.parse()?,
        })
    }
}

/// Encodes a status update that reports `durable` as written, flushed and applied; zero confirms nothing.
///
/// With one position for all three, `remote_write` cannot acknowledge a commit early and `remote_apply` cannot hang.
pub fn standby_status(durable: Lsn, now: UnixMillis, wants_reply: bool) -> Vec<u8> {
    // A `CopyData` message of 38 bytes that contains a standby status update.
    let mut message = vec![b'd', 0, 0, 0, 38, b'r'];
    let micros = now.saturating_sub(EPOCH).saturating_mul(1000);
    for field in [durable.0, durable.0, durable.0, micros] {
        message.extend(field.to_be_bytes());
    }
    message.push(u8::from(wants_reply));
    message
}

/// The unread part of a message.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], PgError> {
        let (taken, rest) = self.0.split_at_checked(len).ok_or(TRUNCATED)?;
        self.0 = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], PgError> {
        self.take(N)?.first_chunk().copied().ok_or(TRUNCATED)
    }

    fn lsn(&mut self) -> Result<Lsn, PgError> {
        self.array().map(u64::from_be_bytes).map(Lsn)
    }

    fn time(&mut self) -> Result<UnixMillis, PgError> {
        let micros = i64::from_be_bytes(self.array()?);
        Ok(EPOCH.saturating_add_signed(micros / 1000))
    }
}

const TRUNCATED: PgError = malformed(ERROR_SUBJECT, "it is truncated");

fn parse_authentication(mut body: Reader<'_>) -> Result<Authentication<'_>, PgError> {
    Ok(match u32::from_be_bytes(body.array()?) {
        0 => Authentication::Ok,
        3 => Authentication::Password,
        5 => Authentication::Md5(body.array()?),
        10 if body
            .0
            .split(|byte| *byte == 0)
            .any(|name| name == b"SCRAM-SHA-256") =>
        {
            Authentication::Scram
        }
        11 => Authentication::ScramContinue(body.0),
        12 => Authentication::ScramFinal(body.0),
        _ => Authentication::Unsupported,
    })
}

fn parse_error(body: &[u8]) -> ServerMessage<'static> {
    let field = |wanted: u8| {
        let mut fields = body.split(|byte| *byte == 0);
        let value = fields.find_map(|field| field.strip_prefix(&[wanted]))?;
        Some(
            String::from_utf8_lossy(value)
                .chars()
                .take(TEXT_MAX)
                .collect::<String>(),
        )
    };
    // The message, detail and hint fields.
    let parts: Vec<String> = b"MDH".iter().copied().filter_map(field).collect();
    ServerMessage::Error {
        code: field(b'C').unwrap_or_default(),
        text: parts.join("; "),
    }
}

fn parse_row(mut body: Reader<'_>) -> Result<Vec<Option<&[u8]>>, PgError> {
    let count = usize::from(u16::from_be_bytes(body.array()?));
    check_limit("the columns of a replication result", count, COLUMNS_MAX)?;
    let mut columns = Vec::with_capacity(count);
    for _ in 0..count {
        columns.push(match u32::from_be_bytes(body.array()?) {
            // A length of -1 is NULL.
            u32::MAX => None,
            len => Some(body.take(len as usize)?),
        });
    }
    Ok(columns)
}

fn parse_copy_data(mut body: Reader<'_>) -> Result<ServerMessage<'_>, PgError> {
    match body.array::<1>()? {
        [b'w'] => {
            let (start, server_end, sent_at) = (body.lsn()?, body.lsn()?, body.time()?);
            if start.checked_add(body.0.len() as u64).is_none() {
                return Err(malformed(ERROR_SUBJECT, "its WAL ends beyond the last position"));
            }
            Ok(ServerMessage::Wal {
                start,
                server_end,
                sent_at,
                bytes: body.0,
            })
        }
        [b'k'] => Ok(ServerMessage::Keepalive {
            sent_end: body.lsn()?,
            sent_at: body.time()?,
            wants_reply: body.array::<1>()? != [0],
        }),
        _ => Err(malformed(ERROR_SUBJECT, "it is neither WAL nor a keepalive")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn message(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
        let body = parts.concat();
        [&[kind][..], &(body.len() as u32 + 4).to_be_bytes(), &body].concat()
    }

    #[test]
    fn wal_is_parsed_only_when_complete() {
        let fields = [16_u64, 99, 2_000].map(u64::to_be_bytes).concat();
        let wal = message(b'd', &[b"w", &fields, b"abc"]);
        for len in 0..wal.len() {
            assert_eq!(ServerMessage::complete_len(&wal[..len]), Ok(None));
            assert!(ServerMessage::parse(&wal[..len]).is_err());
        }
        let expected = ServerMessage::Wal {
            start: Lsn(16),
            server_end: Lsn(99),
            sent_at: EPOCH + 2,
            bytes: b"abc",
        };
        assert_eq!(ServerMessage::parse(&wal), Ok(expected));
    }

    #[test]
    fn impossible_lengths_are_refused_before_the_body_arrives() {
        assert!(ServerMessage::complete_len(b"d\xff\xff\xff\xff").is_err());
        assert!(ServerMessage::complete_len(b"d\0\0\0\x03").is_err());
    }

    #[test]
    fn errors_and_rows_are_parsed() {
        let refusal = message(b'E', &[b"SERROR\0C58P01\0Mremoved\0Hretry\0\0"]);
        let expected = ServerMessage::Error {
            code: "58P01".into(),
            text: "removed; retry".into(),
        };
        assert_eq!(ServerMessage::parse(&refusal), Ok(expected));

        let columns = message(
            b'D',
            &[b"\0\x04\0\0\0\x017\0\0\0\x012\0\0\0\x031/A\xff\xff\xff\xff"],
        );
        let Ok(ServerMessage::Row(columns)) = ServerMessage::parse(&columns) else {
            panic!("not a row");
        };
        let identity = ServerIdentity::from_row(&columns).unwrap();
        assert_eq!((identity.system_id, identity.timeline.get()), (SystemId(7), 2));
        assert_eq!((identity.position, columns[3]), (Lsn(0x1_0000_000a), None));
    }

    #[test]
    fn a_status_update_has_the_length_in_its_header() {
        let status = standby_status(Lsn(5), EPOCH + 1, true);
        let fields = [5_u64, 5, 5, 1_000].map(u64::to_be_bytes).concat();
        assert_eq!(status, message(b'd', &[b"r", &fields, &[1]]));
    }

    proptest! {
        #[test]
        fn no_body_causes_a_panic(kind in prop::sample::select(&b"REDZCdT"[..]), body: Vec<u8>) {
            for first in [&b""[..], &b"w"[..], &b"k"[..], &b"\0\x02"[..]] {
                let bytes = message(kind, &[first, &body]);
                prop_assert_eq!(ServerMessage::complete_len(&bytes), Ok(Some(bytes.len())));
                let _ = ServerMessage::parse(&bytes);
            }
        }
    }
}
