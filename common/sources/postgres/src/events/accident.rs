//! The results of a scan.

use holdfast_core::UnixMillis;
use holdfast_job::wal::Mark;
use serde::{Deserialize, Serialize};

/// A committed transaction, or an interrupted `DROP DATABASE`, that probably destroyed data by mistake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Accident {
    /// The first record that must not be replayed.
    pub stop: Mark,
    /// The transaction's ID, or 0 if a crash ended it.
    pub xid: u32,
    /// The time of its end, by the server's clock. After a crash, that of the last commit, or 0 if the scan saw none.
    pub at: UnixMillis,
    /// What the transaction did, the most severe first. Never empty.
    pub damage: Vec<Damage>,
}

/// What one transaction, or an incident of several transactions, did.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The first record that must not be replayed.
    pub stop: Mark,
    /// The ID of the first transaction, or 0 if a crash ended it.
    pub xid: u32,
    /// The time of the first commit, as in [`Accident::at`].
    pub at: UnixMillis,
    /// The time of the last commit.
    pub ended_at: UnixMillis,
    /// The number of transactions.
    pub transactions: u64,
    /// If a summary of several transactions has this `stop`, it includes this transaction.
    pub incident: Mark,
    /// The likely losses, the most severe first.
    pub damage: Vec<Damage>,
    /// All other changes. This and `damage` are never both empty.
    pub lesser: Vec<Damage>,
}

/// What happened to one table, column or database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    /// The operation.
    pub kind: DamageKind,
    /// `DATABASE`, `DATABASE.SCHEMA.TABLE` or that with a column, as before the transaction and in the server's
    /// encoding. Each part is quoted as in SQL. A part whose name is unknown is given by its number, such as
    /// `(schema 16390)`.
    pub name: Vec<u8>,
    /// The exact number of deleted or updated rows, or the planner's estimate for a dropped or truncated table.
    pub rows: Option<u64>,
    /// The approximate size of a dropped or truncated table without its indexes, or of a database.
    pub bytes: Option<u64>,
}

/// An operation, in the order in which it is listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DamageKind {
    /// `DROP DATABASE`.
    DropDatabase,
    /// `DROP TABLE`, or a command that drops tables, such as `DROP SCHEMA … CASCADE`.
    DropTable,
    /// `TRUNCATE`.
    Truncate,
    /// Many deleted rows.
    Delete,
    /// Many updated rows.
    Update,
    /// `ALTER TABLE … DROP COLUMN`.
    DropColumn,
    /// `ALTER TABLE … ALTER COLUMN … TYPE`, with a conversion that may lose information.
    ChangeType,
    /// Inserted rows. Only in [`Summary::lesser`].
    Insert,
    /// Any other change of a system catalog. Only in [`Summary::lesser`].
    SchemaChange,
}
