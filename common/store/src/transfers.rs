//! Fits the number of concurrent transfers to a link.
//!
//! Small objects on a distant link need many transfers, because each waits for round trips. On a slow link, as many
//! would time out and delay every other request. Beyond a minimum number, transfers therefore share a *budget* of
//! bytes, which follows the amount that the link moves in [`TARGET_DURATION`].

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use std::{ops::RangeInclusive, sync::Arc, time::Duration};
use tokio::{sync::Notify, time::Instant};

/// The number of concurrent transfers at which small objects are no longer limited by a distant link.
pub const TRANSFERS_MAX: usize = 128;
/// The budget for a link whose speed is unknown, in bytes.
const INITIAL_BUDGET: u64 = 1 << 20;
/// A smaller transfer counts as this many bytes, so that a service that is slow to respond gets fewer requests.
const WEIGHT_MIN: u64 = INITIAL_BUDGET / TRANSFERS_MAX as u64;
/// Faster transfers raise the budget, and slower ones lower it. It is far below the timeout of a request.
const TARGET_DURATION: Duration = Duration::from_secs(4);
/// Maximum factor by which one round of transfers raises the budget.
const GROWTH_MAX: u64 = 8;

/// Limits the number and the total size of the concurrent transfers over one link.
pub struct TransferLimit(Arc<Shared>);

/// The permission for one transfer. Dropping it ends the transfer.
pub struct Slot {
    shared: Arc<Shared>,
    weight: u64,
    started: Instant,
    is_complete: bool,
}

struct Shared {
    load: Mutex<Load>,
    /// Held by the caller that gets the next slot, so that small transfers cannot starve a large one.
    turn: tokio::sync::Mutex<()>,
    released: Notify,
}

/// The running transfers and their limits.
struct Load {
    counts: RangeInclusive<usize>,
    bytes_max: u64,
    budget: u64,
    count: usize,
    bytes: u64,
}

impl TransferLimit {
    /// Allows a number of transfers within `counts`. They hold at most `bytes_max` bytes, unless one runs alone.
    pub fn new(counts: RangeInclusive<usize>, bytes_max: u64) -> Self {
        Self(Arc::new(Shared {
            load: Mutex::new(Load::new(counts, bytes_max)),
            turn: tokio::sync::Mutex::default(),
            released: Notify::new(),
        }))
    }

    /// Returns a slot for `len` bytes if one is free, which is always the case while no slot exists.
    pub fn try_admit(&self, len: u64) -> Option<Slot> {
        let weight = self.0.load.lock().add(len)?;
        Some(Slot {
            shared: Arc::clone(&self.0),
            weight,
            started: Instant::now(),
            is_complete: false,
        })
    }

    /// Waits for a slot for `len` bytes. Callers are served in order, so a task with many transfers should wait for
    /// one slot at a time.
    pub async fn admit(&self, len: u64) -> Slot {
        let _turn = self.0.turn.lock().await;
        loop {
            if let Some(slot) = self.try_admit(len) {
                return slot;
            }
            self.0.released.notified().await;
        }
    }

    /// Runs transfers, each given with its length, and yields their results in order. A result should be small,
    /// because it no longer counts towards the limit.
    pub fn run<'a, T: Send + 'a, E: Send + 'a, F: Future<Output = Result<T, E>> + Send + 'a>(
        &'a self,
        transfers: impl Iterator<Item = (u64, F)> + Send + 'a,
    ) -> BoxStream<'a, Result<T, E>> {
        stream::iter(transfers)
            .then(move |(len, transfer)| async move { (self.admit(len).await, transfer) })
            .map(|(mut slot, transfer): (Slot, F)| async move {
                transfer.await.inspect(|_| slot.mark_complete())
            })
            .buffered(TRANSFERS_MAX)
            .boxed()
    }
}

impl Slot {
    /// Records that the bytes were transferred. A transfer that fails or is skipped never raises the budget.
    pub fn mark_complete(&mut self) {
        self.is_complete = true;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let duration = self.started.elapsed();
        self.shared
            .load
            .lock()
            .remove(self.weight, duration, self.is_complete);
        self.shared.released.notify_one();
    }
}

impl Load {
    fn new(counts: RangeInclusive<usize>, bytes_max: u64) -> Self {
        Self {
            counts,
            bytes_max,
            budget: INITIAL_BUDGET,
            count: 0,
            bytes: 0,
        }
    }

