//! Table columns of the client library's records.

use super::{JournalFileRow, SnapshotRow, Stats, TestSummaryRow};
use crate::output::{bytes, columns, short_time, time};

columns! {
    row: SnapshotRow, list = "SnapshotList", name = row.id;
    let partial = if row.partial { ", partial" } else { "" };
    let suspect = if row.anomaly.is_some() { ", suspect" } else { "" };
    let damaged = if row.damaged { ", damaged" } else { "" };
    let held = if row.hold.is_some() { ", held" } else { "" };
    let stat_cell = |show: fn(&Stats) -> String| row.stats.as_ref().map_or_else(|| "?".into(), show);

    "ID" => row.id,
    "SOURCE" => row.source,
    // Show the exact time, because users copy it into `SOURCE@TIME`.
    "FINISHED" => time(row.finished_millis).unwrap_or_else(|| "-".into()),
    "STATE" => format!("{}{partial}{suspect}{damaged}{held}", row.state),
    "SIZE" => stat_cell(|stats| bytes(stats.bytes)),
    "FILES" => stat_cell(|stats| stats.files.to_string()),
    "LABEL" => row.label.as_deref().unwrap_or("-"),
    wide:
    "SEQUENCE" => row.sequence,
    "STORED" => stat_cell(|stats| bytes(stats.bytes_stored)),
    "UNREADABLE" => stat_cell(|stats| stats.unreadable.to_string()),
    "VAULT" => row.vault,
    "TESTED" => row.last_test.as_ref().map_or_else(|| "-".into(), TestSummaryRow::short),
}

columns! {
    row: JournalFileRow, list = "JournalFileList", name = row.name;

    "NAME" => row.name,
    "SIZE" => bytes(row.bytes),
    "ARCHIVED" => short_time(row.kept_millis),
    "DIVERGENT" => if row.divergent == 0 { "-".into() } else { row.divergent.to_string() },
    wide:
    "PAGE" => row.page,
}
