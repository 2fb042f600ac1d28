//! Rereads a daily share of a secondary store (`Replica`), so that corruption is found and repaired within a month. An
//! object's hash assigns it to one day of the cycle. Days are counted from 1970.

use super::{
    DAY_MS, StoreSet, TRANSFERS_MAX, blocking,
    objects::{self, Object},
    replica::Replica,
    transfer::Transfer,
};
use crate::{catalog::model::ReplicaChange, error::Result};
use std::sync::Arc;

/// Every object is reread within this many days.
const SCRUB_DAYS: u64 = 30;
/// The shares of several days are read together if they have no more objects than this in total.
const COMBINED_OBJECTS_MAX: usize = 64;

/// The scrub state of one store.
#[derive(Default)]
pub(super) struct Scrub {
    running: Option<RunningScrub>,
}

struct RunningScrub {
    /// The last day whose share this scrub covers.
    last_day: u64,
    /// The objects that remain to be read.
    remaining: Vec<Object>,
}

/// Returns the last day whose share was scrubbed, or `None` if the store needs no scrub today.
fn last_scrubbed_day_if_due(sites: &StoreSet, replica: &Replica, today: u64) -> Result<Option<u64>> {
    let last = replica
        .record(&sites.catalog.view())?
        .map(|record| record.scrubbed_day);
    Ok(last.filter(|last| *last != today && replica.document.is_scrubbed()))
}

impl Scrub {
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub fn is_due(&self, sites: &StoreSet, replica: &Replica) -> Result<bool> {
        Ok(self.is_running()
            || last_scrubbed_day_if_due(sites, replica, sites.catalog.now() / DAY_MS)?.is_some())
    }

    /// Reads a few objects of the shares that are due.
    pub async fn step(
        &mut self,
        sites: &StoreSet,
        replica: &Arc<Replica>,
        transfer: &Transfer<'_>,
    ) -> Result<()> {
        let (view, today) = (sites.catalog.view(), sites.catalog.now() / DAY_MS);
        if !self.is_running()
            && let Some(last) = last_scrubbed_day_if_due(sites, replica, today)?
        {
            // Resume after the last scrubbed day, but never catch up on more than one full cycle.
            let first_day = (last + 1).clamp((today + 1).saturating_sub(SCRUB_DAYS), today);
            let replica = Arc::clone(replica);
            // The first day, from `first_day` onwards, whose share includes the object.
            let due_day = move |object: &Object| {
                first_day + (u64::from(object.hash[1]) + SCRUB_DAYS - first_day % SCRUB_DAYS) % SCRUB_DAYS
            };
            let mut due = blocking(move || {
                objects::all(&view, |object| due_day(object) <= today && replica.has(object))
            })
            .await?;
            let last_day = if due.len() <= COMBINED_OBJECTS_MAX {
                today
            } else {
                first_day
            };
            due.retain(|object| due_day(object) <= last_day);
            self.running = Some(RunningScrub {
                last_day,
                remaining: due,
            });
        }
        let Some(RunningScrub { last_day, remaining }) = &mut self.running else {
            return Ok(());
        };
        for _ in 0..TRANSFERS_MAX {
            let Some(object) = remaining.last().copied() else {
                break;
            };
            transfer.pace(object.len).await?;
            replica.examine(&*transfer.store, object).await?;
            remaining.pop();
        }
        if remaining.is_empty() {
            sites
                .propose_change(ReplicaChange::Scrubbed {
                    id: replica.id,
                    day: *last_day,
                })
                .await?;
            self.running = None;
        }
        Ok(())
    }
}
