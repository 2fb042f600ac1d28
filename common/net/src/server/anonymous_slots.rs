//! Limits the number of anonymous connections, which have no client certificate.
//!
//! Anyone can open one, so there are only a few slots, and the connection that has been idle longest is evicted first.

use holdfast_core::limits;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio_util::sync::CancellationToken;

/// The slots of all anonymous connections. The lock is never held across an await.
#[derive(Default)]
pub(super) struct AnonymousSlots(Mutex<SlotTable>);

#[derive(Default)]
struct SlotTable {
    last_number: u64,
    /// Occupied slots by number, least recently used first. An idle slot holds the token that closes its connection.
    /// `None` means that a request is being served. Such a slot is never evicted, because the request may consume a
    /// join token, which can be used only once.
    slots: BTreeMap<u64, Option<CancellationToken>>,
}

impl SlotTable {
    /// Inserts a slot as the most recently used one, and returns its number.
    fn add(&mut self, slot: Option<CancellationToken>) -> u64 {
        self.last_number += 1;
        self.slots.insert(self.last_number, slot);
        self.last_number
    }
}

/// The slot of one connection. A request that outlives its connection keeps the slot.
pub(super) struct AnonymousSlot {
    pool: Arc<AnonymousSlots>,
    number: AtomicU64,
    abort: CancellationToken,
}

impl AnonymousSlot {
    /// Acquires a slot. If none is free, the connection that has been idle longest is closed, because a real join takes
    /// only milliseconds. Returns `None` if all slots are serving requests.
    pub(super) fn acquire(pool: &Arc<AnonymousSlots>, abort: &CancellationToken) -> Option<Self> {
        let mut table = pool.0.lock();
        if table.slots.len() >= limits::STRANGERS_MAX {
            let idle = table.slots.iter().find(|(_, idle)| idle.is_some());
            let number = *idle?.0;
            if let Some(Some(oldest)) = table.slots.remove(&number) {
                oldest.cancel();
            }
        }
        let number = table.add(Some(abort.clone()));
        Some(Self {
            pool: Arc::clone(pool),
            number: AtomicU64::new(number),
            abort: abort.clone(),
        })
    }

    /// Marks the slot as busy once its request has arrived completely. Returns false if the slot has been evicted.
    pub(super) fn begin_request(&self) -> bool {
        let mut table = self.pool.0.lock();
        let slot = table.slots.get_mut(&self.number.load(Ordering::Relaxed));
        slot.is_some_and(|slot| slot.take().is_some())
    }

    /// Marks the slot as idle after its request has been answered.
    pub(super) fn end_request(&self) {
        let mut table = self.pool.0.lock();
        table.slots.remove(&self.number.load(Ordering::Relaxed));
        let number = table.add(Some(self.abort.clone()));
        self.number.store(number, Ordering::Relaxed);
    }

    /// Whether no request is being served.
    pub(super) fn is_idle(&self) -> bool {
        let table = self.pool.0.lock();
        !matches!(table.slots.get(&self.number.load(Ordering::Relaxed)), Some(None))
    }
}

impl Drop for AnonymousSlot {
    fn drop(&mut self) {
        let mut table = self.pool.0.lock();
        table.slots.remove(&self.number.load(Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_connections_are_evicted_and_busy_ones_are_not() {
        let pool = Arc::new(AnonymousSlots::default());
        let take = || {
            let abort = CancellationToken::new();
            AnonymousSlot::acquire(&pool, &abort).map(|slot| (slot, abort))
        };
        let mut all: Vec<_> = (0..limits::STRANGERS_MAX).map(|_| take().unwrap()).collect();
        assert!(all[0].0.begin_request() && all[1].0.begin_request());
        all[1].0.end_request();
        all.push(take().unwrap());
        let abort: Vec<usize> = (0..all.len()).filter(|at| all[*at].1.is_cancelled()).collect();
        assert_eq!(abort, [2], "only the oldest idle connection is evicted");
        assert!(!all[2].0.begin_request(), "its request came too late");
        for (slot, abort) in &all {
            assert!(abort.is_cancelled() || slot.begin_request() || !slot.is_idle());
        }
        assert!(take().is_none(), "all slots are busy");
        all.clear();
        assert!(take().is_some() && pool.0.lock().slots.is_empty());
    }
}
