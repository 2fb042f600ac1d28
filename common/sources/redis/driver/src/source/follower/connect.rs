//! Opens the follower's replication link, and decides whether it continues the stream.

use super::{Attached, NewStream, StreamEnd, selection};
use holdfast_core::ErrorKind;
use holdfast_engine::follow::FollowerContext;
use holdfast_redis::{
    Client, ReadFrom, RedisError,
    guard::{LinkGuard, Payload},
    link::{self, Link},
    sentinel,
    upstream::{self, Monitor},
};

/// Selects a server and continues the stream at `end`. If that is impossible, begins a new stream at the server's
/// current offset, or fails if `is_backing_off`.
pub(super) fn attach_blocking(
    client: Client,
    read_from: ReadFrom,
    end: Option<&StreamEnd>,
    is_backing_off: bool,
    context: &FollowerContext,
) -> Result<Attached, RedisError> {
    let unavailable = |message: String| RedisError::new(ErrorKind::Unavailable, message);
    let mut upstream = selection::select_server(&client, read_from, end, context)?;
    let payload = if upstream::requires_replicas(&upstream.info) {
        Payload::CountedCommands
    } else {
        Payload::Commands
    };
    let address = upstream.connection.address().clone();
    let obstacle = end.and_then(|end| end.reason_not_to_continue(&upstream));
    let (id, offset, primary) = match (end, &obstacle) {
        (Some(end), None) => (end.replication_id.clone(), end.offset, None),
        (Some(end), _) if upstream.lags_behind(&end.replication_id, end.offset) => {
            return Err(unavailable(format!(
                "the replica {address} has not caught up with the journal"
            )));
        }
        (Some(end), Some(obstacle)) if is_backing_off => {
            let remedy = if end.has_unreplayable_command {
                "restrict commands with ACLs instead of rename-command"
            } else {
                "if this recurs, raise repl-backlog-size and client-output-buffer-limit for replicas"
            };
            return Err(unavailable(format!(
                "{obstacle}; a new stream is delayed, because the last one began recently; {remedy}"
            )));
        }
        // Begin a new stream. The server needs a backlog for that.
        _ => {
            // A replica forgets the earlier replication ID in a full synchronisation.
            let primary = match &upstream.primary {
                Some(primary) => client.connect(primary)?.info()?,
                None => upstream.info.clone(),
            };
            upstream.info = match upstream.info.number("repl_backlog_active") {
                0 => link::create_backlog(&client, &mut upstream.connection)?,
                _ => upstream.connection.info()?,
            };
            let info = &upstream.info;
            (
                info.text("master_replid").to_owned(),
                info.number("master_repl_offset"),
                Some(primary),
            )
        }
    };
    if payload == Payload::Commands {
        upstream.check_fallback()?;
    }
    let (monitor, info) = (Monitor::new(&upstream), upstream.info);
    // Do not attach to a primary at offset 0. `FAILOVER` promotes a replica whose acknowledged offset equals the
    // primary's. The agent always acknowledges 0, so it could be chosen.
    let link = if info.is_replica() || info.number("master_repl_offset") > 0 {
        if upstream.primary.is_some() {
            sentinel::hide(&mut upstream.connection)?;
        }
        let guard = LinkGuard::start(&client, &upstream.connection, payload)?;
        let link = Link::attach(upstream.connection, &id, offset)?;
        let refused = || unavailable(format!("{address} refused a partial resynchronisation"));
        Some((link.ok_or_else(refused)?, guard))
    } else {
        None
    };
    Ok(Attached {
        client,
        replication_id: link
            .as_ref()
            .map_or(info.text("master_replid"), |(link, _)| link.id.as_str())
            .to_owned(),
        link,
        monitor,
        address,
        is_replica: info.is_replica(),
        primary: upstream.primary,
        version: info.version()?,
        server_offset: info.number("master_repl_offset"),
        new_stream: primary.map(|primary| NewStream {
            offset,
            primary: Some(primary),
            reason: obstacle.unwrap_or_default(),
        }),
    })
}
