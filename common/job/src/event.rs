//! The identifiers of events, and the names of the tables that they affect.

use crate::wal::{Lsn, Mark, TimelineId};
use holdfast_core::{SnapshotId, StreamId, StreamPosition};
use std::{fmt, str::FromStr};

/// Identifies an event by the point at which a restore must stop to exclude it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventId {
    /// `pg-TIMELINE-LSN-CHECK`: the first WAL record that is not replayed. The last two parts are hexadecimal.
    Postgres(TimelineId, Mark),
    /// `redis-STREAM-OFFSET`: the first command that is not replayed.
    Redis(StreamPosition),
    /// `files-SNAPSHOT`: the last snapshot that has the files.
    Files(SnapshotId),
    /// `tx-STREAM-OFFSET`: the commit of the first transaction of a logical stream that is not replayed.
    Transaction(StreamPosition),
}

impl EventId {
    /// Whether the event is a flush, which removes all keys of a database or a server.
    pub fn is_flush(self) -> bool {
        matches!(self, Self::Redis(_))
    }

    /// The position of the event, if it is in a stream other than WAL.
    pub fn stream_position(self) -> Option<StreamPosition> {
        match self {
            Self::Redis(position) | Self::Transaction(position) => Some(position),
            Self::Postgres(..) | Self::Files(_) => None,
        }
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Postgres(timeline, mark) => write!(f, "pg-{timeline}-{:X}-{:04X}", mark.lsn.0, mark.check),
            Self::Redis(position) => write!(f, "redis-{}-{}", position.stream.0, position.offset),
            Self::Files(snapshot) => write!(f, "files-{snapshot}"),
            Self::Transaction(position) => write!(f, "tx-{}-{}", position.stream.0, position.offset),
        }
    }
}

impl FromStr for EventId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let position = |stream: &str, offset: &str| {
            Some(StreamPosition {
                stream: StreamId(stream.parse().ok()?),
                offset: offset.parse().ok()?,
            })
        };
        let parse = || match *text.splitn(5, '-').collect::<Vec<_>>() {
            ["pg", timeline, lsn, check] => {
                let mark = Mark {
                    lsn: Lsn(u64::from_str_radix(lsn, 16).ok()?),
                    check: u16::from_str_radix(check, 16).ok()?,
                };
                Some(Self::Postgres(TimelineId::new(timeline.parse().ok()?)?, mark))
            }
            ["redis", stream, offset] => position(stream, offset).map(Self::Redis),
            ["tx", stream, offset] => position(stream, offset).map(Self::Transaction),
            ["files", snapshot] => snapshot.parse().ok().map(Self::Files),
            _ => None,
        };
        parse().ok_or("not a valid event ID; list the IDs with `holdfastctl events SOURCE`")
    }
}

impl<'de> serde::Deserialize<'de> for EventId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(serde::de::Error::custom)
    }
}

impl serde::Serialize for EventId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Splits `DATABASE.SCHEMA.TABLE` in SQL syntax into the database's plain name and `SCHEMA.TABLE`. Returns `None` for
/// any other number of parts.
pub fn split_database(name: &str) -> Option<(String, &str)> {
    let mut is_quoted = false;
    let mut dots = name.bytes().enumerate().filter(|(_, byte)| {
        is_quoted ^= *byte == b'"';
        *byte == b'.' && !is_quoted
    });
    let (Some((dot, _)), Some(_), None) = (dots.next(), dots.next(), dots.next()) else {
        return None;
    };
    let database = &name[..dot];
    let database = match database.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(inner) => inner.replace("\"\"", "\""),
        None => database.to_ascii_lowercase(),
    };
    Some((database, &name[dot + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_and_their_mutations_round_trip_or_are_refused() {
        for text in [
            "pg-2-A05000148-0F3A",
            "redis-1798538400000-4711",
            "tx-1798538400000-4711",
            "files-01MABV81M8ZESN5KP9YMR6D53X",
        ] {
            assert_eq!(text.parse::<EventId>().unwrap().to_string(), text);
            for index in 0..text.len() {
                for inserted in ["", "-", "0", "é", "99999999999999999999"] {
                    let mutated = [&text[..index], inserted, &text[index + 1..]].concat();
                    if let Ok(id) = mutated.parse::<EventId>() {
                        assert_eq!(id.to_string().parse(), Ok(id));
                    }
                }
            }
        }
        for text in ["", "pg-0-1-1", "pg-1-1", "pg-1-1-1-1", "redis-1", "files-x"] {
            assert!(text.parse::<EventId>().is_err(), "{text}");
        }
    }
}
