//! Packs that a garbage collection is about to delete: nothing new relies on them, while what is read from them still can be.
//!
//! **Architecture invariant.** The index knows of a verdict before the catalog does: a commit check whose entry comes after the verdict's
//! has then not counted on the pack. Both happen under [`ChunkIndex::verdict`], as does taking a pack off.

use super::ChunkIndex;
use crate::error::Result;
use holdfast_core::PackId;
use std::sync::Arc;
use tokio::sync::OwnedMutexGuard;

impl ChunkIndex {
    /// Keeps other verdicts out.
    pub async fn verdict(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.verdicts).lock_owned().await
    }

    /// From now on these packs are as good as absent to [`Self::contains`], and the last that [`Self::locate`] names.
    ///
    /// # Errors
    /// As [`Self::contains`].
    pub fn condemn(&self, packs: &[PackId]) -> Result<()> {
        let _changing = self.changing.lock();
        let numbers = self.numbers(packs)?;
        self.live.write().condemned.extend(numbers);
        Ok(())
    }

    /// These packs stay.
    ///
    /// # Errors
    /// As [`Self::contains`].
    pub fn spare(&self, packs: &[PackId]) -> Result<()> {
        let _changing = self.changing.lock();
        let numbers = self.numbers(packs)?;
        let mut live = self.live.write();
        for number in numbers {
            live.condemned.remove(&number);
        }
        Ok(())
    }

    /// Whether the pack is condemned.
    ///
    /// # Errors
    /// As [`Self::contains`].
    pub fn is_condemned(&self, pack: PackId) -> Result<bool> {
        if self.live.read().condemned.is_empty() {
            return Ok(false);
        }
        let numbers = self.numbers(&[pack])?;
        let live = self.live.read();
        Ok(numbers.iter().any(|number| live.condemned.contains(number)))
    }
}
