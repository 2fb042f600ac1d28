//! Limits the number of concurrent requests per user, so that no user can starve the others.

use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// One semaphore per user. The number of users is bounded by `agent.toml`.
pub(super) struct RequestSlots {
    per_user: usize,
    users: Mutex<BTreeMap<u32, Arc<Semaphore>>>,
}

impl RequestSlots {
    /// Allows `per_user` concurrent requests for each user.
    pub fn new(per_user: usize) -> Self {
        Self {
            per_user,
            users: Mutex::default(),
        }
    }

    /// Reserves a slot for a user's request until the permit is dropped. Returns `None` if all of the user's slots are
    /// in use.
    pub fn try_acquire(&self, user: u32) -> Option<OwnedSemaphorePermit> {
        let mut users = self.users.lock();
        let slots = users
            .entry(user)
            .or_insert_with(|| Arc::new(Semaphore::new(self.per_user)));
        Arc::clone(slots).try_acquire_owned().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_has_separate_slots() {
        let slots = RequestSlots::new(2);
        let permits = [slots.try_acquire(1), slots.try_acquire(1)];
        assert!(permits.iter().all(Option::is_some) && slots.try_acquire(1).is_none());
        assert!(slots.try_acquire(2).is_some());
        drop(permits);
        assert!(slots.try_acquire(1).is_some());
    }
}
