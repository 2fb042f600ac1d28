//! Job parameters and results with the same fields in the protocol and in the catalog. Each record converts from
//! and to the message of the same name in types.proto, which documents the fields.
//!
//! The catalog stores and hashes these records, and `holdfastctl` prints several of them as JSON. The names, order and
//! serde attributes of their fields must therefore not change. The conversions neither validate nor truncate.

use holdfast_core::UnixMillis;
use holdfast_proto::v1;
use serde::{Deserialize, Serialize};

fn is_zero(value: &u64) -> bool {
    *value == 0
}

/// Defines records and their conversions. A field that only the record or only the message has is a compile error.
macro_rules! records {
    ($(
        $(#[$attribute:meta])*
        pub struct $name:ident { $($(#[$field_attribute:meta])* pub $field:ident: $kind:ty,)* }
    )*) => {$(
        $(#[$attribute])*
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        pub struct $name { $($(#[$field_attribute])* pub $field: $kind,)* }

        records!(@convert v1::$name => $name, $($field)*);
        records!(@convert $name => v1::$name, $($field)*);
    )*};
    (@convert $from:ty => $to:ty, $($field:ident)*) => {
        impl From<$from> for $to {
            fn from(value: $from) -> Self {
                Self { $($field: Convert::convert(value.$field),)* }
            }
        }

        impl Convert<$to> for $from {
            fn convert(self) -> $to {
                self.into()
            }
        }
    };
}

records! {
    /// Statistics of one backup.
    #[derive(Copy, Default)]
    pub struct RunStats {
        pub files: u64,
        pub dirs: u64,
        pub symlinks: u64,
        /// Devices and FIFOs.
        pub others: u64,
        pub skipped: u64,
        pub bytes: u64,
        pub files_unchanged: u64,
        pub bytes_read: u64,
        pub chunks_new: u64,
        pub bytes_new: u64,
        pub bytes_stored: u64,
        pub files_vanished: u64,
        pub files_changing: u64,
        pub unreadable: u64,
        pub packs: u64,
    }

    /// Options of a file restore, mostly about existing files in the target.
    pub struct RestoreOptions {
        /// Only report the restore plan.
        pub dry_run: bool,
        /// Keep files that have changed since the snapshot.
        pub keep_newer: bool,
        /// Keep all existing files.
        pub only_missing: bool,
        /// Overwrite large files in place.
        pub overwrite: bool,
        /// Start even if there appears to be too little free space.
        pub no_space_check: bool,
        /// The snapshot path whose contents are restored directly into the target; empty if none is stripped.
        pub strip_prefix: String,
    }

    /// A PostgreSQL recovery target, which the agent validates.
    pub struct RecoverySpec {
        /// `latest`, `immediate`, `time`, `xid`, `lsn` or `name`.
        pub target: String,
        /// The time, transaction ID, LSN or restore point name; otherwise empty.
        pub value: String,
        pub timeline: String,
    }

    /// The point at which PostgreSQL recovery ended.
    pub struct Recovered {
        pub lsn: String,
        pub timeline: u32,
        pub last_commit_at: UnixMillis,
        pub reason: String,
    }

    /// The result of one check in a test restore.
    pub struct TestCheck {
        pub name: String,
        /// `ok`, `findings` or `not-run`.
        pub state: String,
        pub detail: String,
    }

    /// The row count of a table.
    pub struct TableRows {
        pub database: String,
        pub table: String,
        pub rows: u64,
    }

    /// The result of restoring a PostgreSQL cluster.
    pub struct ClusterReport {
        pub dir: String,
        pub complete: bool,
        pub system_id: u64,
        pub server_version: String,
        pub tablespaces: Vec<RestoredTablespace>,
        /// The directory to which the previous WAL was moved; empty if there was none.
        pub wal_aside: String,
        pub recovery: Option<ClusterRecovery>,
        pub server: Option<StartedServer>,
        pub damaged_count: u64,
        pub damaged: Vec<DamagedBlock>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub replayed: Option<ReplayedWal>,
        /// The bytes that an instant restore fetches after the server has started.
        #[serde(default, skip_serializing_if = "is_zero")]
        pub deferred_bytes: u64,
    }

    /// How recent a restored PostgreSQL cluster is after WAL replay.
    #[derive(Copy)]
    pub struct ReplayedWal {
        /// The latest time up to which the restored cluster is known to have every commit.
        pub until: UnixMillis,
        pub backup_started_at: UnixMillis,
        pub from_standby: bool,
    }

    /// A tablespace and the directory to which it was restored.
    pub struct RestoredTablespace {
        pub oid: u32,
        pub name: String,
        pub dir: String,
    }

    /// The WAL that a restored server replays when it starts.
    pub struct ClusterRecovery {
        pub timeline: u32,
        /// The last available WAL segment; empty if there is none.
        pub reaches: String,
        pub wal_files: u64,
        pub wal_bytes: u64,
        /// Unarchived segments after the recovery target; empty if there are none.
        pub missing: String,
        /// Segments that only the replaced PostgreSQL cluster had, and that this recovery uses.
        pub taken_over: Vec<String>,
        /// Other unarchived segments of the replaced cluster, which this recovery does not use.
        pub left_aside: Vec<String>,
    }

    /// The state of the server that was started after the restore.
    pub struct StartedServer {
        pub state: String,
        pub recovered: Option<Recovered>,
        pub log: String,
    }

    /// A block that had a checksum error when the PostgreSQL cluster was backed up.
    pub struct DamagedBlock {
        pub file: String,
        pub block: u64,
    }
}

impl TestCheck {
    /// The state of a check that could not be run.
    pub const NOT_RUN: &'static str = "not-run";
}

/// Converts a field. Unlike `Into`, it also converts the contents of a `Vec` or an `Option`.
trait Convert<T> {
    fn convert(self) -> T;
}

impl<A: Convert<B>, B> Convert<Vec<B>> for Vec<A> {
    fn convert(self) -> Vec<B> {
        self.into_iter().map(A::convert).collect()
    }
}

impl<A: Convert<B>, B> Convert<Option<B>> for Option<A> {
    fn convert(self) -> Option<B> {
        self.map(A::convert)
    }
}

/// A type that is the same in messages and records.
trait Scalar {}

impl Scalar for bool {}
impl Scalar for u32 {}
impl Scalar for u64 {}
impl Scalar for String {}

impl<T: Scalar> Convert<T> for T {
    fn convert(self) -> T {
        self
    }
}
