//! Records on which full read each increment builds, and marks the increments that may have missed a change.
//!
//! An *increment* reads only the data that its source's log names, and takes the rest from its parent. A change that it
//! misses is therefore absent from all later increments too.

use super::shortfalls;
use crate::{
    apply::{Context, Outcome},
    command::NewSnapshot,
    keys,
    kv::Read,
    model::{Anomalies, Incident, Session, Snapshot},
    query::Queries,
};
use holdfast_core::{SourceRef, limits};
use holdfast_policy::{Anomaly, History};

/// Links a new increment to its full read, or opens an incident if a new full read has found a missed change.
///
/// The affected snapshots follow from the catalog's own records, so that an agent cannot discredit any others.
pub(super) fn record<R: Read>(
    cx: &mut Context<'_, '_, R>,
    session: &Session,
    snapshot: &mut Snapshot,
    details: &NewSnapshot,
) -> Outcome<()> {
    let parent = (session.parent).filter(|_| details.is_increment || details.found_missed_changes);
    let Some(parent) = parent.map(|id| cx.txn.snapshot(id)).transpose()?.flatten() else {
        return Ok(());
    };
    let full_read = parent.full_read;
    if details.is_increment {
        snapshot.full_read = if full_read == 0 {
            parent.sequence
        } else {
            full_read
        };
        return Ok(());
    }
    if full_read == 0 {
        return Ok(());
    }
    let source = &snapshot.source;
    mark_increments(cx, source, full_read)?;
    let last_good = cx.txn.find_snapshot(source, |earlier| {
        earlier.sequence <= full_read && earlier.anomaly.is_none() && !earlier.partial
    })?;
    let incident = Incident {
        anomaly: Anomaly::MissedChanges,
        since: snapshot.finished_at,
        last_good: last_good.map(|good| good.id),
    };
    shortfalls::update(cx, source, |shortfall| {
        if shortfall.has_missed_changes() {
            return;
        }
        let state = shortfall.anomalies.get_or_insert_with(|| Anomalies {
            history: History::default(),
            incidents: Vec::new(),
        });
        // Assessments remove incidents only from the end, so this one remains until an operator accepts it.
        state.incidents.insert(0, incident);
    })
}

/// Marks the increments that build on the snapshot with the sequence number `full_read`, including deleted ones.
fn mark_increments<R: Read>(cx: &mut Context<'_, '_, R>, source: &SourceRef, full_read: u64) -> Outcome<()> {
    let mut after = None;
    loop {
        let page = cx.txn.snapshots_of(source, after.as_deref(), limits::LIST_PAGE)?;
        for mut snapshot in page.items {
            if snapshot.sequence <= full_read {
                return Ok(());
            }
            if snapshot.full_read == full_read {
                snapshot.anomaly = Some(Anomaly::MissedChanges);
                cx.txn.put(keys::snapshot(snapshot.id), &snapshot)?;
            }
        }
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}
