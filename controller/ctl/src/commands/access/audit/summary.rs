//! Descriptions of whole audit logs.

use crate::output::{self, columns};
use holdfast_core::{ClusterId, Fault, UnixMillis, fault::not_found};
use holdfast_net::audit::Head;
use serde::Serialize;

/// What is known about a log before its records are read.
#[derive(Clone)]
pub(super) struct Summary {
    /// The name of the log in messages.
    pub name: String,
    /// The cluster that recorded it.
    pub cluster: ClusterId,
    pub head: Head,
    pub last_at: UnixMillis,
    /// A controller's signature of `cluster` and `head`. Older controllers send none.
    pub signature: Option<String>,
}

pub(super) fn unknown_log(number: u32) -> Fault {
    not_found(format!("there is no audit log {number}")).with_hint("holdfastctl audit logs")
}

/// A log in its stable JSON form.
#[derive(Serialize)]
pub(super) struct LogRow {
    log: u32,
    cluster: ClusterId,
    records: u64,
    last_at: Option<String>,
    #[serde(skip)]
    last_millis: UnixMillis,
}

impl LogRow {
    pub(super) fn new(log: u32, cluster: ClusterId, records: u64, last_millis: UnixMillis) -> Self {
        Self {
            log,
            cluster,
            records,
            last_at: output::time(last_millis),
            last_millis,
        }
    }
}

columns! {
    row: LogRow, list = "AuditLogList", name = row.log;

    "LOG" => row.name(),
    "CLUSTER" => row.cluster,
    "RECORDS" => row.records,
    "LAST RECORD" => output::short_time(row.last_millis),
}
