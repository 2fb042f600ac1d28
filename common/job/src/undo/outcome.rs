//! What an undo changed, or would change.

use serde::{Deserialize, Serialize};

/// Maximum number of examples of each kind in an [`Item`].
pub const EXAMPLES_MAX: usize = 3;

/// The result of an undo or its preview.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// One item for each affected table, or other group of data.
    pub items: Vec<Item>,
    /// The schema objects that are recreated.
    pub objects: Vec<String>,
    /// Notes on what is not undone, and on side effects.
    pub notes: Vec<String>,
    /// Whether the changes were committed.
    pub is_committed: bool,
}

/// The counts for one table, or other group of data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    /// The name on the target.
    pub name: String,
    /// Deleted rows that are inserted again.
    pub restored: u64,
    /// Updated rows that get their earlier values.
    pub reverted: u64,
    /// Inserted rows that are deleted.
    pub removed: u64,
    /// Rows that need no change.
    pub already_undone: u64,
    /// Rows that are left unchanged because of later work.
    pub conflicts: u64,
    /// Descriptions of some changes. They contain users' data, which may include control characters.
    pub examples: Vec<String>,
    /// Descriptions of some conflicts, with their reasons. They also contain users' data.
    pub conflict_examples: Vec<String>,
}

impl Outcome {
    /// The number of conflicts in all items.
    pub fn conflicts(&self) -> u64 {
        self.items.iter().map(|item| item.conflicts).sum()
    }

    /// The number of restored, reverted and removed rows in all items.
    pub fn changed(&self) -> u64 {
        (self.items.iter())
            .map(|item| item.restored + item.reverted + item.removed)
            .sum()
    }
}
