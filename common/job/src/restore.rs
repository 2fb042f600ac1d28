//! Where a restore writes, and which state it restores. Both are resolved before anything is written.

use crate::wal::Lsn;
use holdfast_core::{UnixMillis, escape, exact_time};
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Destination {
    Directory {
        path: String,
    },
    File {
        path: String,
    },
    /// A running server, by its address or by its section in `agent.toml`.
    Server {
        name: String,
        /// Empty if the kind has no databases, or the server's configuration selects one.
        databases: Vec<String>,
    },
    /// The standard input of a command.
    Command,
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory { path } => write!(f, "directory {}", escape(path)),
            Self::File { path } => write!(f, "file {}", escape(path)),
            Self::Server { name, databases } => {
                let names = escape(&databases.join(", "));
                match databases.len() {
                    0 => write!(f, "server {}", escape(name)),
                    1 => write!(f, "database {names} on server {}", escape(name)),
                    _ => write!(f, "databases {names} on server {}", escape(name)),
                }
            }
            Self::Command => f.write_str("the command of --into-command"),
        }
    }
}

/// The state that a restore produces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Point {
    /// The snapshot alone, which finished at this time.
    Snapshot {
        time: Time,
    },
    Time {
        time: Time,
    },
    /// This time, or an earlier one if the stream does not reach it and the user has accepted that.
    AtMost {
        time: Time,
    },
    /// As far as the stored changes lead. They are known to reach `time`, and more may arrive before the replay ends.
    Latest {
        time: Option<Time>,
    },
    Lsn {
        lsn: Lsn,
    },
    Transaction {
        id: u64,
    },
    RestorePoint {
        name: String,
    },
    /// Just before an event, which occurred at this time.
    BeforeEvent {
        time: Option<Time>,
    },
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Snapshot { time } => write!(f, "{time}, the end of the snapshot"),
            Self::Time { time } => write!(f, "{time}"),
            Self::AtMost { time } => write!(f, "{time}, or earlier if the stream does not reach it"),
            Self::Latest { time: None } => f.write_str("latest"),
            Self::Latest { time: Some(time) } => write!(f, "latest, which is {time} or later"),
            Self::Lsn { lsn } => write!(f, "WAL position {lsn}"),
            Self::Transaction { id } => write!(f, "transaction {id}"),
            Self::RestorePoint { name } => write!(f, "restore point {}", escape(name)),
            Self::BeforeEvent { time: None } => f.write_str("just before the event"),
            Self::BeforeEvent { time: Some(time) } => write!(f, "just before the event of {time}"),
        }
    }
}

/// A recovery target, in the terms of the message `RecoverySpec`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobRecovery {
    /// The kind of target.
    pub target: String,
    /// The time, transaction ID, LSN or name.
    pub value: String,
    /// The timeline to follow.
    pub timeline: String,
    /// Whether the changes exactly at the target are included.
    pub inclusive: bool,
}

/// A time that is printed and serialised in RFC 3339.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Time(pub UnixMillis);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&exact_time(self.0))
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}
