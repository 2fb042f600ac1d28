//! Selects the server that a follower reads from.

use super::StreamEnd;
use holdfast_core::HasKind as _;
use holdfast_engine::follow::FollowerContext;
use holdfast_net::durable;
use holdfast_redis::{
    Client, ReadFrom, RedisError, replicas,
    upstream::{Upstream, requires_replicas},
};

/// A file in the follower's directory that shows that no server relies on the agent for `min-replicas-to-write`. Version
/// 0.3.0 advised raising that setting for the agent, so ending one of its streams could make the server refuse writes.
const UNCOUNTED_MARKER: &str = "uncounted";

/// Selects the server to read from. If the preferred replica cannot continue the stream at `end`, the primary is tried,
/// because its backlog may reach further back.
pub(super) fn select_server(
    client: &Client,
    read_from: ReadFrom,
    end: Option<&StreamEnd>,
    context: &FollowerContext,
) -> Result<Upstream, RedisError> {
    let continues =
        |upstream: &Upstream| end.is_some_and(|end| end.reason_not_to_continue(upstream).is_none());
    let upstream = Upstream::select(client, read_from)?;
    // The replicas also count if the server is refused below, as it is once it sets `min-replicas-to-write` for them.
    context.report_standbys(replicas::of(&upstream.info));
    let marker = context.dir.join(UNCOUNTED_MARKER);
    if !marker.exists() {
        let is_chosen = upstream.primary.is_none() || read_from == ReadFrom::Primary;
        if end.is_some() && is_chosen && requires_replicas(&upstream.info) {
            return Ok(upstream);
        }
        durable::write(&marker, b"", durable::PRIVATE_FILE)
            .map_err(|error| RedisError::new(error.kind(), error.to_string()))?;
    }
    upstream.check_fallback()?;
    if read_from == ReadFrom::PreferReplica
        && end.is_some()
        && !continues(&upstream)
        && upstream.primary.is_some()
        && upstream.info.is_replica()
        && let Ok(primary) = Upstream::select(client, ReadFrom::Primary)
        && continues(&primary)
        && primary.check_fallback().is_ok()
    {
        return Ok(primary);
    }
    Ok(upstream)
}
