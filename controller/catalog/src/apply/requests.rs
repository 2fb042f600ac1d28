//! Deduplicates requests: a retry receives the original reply and is not executed again.

use crate::{
    command::{Proposal, Reply},
    error::{Refusal, Result},
    keys,
    kv::{Read, Txn, encode},
};
use holdfast_core::{ErrorKind, RequestId, UnixMillis, limits};
use serde::{Deserialize, Serialize};

/// Maximum number of expired requests that one entry removes. An entry adds at most one, so they do not accumulate.
const REMOVED_PER_ENTRY: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Request {
    id: RequestId,
    at: UnixMillis,
    // Hash of the actor and the command. Using one ID for two different requests is a client bug.
    asked: [u8; 32],
    reply: Reply,
}

/// Returns the reply to an earlier attempt of this request, if there was one.
pub(super) fn earlier_reply<R: Read>(txn: &Txn<'_, R>, proposal: &Proposal) -> Result<Option<Reply>> {
    let Some(id) = proposal.request else {
        return Ok(None);
    };
    let Some(request) = txn.record::<Request>(&keys::request(id))? else {
        return Ok(None);
    };
    if request.asked != request_hash(proposal)? {
        let text =
            format!("request ID {id} was used for a different request; use a unique ID for each request");
        return Ok(Some(Reply::Refused(Refusal::new(ErrorKind::Conflict, text))));
    }
    Ok(Some(request.reply))
}

/// Records the reply to a request, and removes expired records. A refusal is not recorded, because it changed nothing
/// and the request may be retried.
pub(super) fn record_reply<R: Read>(
    txn: &mut Txn<'_, R>,
    now: UnixMillis,
    proposal: &Proposal,
    reply: &Reply,
) -> Result<()> {
    remove_expired(txn, now)?;
    let Some(id) = proposal.request else { return Ok(()) };
    if matches!(reply, Reply::Refused(_)) {
        return Ok(());
    }
    txn.put(
        keys::request(id),
        &Request {
            id,
            at: now,
            asked: request_hash(proposal)?,
            reply: reply.clone(),
        },
    )?;
    txn.put(keys::request_by_time(now, id), &id)
}

fn remove_expired<R: Read>(txn: &mut Txn<'_, R>, now: UnixMillis) -> Result<()> {
    let retention_ms = u64::try_from(limits::REQUEST_MEMORY.as_millis()).unwrap_or(u64::MAX);
    let oldest_kept = now.saturating_sub(retention_ms);
    for (key, value) in txn.page(&[keys::REQUEST_BY_TIME], None, REMOVED_PER_ENTRY)? {
        // The key is a one-byte prefix, the time of the request as a big-endian `u64`, and its ID.
        let at = key
            .get(1..9)
            .and_then(|bytes| bytes.try_into().ok())
            .map_or(0, u64::from_be_bytes);
        if at >= oldest_kept {
            break;
        }
        let id: RequestId = crate::kv::decode(&value)?;
        txn.delete(key);
        txn.delete(keys::request(id));
    }
    Ok(())
}

fn request_hash(proposal: &Proposal) -> Result<[u8; 32]> {
    // The time, the trace and the IDs that a node generates for the command differ between retries. Only the kind of
    // command and the client's parameters are therefore hashed; see `Command::client_part`.
    Ok(*blake3::hash(&encode(&(&proposal.actor, proposal.command.client_part()))?).as_bytes())
}
