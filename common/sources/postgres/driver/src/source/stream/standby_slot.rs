//! Keeps a slot on a member's standby, so that it still has all WAL that is not stored if it is promoted.

use super::{
    patroni::{is_kept_by_patroni, patroni_finding},
    retention::Slot,
    slot::{AUXILIARY_NAME, ServerView, SlotState},
    temporary_slot::Holder,
};
use crate::source::connection::ReplicationConnection;
use holdfast_core::Result;
use holdfast_engine::follow::FollowerContext;
use holdfast_postgres::Lsn;
use holdfast_proto::node_role;
use std::time::Duration;
use tokio::time::timeout;

/// A promotion is noticed at most this much later while the controllers do not respond.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates the slot, or advances it to the end of the journal.
pub(super) async fn maintain(context: &FollowerContext, slot: &Slot, view: &ServerView) -> Result<()> {
    // Patroni advances a permanent slot of its own on every node, and would drop one that it does not know.
    if is_kept_by_patroni(view, &slot.name) || patroni_finding(view, &slot.name).is_some() {
        return Ok(());
    }
    if slot.needs_replacement(view) {
        let mut connection = ReplicationConnection::connect(&slot.settings, AUXILIARY_NAME).await?;
        let created = slot.ensure(&mut connection, view, Holder::Auxiliary).await;
        connection.close().await;
        return created.map(drop);
    }
    let SlotState::Retains(start) = view.slot_state else {
        return Ok(());
    };
    if view.is_slot_current() {
        return Ok(());
    }
    let replayed = Lsn(start.0 + view.retained_bytes);
    let Some(position) = stored_position(context)
        .await
        .map(|stored| stored.min(replayed))
        .filter(|position| *position > start)
    else {
        return Ok(());
    };
    if let Some(temporary) = slot.temporary() {
        temporary.advance(position);
        return Ok(());
    }
    let mut connection = ReplicationConnection::connect(&slot.settings, AUXILIARY_NAME).await?;
    let advanced = connection.report_once(Some(&slot.name), position, position).await;
    connection.close().await;
    advanced
}

/// The end of the journal, if the standby is on the timeline that is streamed.
async fn stored_position(context: &FollowerContext) -> Option<Lsn> {
    let cluster = timeout(CONTROLLER_TIMEOUT, context.cluster_source())
        .await
        .ok()?
        .ok()??;
    let own = context.node()?;
    let mut nodes = cluster.members.iter().filter_map(|member| member.node.as_ref());
    let is_streamed = nodes
        .any(|node| node.role == node_role::PRIMARY && !node.is_unfollowed && node.has_timeline_of(&own));
    is_streamed.then_some(Lsn(cluster.stored_position))
}
