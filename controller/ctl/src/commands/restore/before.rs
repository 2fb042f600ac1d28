//! Translates `--before EVENT` into a recovery target or a snapshot.

use crate::{
    address::{Address, At},
    cli::RestoreArgs,
    cluster::Cluster,
};
use holdfast_client::{
    events::{RestoreStop, database_of, wal_stop},
    restore::RestoreLayout,
};
use holdfast_core::{Result, SourceRef, UnixMillis, fault::invalid, shell};
use holdfast_driver_dump::client as logical;
use holdfast_job::event::EventId;
use std::sync::Arc;

/// Replaces `--before` with the equivalent options. An event in a stream has none, so it is kept for the selection of
/// the replay.
pub(super) async fn resolve(cluster: &Cluster, address: &mut Address, args: &mut RestoreArgs) -> Result<()> {
    let Some(event) = args.before else {
        return Ok(());
    };
    let is_whole = args.files.paths.is_empty() && args.files.layout == RestoreLayout::Auto;
    match event {
        EventId::Files(_) if address.at != At::Latest => {
            return Err(invalid(
                "this event selects the snapshot, so SOURCE@SNAPSHOT and SOURCE@TIME do not apply",
            ));
        }
        EventId::Files(snapshot) => address.at = At::Snapshot(snapshot),
        _ if !is_whole => {
            return Err(invalid(
                "--path and --layout files replay no changes, so they cannot be used with this event",
            ));
        }
        EventId::Postgres(_, mark) => {
            let RestoreStop { stop, timeline, base } = wal_stop(cluster, &address.source, event).await?;
            if let Some(base) = base.filter(|_| address.at == At::Latest) {
                address.at = At::Snapshot(base);
            }
            if let Some(at) = stop.committed_at {
                Box::pin(refuse_other_database(cluster, &address.source, (event, at), args)).await?;
            }
            if !args.dump.table.is_empty() && args.dump.rename.is_none() {
                cluster.notices.note(format!(
                    "--table does not distinguish the event's changes from later ones; to revert only the event, in all \
                     its tables, use `holdfastctl undo {} {event} --into URL`",
                    address.source
                ));
            }
            args.target.lsn = Some(mark.lsn.to_string());
            args.target.event_time = stop.committed_at;
            args.target.exclusive = true;
            args.target.timeline = Some(timeline);
            if stop.is_prepared && args.server.into.is_none() {
                cluster.notices.warn(
                    "the event is a prepared transaction, which will still hold its locks in the restored cluster; \
                     find it in pg_prepared_xacts, and run ROLLBACK PREPARED"
                        .into(),
                );
            }
        }
        _ => return Ok(()),
    }
    args.before = None;
    Ok(())
}

/// Refuses a table restore whose database comes only from `--into` and is not that of the event. It would roll back an
/// intact table of the same name.
async fn refuse_other_database(
    cluster: &Cluster,
    source: &SourceRef,
    (event, at): (EventId, UnixMillis),
    args: &RestoreArgs,
) -> Result<()> {
    if args.dump.table.is_empty() || args.server.into.is_none() || args.server.database.is_some() {
        return Ok(());
    }
    let request = super::by_kind::Request::from(args);
    let restorer = logical::restorer(&request.for_driver("postgres", Arc::default()))?;
    let Some(selected) = restorer.into.and_then(|server| server.database) else {
        return Ok(());
    };
    match database_of(cluster, source, event, at).await? {
        Some(database) if database != selected => Err(invalid(format!(
            "event {event} is in database {database:?}, but --into selects database {selected:?}"
        ))
        .with_hint(format!(
            "name database {} in --into; to restore a table of another database, specify --database",
            shell::word(&database)
        ))),
        _ => Ok(()),
    }
}
