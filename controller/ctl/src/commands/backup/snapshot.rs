//! The commands `snapshot delete`, `undelete`, `hold` and `release`.

use crate::{
    cluster::{Cluster, Control, bytes_of, request_id},
    output::{Format, report_as, short_time, time},
    selector::resolve_id,
};
use holdfast_client::time;
use holdfast_core::{
    Result, SnapshotId,
    fault::{invalid, not_found},
    message,
};
use holdfast_proto::v1;
use serde::Serialize;

/// The result of deleting or undeleting a snapshot.
#[derive(Serialize)]
struct StateChange {
    snapshot: SnapshotId,
    state: &'static str,
    /// The time until which the deletion can be undone.
    undo_until: Option<String>,
}

pub(crate) async fn delete(cluster: &Cluster, text: &str, format: Format) -> Result<()> {
    let snapshot = resolve_snapshot(cluster, text).await?;
    let request = v1::DeleteSnapshotRequest {
        request_id: request_id(),
        snapshot: bytes_of(snapshot.as_bytes()),
    };
    let answer = cluster.call(Control::delete_snapshot, &request).await?;
    let changed = StateChange {
        snapshot,
        state: "deleted",
        undo_until: time(answer.undo_until),
    };
    let until = short_time(answer.undo_until);
    report_as(&changed, format, || {
        format!("snapshot {snapshot}: deleted; this can be undone until {until}\n")
    })?;
    message!("Undo: holdfastctl snapshot undelete {snapshot}");
    Ok(())
}

pub(crate) async fn undelete(cluster: &Cluster, text: &str, format: Format) -> Result<()> {
    let snapshot = resolve_snapshot(cluster, text).await?;
    let request = v1::UndeleteSnapshotRequest {
        request_id: request_id(),
        snapshot: bytes_of(snapshot.as_bytes()),
    };
    cluster.call(Control::undelete_snapshot, &request).await?;
    let changed = StateChange {
        snapshot,
        state: "visible",
        undo_until: None,
    };
    report_as(&changed, format, || {
        format!("snapshot {snapshot}: visible again\n")
    })
}

/// The reason and expiry time of a hold on a snapshot. An empty reason releases the hold.
#[derive(Default)]
pub(crate) struct Hold {
    pub(crate) reason: String,
    pub(crate) until: Option<u64>,
}

/// Parses the value of `--until`.
pub(crate) fn parse_hold_expiry(text: &str) -> Result<u64> {
    parse_time_option("--until", text)
}

/// Parses the value of a time option into Unix milliseconds.
pub(crate) fn parse_time_option(option: &str, text: &str) -> Result<u64> {
    let millis = time::parse(text)?.and_then(|time| u64::try_from(time.as_millisecond()).ok());
    millis.ok_or_else(|| {
        invalid(format!("{option} {text:?} is not a valid time"))
            .with_hint("use a time such as 2027-03-31T00:00:00Z, \"2027-03-31 14:00 CET\" or \"1 hour ago\"")
    })
}

/// The result of placing or releasing a hold.
#[derive(Serialize)]
struct HoldResult<'h> {
    snapshot: SnapshotId,
    hold: Option<&'h str>,
    until: Option<String>,
}

pub(crate) async fn hold(cluster: &Cluster, text: &str, hold: &Hold, format: Format) -> Result<()> {
    let snapshot = resolve_snapshot(cluster, text).await?;
    let until = hold.until.unwrap_or_default();
    let request = v1::HoldSnapshotRequest {
        request_id: request_id(),
        snapshot: bytes_of(snapshot.as_bytes()),
        reason: hold.reason.clone(),
        until,
    };
    cluster.call(Control::hold_snapshot, &request).await?;
    let held = HoldResult {
        snapshot,
        hold: Some(hold.reason.as_str()).filter(|reason| !reason.is_empty()),
        until: time(until),
    };
    report_as(&held, format, || match (held.hold, until) {
        (None, _) => format!("snapshot {snapshot}: released\n"),
        (Some(_), 0) => format!("snapshot {snapshot}: held until it is released\n"),
        (Some(_), until) => format!("snapshot {snapshot}: held until {}\n", short_time(until)),
    })
}

/// Resolves `text` to a snapshot ID. If `text` also names a source, the snapshot must belong to it, which catches a
/// typing error in either part.
pub(crate) async fn resolve_snapshot(cluster: &Cluster, text: &str) -> Result<SnapshotId> {
    let (source, snapshot) = resolve_id(cluster, text).await?;
    if let Some(source) = source {
        let found = cluster.snapshot(snapshot).await?;
        if found.source != source {
            let text = format!("snapshot {snapshot} belongs to {}, not to {source}", found.source);
            return Err(not_found(text));
        }
    }
    Ok(snapshot)
}
