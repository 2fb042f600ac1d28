//! Damaged packs in the index: nothing new relies on them, and they are read only where there is no other place. The catalog
//! says which they are ([`super::sync`]); readers say at which packs they met something odd.

use super::ChunkIndex;
use crate::error::Result;
use holdfast_core::{PackId, limits};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashSet};
use tokio::sync::Notify;

/// What the index knows of damage.
#[derive(Default)]
pub(super) struct Damaged {
    packs: Mutex<HashSet<PackId>>,
    /// Packs that are to be looked at.
    suspected: Mutex<BTreeSet<PackId>>,
    changed: Notify,
}

impl Damaged {
    pub fn has(&self, pack: PackId) -> bool {
        self.packs.lock().contains(&pack)
    }

    pub fn forget(&self, packs: &[PackId]) {
        let mut damaged = self.packs.lock();
        for pack in packs {
            damaged.remove(pack);
        }
    }
}

impl ChunkIndex {
    /// From now on these packs are as good as absent to [`Self::contains`], and the last that [`Self::locate`] names.
    ///
    /// # Errors
    /// As [`Self::contains`].
    pub fn distrust(&self, packs: &[PackId]) -> Result<()> {
        let _changing = self.changing.lock();
        let numbers = self.numbers(packs)?;
        self.damaged.packs.lock().extend(packs);
        self.live.write().damaged.extend(numbers);
        Ok(())
    }

    /// These packs are whole again.
    ///
    /// # Errors
    /// As [`Self::contains`].
    pub fn trust(&self, packs: &[PackId]) -> Result<()> {
        let _changing = self.changing.lock();
        let numbers = self.numbers(packs)?;
        self.damaged.forget(packs);
        let mut live = self.live.write();
        for number in numbers {
            live.damaged.remove(&number);
        }
        Ok(())
    }

    /// Forgets which packs are damaged or condemned. Only between tenures: another leader may have changed both sets.
    pub fn clear_verdicts(&self) {
        self.damaged.packs.lock().clear();
        let mut live = self.live.write();
        live.damaged.clear();
        live.condemned.clear();
    }

    pub(super) fn numbers(&self, packs: &[PackId]) -> Result<Vec<u32>> {
        self.reading(|database| {
            let numbers = packs.iter().map(|pack| database.pack_number(*pack));
            numbers.filter_map(Result::transpose).collect()
        })
    }

    /// Whether the pack is known to be damaged.
    #[must_use]
    pub fn is_damaged(&self, pack: PackId) -> bool {
        self.damaged.has(pack)
    }

    /// A reader found something else than it should at a place that the index named: the pack is to be looked at. A verification
    /// finds what is too much to remember.
    pub fn suspect(&self, pack: PackId) {
        let mut suspected = self.damaged.suspected.lock();
        if suspected.len() < limits::SUSPECTED_PACKS_MAX && suspected.insert(pack) {
            self.damaged.changed.notify_one();
        }
    }

    /// The next pack that is to be looked at, once there is one.
    pub async fn suspected(&self) -> PackId {
        loop {
            if let Some(pack) = self.damaged.suspected.lock().pop_first() {
                return pack;
            }
            self.damaged.changed.notified().await;
        }
    }
}
