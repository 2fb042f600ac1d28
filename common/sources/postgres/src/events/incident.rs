//! The transactions of one incident, as `undo` needs them.

use holdfast_core::UnixMillis;
use holdfast_job::wal::{Lsn, TimelineId};
use std::{collections::BTreeMap, ops::RangeInclusive};

/// Related committed transactions of one database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Incident {
    /// The OID of the database.
    pub database_oid: u32,
    /// Its name at the time, without quotes. `None` if it is unknown or not UTF-8.
    pub database: Option<String>,
    /// The timeline that a recovery must follow.
    pub timeline: TimelineId,
    /// The system identifier of the cluster.
    pub system_id: u64,
    /// The ID of the first transaction.
    pub first_xid: u32,
    /// The number of transactions.
    pub transactions: u64,
    /// The time of the first commit, by the server's clock.
    pub began_at: UnixMillis,
    /// The time of the last commit.
    pub ended_at: UnixMillis,
    /// The transactions in the order of their commits. Empty for a dropped database.
    pub steps: Vec<Step>,
    /// Whether a transaction changed a system catalog, as DDL and `TRUNCATE` do.
    pub changes_schema: bool,
    /// Whether the incident is a `DROP DATABASE`.
    pub drops_database: bool,
    /// Whether similar incidents precede or follow it at regular intervals, like the runs of a job. Only those
    /// since the preceding backup are considered.
    pub is_recurring: bool,
    /// When a later transaction undid the incident.
    pub undone_at: Option<UnixMillis>,
    /// Warnings for the user.
    pub notes: Vec<String>,
}

/// Consecutive transactions of an incident. No other transaction that wrote to one of their tables committed between
/// them, except those in [`Selected::foreign`](crate::Selected::foreign).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The start of the first commit record.
    pub first: Lsn,
    /// The start of the last commit record.
    pub last: Lsn,
    /// For each file number, a superset of the heap blocks that the transactions wrote, in ascending order.
    pub files: BTreeMap<u32, Vec<RangeInclusive<u32>>>,
    /// The file numbers, as of before the step, of the tables that it dropped, truncated or rewrote, or whose columns
    /// it dropped or retyped.
    pub whole: Vec<u32>,
}

/// Why the transactions of an incident cannot be determined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unresolved {
    /// The scan did not reach a commit at this position.
    NotFound,
    /// A transaction began before the backup, so some of its changes were not seen.
    BeganBeforeBackup,
    /// A catalog change could not be followed.
    NamesLost,
    /// Other transactions interrupted the incident more than 1,000 times.
    TooManySteps,
}
