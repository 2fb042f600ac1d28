//! Creates and drops logical replication slots, and runs the queries of the follower's own connections.

use holdfast_core::{ErrorKind, Fault, Result, SourceRef, fault};
use holdfast_driver_postgres::source::{LogicalConnection, slot_name};
use holdfast_dump::{Client, DumpError, Server};
use serde::de::DeserializeOwned;

/// How long the creation of a slot waits for each open transaction that has written. The server enforces it, so the
/// wait also ends if the agent is killed. No other session waits for the creation.
const CREATION_LOCK_TIMEOUT: &str = "SET lock_timeout = '30s'";
pub(super) const IN_USE: &str = "the replication slot is still in use by another connection";

/// Runs a query that returns one JSON value.
pub(super) async fn query<T: DeserializeOwned>(connection: &mut LogicalConnection, sql: &str) -> Result<T> {
    let row = connection.row(sql).await?;
    serde_json::from_str(row.first().map_or("", String::as_str))
        .map_err(|_| fault::unsupported("the server's answer is not understood"))
}

/// The server's system identifier and timeline.
pub(super) async fn identify(sender: &mut LogicalConnection) -> Result<(u64, u32)> {
    let identity = sender.identify().await?;
    Ok((identity.system_id.0, identity.timeline.get()))
}

/// Creates a slot, and returns the result of the command.
pub(super) async fn create(
    sender: &mut LogicalConnection,
    name: &str,
    is_permanent: bool,
) -> Result<Vec<String>> {
    let lifetime = if is_permanent { "" } else { "TEMPORARY" };
    sender.row(CREATION_LOCK_TIMEOUT).await?;
    let command =
        format!("CREATE_REPLICATION_SLOT {name} {lifetime} LOGICAL test_decoding NOEXPORT_SNAPSHOT");
    sender.row(&command).await.map_err(|error| {
        let advice = match error.kind {
            ErrorKind::Conflict | ErrorKind::Timeout => {
                "; it waits for open and prepared transactions that have written"
            }
            _ => "",
        };
        Fault::new(
            error.kind,
            format!("cannot create a replication slot: {error}{advice}"),
        )
    })
}

/// Creates a temporary slot as a stream does, and drops it.
pub(crate) async fn try_slot(server: &Server, database: &str) -> Result<()> {
    let mut sender = LogicalConnection::connect(server, database, true).await?;
    let name = format!("holdfast_trial_{}", std::process::id());
    let result = match create(&mut sender, &name, false).await {
        Ok(_) => sender
            .row(&format!("DROP_REPLICATION_SLOT {name}"))
            .await
            .map(drop),
        // The server waits for open transactions only after it has accepted the role and loaded the plugin.
        Err(error) if matches!(error.kind, ErrorKind::Conflict | ErrorKind::Timeout) => Ok(()),
        Err(error) => Err(error),
    };
    sender.close().await;
    result
}

/// A query that drops an unused slot. It returns `true`, `false` if there is no slot, or `null` if it is in use.
pub(super) fn drop_query(source: &SourceRef) -> String {
    format!(
        "SELECT coalesce((SELECT CASE WHEN active THEN 'null' WHEN pg_drop_replication_slot(slot_name)::text = '' THEN 'true' END \
         FROM pg_replication_slots WHERE slot_name = '{}'), 'false')",
        slot_name(source)
    )
}

/// Drops the slot of a source, from any database of its server. Returns whether it existed. Blocks.
///
/// # Errors
/// `Conflict` while a connection uses the slot, or the failure of the query.
pub fn drop_slot(client: &Client, source: &SourceRef) -> holdfast_dump::Result<bool> {
    let dropped: Option<bool> = client.query(&drop_query(source))?;
    dropped.ok_or_else(|| DumpError::conflict(IN_USE))
}
