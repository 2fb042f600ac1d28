//! Places for requests: so many for each user, so that none takes those of others.

use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// See the module. There are as many users as `agent.toml` names.
pub(super) struct Places {
    most: usize,
    users: Mutex<BTreeMap<u32, Arc<Semaphore>>>,
}

impl Places {
    /// So many for each user.
    pub fn new(most: usize) -> Self {
        Self {
            most,
            users: Mutex::default(),
        }
    }

    /// A place for a request of that user, until it is dropped; none if all of them are taken.
    pub fn take(&self, user: u32) -> Option<OwnedSemaphorePermit> {
        let mut users = self.users.lock();
        let places = users
            .entry(user)
            .or_insert_with(|| Arc::new(Semaphore::new(self.most)));
        Arc::clone(places).try_acquire_owned().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_takes_no_place_of_another() {
        let places = Places::new(2);
        let taken = [places.take(1), places.take(1)];
        assert!(taken.iter().all(Option::is_some) && places.take(1).is_none());
        assert!(places.take(2).is_some());
        drop(taken);
        assert!(places.take(1).is_some());
    }
}
