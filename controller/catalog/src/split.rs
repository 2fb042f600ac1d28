//! The state after a forced failover, in which former members may hold backups that are missing from this catalog.
//!
//! Nothing is deleted while the `Split` record exists, because those backups share data with the known ones.

use crate::{
    error::{Error, Result},
    keys,
    kv::Read,
    query::Queries as _,
};
use holdfast_core::{ErrorKind, Name, PackId, StoreId, UnixMillis};
use serde::{Deserialize, Serialize};

/// A forced failover reserves this many sequence numbers of each source for the former members. Their snapshots then
/// never collide with those of the new generation, and sort before them.
pub const SEQUENCE_GAP: u64 = 1_000_000;
/// The highest generation. All gaps together must fit into the range of one journal generation.
pub const GENERATION_MAX: u64 = 500;
/// A member starts only generations that equal its node ID modulo this, so that two survivors do not start the same one.
const GENERATION_STRIDE: u64 = 16;
/// Counters that must sort by generation first store the generation above this many bits.
const COUNTER_BITS: u32 = 40;

/// The former members that are neither imported nor declared lost.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// When the last failover was forced.
    pub forced_at: UnixMillis,
    /// The unresolved former members; never empty.
    pub former: Vec<FormerMember>,
    /// The stores that were imported so far.
    pub imported: Vec<StoreId>,
}

/// A data member that a forced failover removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerMember {
    /// Its name.
    pub name: Name,
    /// Its site.
    pub site: Name,
    /// `host:port`; empty if the member was reopened.
    pub address: String,
}

/// A step of a forced failover or of its failback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum SplitChange {
    /// Makes that node the only member of a new generation.
    Force { id: u64, generation: u64 },
    /// Allows deleted packs to be registered again, because the packs that replaced them may be lost.
    LiftTombstones { packs: Vec<PackId> },
    /// A former member's store was imported.
    Imported { name: Name, store: StoreId },
    /// Declares a former member lost, and gives up the data that only it has.
    Lost { name: Name },
    /// Makes a former member unresolved again, so that its store can be imported.
    Reopen { name: Name, store: StoreId },
}

impl Split {
    /// Reads the record. Returns `None` unless a forced failover has unresolved former members.
    ///
    /// # Errors
    /// If the catalog cannot be read.
    pub fn read(view: &impl Read) -> Result<Option<Self>> {
        view.record(&[keys::SPLIT])
    }

    /// Refuses an operation that must wait for the former members.
    pub fn refuse_while_open(view: &impl Read, operation: &str) -> Result<()> {
        match Self::read(view)? {
            Some(split) => Err(Error::refused(
                ErrorKind::Conflict,
                format!(
                    "{operation} is paused after a forced failover; {}",
                    split.remedy()
                ),
            )),
            None => Ok(()),
        }
    }

    /// The names of the former members, separated by commas.
    pub fn names(&self) -> String {
        let names: Vec<&str> = self.former.iter().map(|member| member.name.as_str()).collect();
        names.join(",")
    }

    /// Returns advice on how to end the pause.
    pub fn remedy(&self) -> String {
        format!(
            "import each former member with `holdfastctl site failback --import NAME=STORE --kit FILE`, or, if their disks \
             are destroyed, run `holdfastctl site failback --lost {}`",
            self.names()
        )
    }
}

/// The cluster's generation: 1 until the first forced failover.
pub fn generation(view: &impl Read) -> Result<u64> {
    Ok(view.meta()?.map_or(1, |meta| meta.generation))
}

/// The first generation at or after `lowest` that this node may start.
pub fn generation_for(node: u64, lowest: u64) -> u64 {
    lowest.saturating_add(node.wrapping_sub(lowest) % GENERATION_STRIDE)
}

/// The highest snapshot or group run number that is reserved for earlier generations.
pub(crate) fn numbers_skipped(view: &impl Read) -> Result<u64> {
    Ok(generation(view)?.saturating_sub(1) * SEQUENCE_GAP)
}

/// The lowest value that a directory version or an owner stamp has in that generation.
pub fn first_counter(generation: u64) -> u64 {
    generation.saturating_sub(1) << COUNTER_BITS
}

/// The generation of a directory version or an owner stamp.
pub fn generation_of(counter: u64) -> u64 {
    (counter >> COUNTER_BITS) + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survivors_start_different_generations() {
        assert_eq!([1, 2, 3, 20].map(|node| generation_for(node, 2)), [17, 2, 3, 4]);
        assert_eq!([1, 2, 3, 20].map(|node| generation_for(node, 4)), [17, 18, 19, 4]);
    }
}
