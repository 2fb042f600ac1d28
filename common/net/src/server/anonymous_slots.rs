//! Places of connections without a certificate. Anybody can have one: they are few, and whoever does not use his loses it first.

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

/// All places that are taken. The lock is never held across an await.
#[derive(Default)]
pub(super) struct Strangers(Mutex<Taken>);

#[derive(Default)]
struct Taken {
    next: u64,
    /// By when they were last of use. Without a token, a request is being answered: it may use up what cannot be used twice.
    places: BTreeMap<u64, Option<CancellationToken>>,
}

impl Taken {
    fn add(&mut self, place: Option<CancellationToken>) -> u64 {
        self.next += 1;
        self.places.insert(self.next, place);
        self.next
    }
}

/// The place of one connection, and of its request if that goes on for longer.
pub(super) struct Place {
    strangers: Arc<Strangers>,
    number: AtomicU64,
    cut: CancellationToken,
}

impl Place {
    /// Takes a place. When there is none, the connection that was of no use for longest is cut: who joins needs milliseconds. None
    /// while all places are of use.
    pub(super) fn take(strangers: &Arc<Strangers>, cut: &CancellationToken) -> Option<Self> {
        let mut taken = strangers.0.lock();
        if taken.places.len() >= limits::STRANGERS_MAX {
            let idle = taken.places.iter().find(|(_, idle)| idle.is_some());
            let number = *idle?.0;
            if let Some(Some(oldest)) = taken.places.remove(&number) {
                oldest.cancel();
            }
        }
        let number = taken.add(Some(cut.clone()));
        Some(Self {
            strangers: Arc::clone(strangers),
            number: AtomicU64::new(number),
            cut: cut.clone(),
        })
    }

    /// Its request has come in whole, and is answered now. False when the place was lost meanwhile.
    pub(super) fn begin(&self) -> bool {
        let mut taken = self.strangers.0.lock();
        let place = taken.places.get_mut(&self.number.load(Ordering::Relaxed));
        place.is_some_and(|place| place.take().is_some())
    }

    /// Its request is answered.
    pub(super) fn end(&self) {
        let mut taken = self.strangers.0.lock();
        taken.places.remove(&self.number.load(Ordering::Relaxed));
        let number = taken.add(Some(self.cut.clone()));
        self.number.store(number, Ordering::Relaxed);
    }

    /// Whether nothing is being answered.
    pub(super) fn is_idle(&self) -> bool {
        let taken = self.strangers.0.lock();
        !matches!(taken.places.get(&self.number.load(Ordering::Relaxed)), Some(None))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.strangers.0.lock();
        taken.places.remove(&self.number.load(Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_waits_gives_way_and_who_joins_does_not() {
        let strangers = Arc::new(Strangers::default());
        let take = || {
            let cut = CancellationToken::new();
            Place::take(&strangers, &cut).map(|place| (place, cut))
        };
        let mut all: Vec<_> = (0..limits::STRANGERS_MAX).map(|_| take().unwrap()).collect();
        assert!(all[0].0.begin() && all[1].0.begin());
        all[1].0.end();
        all.push(take().unwrap());
        let cut: Vec<usize> = (0..all.len()).filter(|at| all[*at].1.is_cancelled()).collect();
        assert_eq!(cut, [2], "the oldest that does nothing, and nobody else");
        assert!(!all[2].0.begin(), "its request came too late");
        for (place, cut) in &all {
            assert!(cut.is_cancelled() || place.begin() || !place.is_idle());
        }
        assert!(take().is_none(), "all are of use");
        all.clear();
        assert!(take().is_some() && strangers.0.lock().places.is_empty());
    }
}
