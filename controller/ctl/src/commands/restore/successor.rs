//! Tells a restore where the data of its source or group is backed up since a recovery.

use crate::{
    address::{Address, At, parse_at},
    cli::RestoreArgs,
    cluster::{Cluster, Control},
};
use holdfast_core::{
    ErrorKind, Name, Result, SourceRef, UnixMillis, escape,
    fault::{conflict, invalid},
    message,
};
use holdfast_proto::v1;
use holdfast_restore::latest::End;

/// Warns if another source has newer backups of the requested data.
pub(super) async fn warn(cluster: &Cluster, address: &Address, args: &RestoreArgs) -> Result<()> {
    let target = args.target.at.as_deref().and_then(|text| parse_at(text).ok());
    let at = match (address.at, target) {
        (At::Snapshot(_), _) => return Ok(()),
        (_, Some(At::Time(at))) | (At::Time(at), _) => Some(at),
        _ => None,
    };
    let source = &address.source;
    if let Some(successor) = find(cluster, source.to_string(), String::new(), at).await? {
        message!(
            "warning: {} replaced {source} after a recovery, and has the newer backups",
            escape(&successor)
        );
    }
    Ok(())
}

/// Refuses to restore the latest state of a source that has ended, because that state is not current.
pub(super) async fn refuse_ended(cluster: &Cluster, address: &Address, args: &RestoreArgs) -> Result<()> {
    if args.target.names_point() || args.before.is_some() {
        return Ok(());
    }
    refuse_latest_of_ended(cluster, address).await
}

pub(crate) async fn refuse_latest_of_ended(cluster: &Cluster, address: &Address) -> Result<()> {
    if address.at != At::Latest {
        return Ok(());
    }
    let source = &address.source;
    let ended = ask(cluster, source.to_string(), String::new(), None).await?.ended;
    if ended.is_empty() {
        return Ok(());
    }
    let text = format!(
        "{source} has ended, because {}; nothing was restored",
        escape(&ended)
    );
    Err(conflict(text).with_hint(format!(
        "restore the source that has the current data, or name a time or a snapshot: holdfastctl get snapshots {source}"
    )))
}

/// Why a source has ended, if it has.
pub(crate) async fn end_of(cluster: &Cluster, source: &SourceRef) -> Result<Option<End>> {
    let response = ask(cluster, source.to_string(), String::new(), None).await?;
    let end = (response.successor.parse::<SourceRef>()).map_or(End::Withdrawn, End::ReplacedBy);
    Ok((!response.ended.is_empty()).then_some(end))
}

/// Returns the group that has the backups of `name` for the time `at`.
pub(super) async fn group(
    cluster: &Cluster,
    name: Name,
    at: Option<UnixMillis>,
    args: &RestoreArgs,
) -> Result<Name> {
    let Some(successor) = find(cluster, String::new(), name.to_string(), at).await? else {
        return Ok(name);
    };
    let successor: Name = successor.parse().map_err(invalid)?;
    // The number of a run belongs to the named group.
    if args.run.is_some() {
        message!("warning: group {successor} replaced {name} after a recovery, and has the newer backups");
        return Ok(name);
    }
    message!("note: group {successor} replaced {name} after a recovery, and is restored instead");
    Ok(successor)
}

pub(super) async fn find(
    cluster: &Cluster,
    source: String,
    group: String,
    at: Option<UnixMillis>,
) -> Result<Option<String>> {
    let response = ask(cluster, source, group, at).await?;
    for note in &response.notes {
        message!("warning: {}", escape(note));
    }
    Ok(Some(response.successor).filter(|name| !name.is_empty()))
}

async fn ask(
    cluster: &Cluster,
    source: String,
    group: String,
    at: Option<UnixMillis>,
) -> Result<v1::FindSuccessorResponse> {
    let at = at.map_or(0, |at| at.max(1));
    let request = v1::FindSuccessorRequest { source, group, at };
    match cluster.call(Control::find_successor, &request).await {
        // The restore itself reports a source that it cannot read.
        Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Denied) => Ok(Default::default()),
        response => response,
    }
}
