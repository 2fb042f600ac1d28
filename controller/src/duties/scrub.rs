//! Rereads all stored data at an even pace, once a month, so that disk damage is found while the source host still has
//! the data.

use crate::{
    catalog::{Command, Queries as _, model::Scrub as Record},
    duty::{Duty, LeaderTerm, Next},
    error::Result,
    storage::verify::Verify,
};
use holdfast_core::{UnixMillis, count_of};
use std::time::Duration;

/// How often to check whether packs are due.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const DAY_MS: u64 = 24 * 3600 * 1000;
/// Duration of one round over all packs.
const ROUND_MS: u64 = 30 * DAY_MS;
/// Packs per step. Other work can use the disk between steps.
const BATCH_SIZE: usize = 16;
/// Progress is saved to the catalog after this many packs.
const CHECKPOINT_PACKS: u64 = 512;

/// Rereads and verifies all stored packs.
pub struct Scrub {
    verify: Verify,
    /// The current progress, which is saved to the catalog periodically.
    record: Option<Record>,
}

impl Scrub {
    /// Creates the duty. `verify` checks each pack.
    #[must_use]
    pub fn new(verify: Verify) -> Self {
        Self { verify, record: None }
    }
}

/// The number of packs, out of `packs`, that should have been read by `now` in a round that began at `began_at`.
fn packs_due(began_at: UnixMillis, now: UnixMillis, packs: u64) -> u64 {
    let elapsed = now.saturating_sub(began_at).min(ROUND_MS);
    let due = u128::from(packs) * u128::from(elapsed) / u128::from(ROUND_MS);
    u64::try_from(due).unwrap_or(u64::MAX)
}

#[async_trait::async_trait]
impl Duty for Scrub {
    fn name(&self) -> &'static str {
        "scrub"
    }

    async fn step(&mut self, leader: &LeaderTerm) -> Result<Next> {
        let (view, now) = (leader.view(), leader.now());
        let mut record = match self.record.take() {
            Some(record) => record,
            None => view.scrub()?,
        };
        // No round has begun yet, or its start is in the future.
        if record.began_at == 0 || record.began_at > now {
            record.began_at = now;
        }
        let mut packs = 0;
        for vault in view.vaults()? {
            packs += view.vault_use(vault.id)?.packs;
        }
        if packs == 0 || record.done >= packs_due(record.began_at, now, packs) {
            self.record = Some(record);
            return Ok(Next::idle(POLL_INTERVAL));
        }
        let after = (!record.after.is_empty()).then_some(record.after.as_slice());
        let page = view.packs(after, BATCH_SIZE)?;
        for pack in &page.items {
            // The pack may have been deleted since it was listed.
            if view.pack_exists(pack.id)? {
                self.verify.examine(pack).await?;
            }
        }
        let last_checkpoint = record.done / CHECKPOINT_PACKS;
        record.done += page.items.len() as u64;
        let is_finished = page.next.is_none();
        record.after = page.next.unwrap_or_default();
        let read = record.done;
        if is_finished {
            record = Record {
                began_at: now,
                finished_at: now,
                ..Record::default()
            };
        }
        if is_finished || record.done / CHECKPOINT_PACKS > last_checkpoint {
            let scrub = record.clone();
            leader.propose(Command::NoteScrub { scrub }).await?;
        }
        self.record = Some(record);
        Ok(if is_finished {
            Next::did(
                POLL_INTERVAL,
                format!("scrubbed {read}", read = count_of(read, "pack")),
            )
        } else {
            Next::idle(Duration::ZERO)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_takes_a_month_and_no_longer() {
        assert_eq!(packs_due(DAY_MS, DAY_MS, 3000), 0);
        assert_eq!(packs_due(DAY_MS, 11 * DAY_MS, 3000), 1000);
        assert_eq!(packs_due(DAY_MS, 400 * DAY_MS, 3000), 3000);
    }
}