    /// Adds a transfer if it fits, and returns the number of bytes that it counts as.
    fn add(&mut self, len: u64) -> Option<u64> {
        let weight = len.max(WEIGHT_MIN).min(self.bytes_max);
        let allowed = if self.count < *self.counts.start() {
            self.bytes_max
        } else {
            self.budget
        };
        if self.count >= *self.counts.end() || self.bytes + weight > allowed {
            return None;
        }
        self.count += 1;
        self.bytes += weight;
        Some(weight)
    }

    /// Removes a transfer, and replaces its share of the budget with what it would have moved in the target duration.
    fn remove(&mut self, weight: u64, duration: Duration, is_complete: bool) {
        // A budget that is mostly unused has not been tested.
        let may_grow = is_complete && self.bytes >= self.budget / 2;
        let growth_max = if may_grow { GROWTH_MAX } else { 1 };
        let share = weight * TARGET_DURATION.as_millis() as u64 / duration.as_millis().max(1) as u64;
        let budget = (self.budget + share.min(weight * growth_max)).saturating_sub(weight);
        // The other half is left for the buffers of the additional connections.
        self.budget = budget.min(self.bytes_max / 2);
        self.count -= 1;
        self.bytes -= weight;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::TryStreamExt as _;
    use std::collections::VecDeque;

    const KIB: u64 = 1 << 10;
    const MIB: u64 = 1 << 20;
    const BYTES_MAX: u64 = 80 * MIB;
    const DISTANT: Duration = Duration::from_millis(300);

    /// Transfers `count` objects of `len` bytes, and returns the number of transfers in each serial round. `duration`
    /// returns the time that a round of so many bytes takes.
    fn rounds(count: usize, len: u64, is_complete: bool, duration: impl Fn(u64) -> Duration) -> Vec<usize> {
        let mut load = Load::new(4..=TRANSFERS_MAX, BYTES_MAX);
        let mut waiting = count;
        let mut running = VecDeque::new();
        let mut rounds = Vec::new();
        let mut finishing = 0;
        let mut elapsed = Duration::ZERO;
        loop {
            while waiting > 0
                && let Some(weight) = load.add(len)
            {
                running.push_back(weight);
                waiting -= 1;
            }
            assert!(load.bytes <= BYTES_MAX);
            let Some(weight) = running.pop_front() else {
                return rounds;
            };
            if finishing == 0 {
                finishing = load.count;
                elapsed = duration(load.bytes);
                rounds.push(load.count);
            }
            finishing -= 1;
            load.remove(weight, elapsed, is_complete);
        }
    }

    #[test]
    fn a_distant_link_needs_few_rounds() {
        assert_eq!(rounds(12, KIB, true, |_| DISTANT), [12]);
        assert_eq!(rounds(300, KIB, true, |_| DISTANT), [128, 128, 44]);
        assert_eq!(rounds(200, 64 * KIB, true, |_| DISTANT), [16, 128, 56]);
    }

    #[test]
    fn large_objects_stay_within_the_memory_limit() {
        assert_eq!(rounds(10, 17 * MIB, true, |_| DISTANT), [4, 4, 2]);
        assert_eq!(rounds(2, u64::MAX, true, |_| DISTANT), [1, 1]);
    }

    #[test]
    fn a_slow_link_or_service_gets_few_transfers() {
        let slow_link = |bytes: u64| Duration::from_millis(bytes * 1000 / (64 * KIB));
        assert_eq!(rounds(400, 512 * KIB, true, slow_link), [4; 100]);
        let throttled = rounds(1000, KIB, true, |_| Duration::from_secs(20));
        assert!(throttled[3..].iter().all(|count| *count <= 4), "{throttled:?}");
    }

    #[test]
    fn quick_failures_do_not_raise_the_limit() {
        assert_eq!(rounds(64, 64 * KIB, false, |_| DISTANT), [16; 4]);
    }

    #[tokio::test]
    async fn transfers_wait_for_slots_and_keep_their_order() {
        let limit = TransferLimit::new(2..=2, BYTES_MAX);
        let shared = &limit.0;
        let transfers = (0..20).map(|number: u32| {
            let transfer = async move {
                for _ in 0..number % 3 {
                    tokio::task::yield_now().await;
                }
                assert!(shared.load.lock().count <= 2);
                Ok::<_, ()>(number)
            };
            (KIB, transfer)
        });
        let numbers: Vec<u32> = limit.run(transfers).try_collect().await.unwrap();
        assert_eq!(numbers, Vec::from_iter(0..20));
        assert_eq!(shared.load.lock().count, 0);
    }
}
