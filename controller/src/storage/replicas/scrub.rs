//! Rereads a daily share of a secondary store (`Replica`), so that corruption is found and repaired.

use super::{StoreSet, TRANSFERS_MIN, objects::Object, replica::Replica, transfer::Transfer};
use crate::{catalog::model::ReplicaChange, error::Result, storage::scrub::Share};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// How long one step reads. New data is copied between steps.
const STEP_DURATION: Duration = Duration::from_secs(1);

/// The scrub state of one store.
#[derive(Default)]
pub(super) struct Scrub {
    share: Option<Share>,
}

impl Scrub {
    pub fn is_running(&self) -> bool {
        self.share.is_some()
    }

    pub fn is_due(&self, sites: &StoreSet, replica: &Replica) -> Result<bool> {
        let (record, schedule) = (
            replica.record(&sites.catalog.view())?,
            replica.document.scrub_schedule(),
        );
        let days = record.and_then(|record| schedule.days_due(record.scrubbed_day, sites.catalog.now()));
        Ok(self.is_running() || days.is_some())
    }

    /// Reads some objects of the share that is due.
    pub async fn step(
        &mut self,
        sites: &StoreSet,
        replica: &Arc<Replica>,
        transfer: &Transfer<'_>,
    ) -> Result<()> {
        let (view, now) = (sites.catalog.view(), sites.catalog.now());
        if !self.is_running()
            && let Some(record) = replica.record(&view)?
        {
            let (schedule, replica) = (replica.document.scrub_schedule(), Arc::clone(replica));
            let is_held = move |object: &Object| replica.has(object);
            self.share = Share::next(&view, schedule, record.scrubbed_day, now, is_held).await?;
        }
        let Some(Share { last_day, remaining }) = &mut self.share else {
            return Ok(());
        };
        let (started, mut count) = (Instant::now(), 0);
        while let Some(object) = remaining.last().copied() {
            if count >= TRANSFERS_MIN && started.elapsed() > STEP_DURATION {
                return Ok(());
            }
            transfer.pace(object.len).await?;
            replica.examine(&*transfer.store, object).await?;
            remaining.pop();
            count += 1;
        }
        // Damage that is not recorded would be forgotten for a whole cycle after a restart.
        sites.record_damage(replica).await?;
        sites
            .propose_change(ReplicaChange::Scrubbed {
                id: replica.id,
                day: *last_day,
            })
            .await?;
        self.share = None;
        Ok(())
    }
}
