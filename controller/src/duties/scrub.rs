//! Reads all stored data again within a month, evenly: what a disk has lost is found while its host still has it.

use crate::{
    catalog::{Command, Queries as _, model::Scrub as Record},
    duty::{Duty, Leading, Next},
    error::Result,
    storage::verify::Verify,
};
use holdfast_core::{UnixMillis, count_of};
use std::time::Duration;

/// How often it is looked whether packs are due.
const LOOK: Duration = Duration::from_secs(5);
const DAY_MS: u64 = 24 * 3600 * 1000;
/// Length of a round.
const ROUND_MS: u64 = 30 * DAY_MS;
/// Packs of one step: others have their turn on the disk in between.
const AT_ONCE: usize = 16;
/// After so many packs it is noted how far the round is.
const NOTED_EVERY: u64 = 512;

/// Reads all stored data again.
pub struct Scrub {
    verify: Verify,
    /// As it stands, which is noted from time to time.
    record: Option<Record>,
}

impl Scrub {
    /// The duty over what verifies packs.
    #[must_use]
    pub fn new(verify: Verify) -> Self {
        Self { verify, record: None }
    }
}

/// How many packs are to be read by now.
fn due(began_at: UnixMillis, now: UnixMillis, packs: u64) -> u64 {
    let passed = now.saturating_sub(began_at).min(ROUND_MS);
    let due = u128::from(packs) * u128::from(passed) / u128::from(ROUND_MS);
    u64::try_from(due).unwrap_or(u64::MAX)
}

#[async_trait::async_trait]
impl Duty for Scrub {
    fn name(&self) -> &'static str {
        "scrub"
    }

    async fn step(&mut self, leading: &Leading) -> Result<Next> {
        let (view, now) = (leading.view(), leading.now());
        let mut record = match self.record.take() {
            Some(record) => record,
            None => view.scrub()?,
        };
        if record.began_at == 0 || record.began_at > now {
            record.began_at = now;
        }
        let mut packs = 0;
        for vault in view.vaults()? {
            packs += view.vault_use(vault.id)?.packs;
        }
        if packs == 0 || record.done >= due(record.began_at, now, packs) {
            self.record = Some(record);
            return Ok(Next::idle(LOOK));
        }
        let after = (!record.after.is_empty()).then_some(record.after.as_slice());
        let page = view.packs(after, AT_ONCE)?;
        for pack in &page.items {
            // Deleted since the list was made.
            if view.pack_exists(pack.id)? {
                self.verify.examine(pack).await?;
            }
        }
        let before = record.done / NOTED_EVERY;
        record.done += page.items.len() as u64;
        let is_over = page.next.is_none();
        record.after = page.next.unwrap_or_default();
        let read = record.done;
        if is_over {
            record = Record {
                began_at: now,
                finished_at: now,
                ..Record::default()
            };
        }
        if is_over || record.done / NOTED_EVERY > before {
            let scrub = record.clone();
            leading.propose(Command::NoteScrub { scrub }).await?;
        }
        self.record = Some(record);
        Ok(if is_over {
            Next::did(LOOK, format!("scrubbed {read}", read = count_of(read, "pack")))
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
        assert_eq!(due(DAY_MS, DAY_MS, 3000), 0);
        assert_eq!(due(DAY_MS, 11 * DAY_MS, 3000), 1000);
        assert_eq!(due(DAY_MS, 400 * DAY_MS, 3000), 3000);
    }
}
