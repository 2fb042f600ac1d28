//! Limits the number of concurrent requests per user, so that no user can starve the others.

use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// One semaphore per user. The number of users is bounded by `agent.toml`.
pub(super) struct Places {
    most: usize,
    users: Mutex<BTreeMap<u32, Arc<Semaphore>>>,
}

impl Places {
    /// Allows `per_user` concurrent requests for each user.
    pub fn new(per_user: usize) -> Self {
        Self {
            most: per_user,
            users: Mutex::default(),
        }
    }

    /// Reserves a slot for a user's request until the permit is dropped. Returns `None` if all of the user's slots are
    /// in use.
    pub fn take(&self, user: u32) -> Option<OwnedSemaphorePermit> {
        let mut users = self.users.lock();
        let slots = users
            .entry(user)
            .or_insert_with(|| Arc::new(Semaphore::new(self.most)));
        Arc::clone(slots).try_acquire_owned().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_takes_no_place_of_another() {
        let slots = Places::new(2);
        let permits = [slots.take(1), slots.take(1)];
        assert!(permits.iter().all(Option::is_some) && slots.take(1).is_none());
        assert!(slots.take(2).is_some());
        drop(permits);
        assert!(slots.take(1).is_some());
    }
}
