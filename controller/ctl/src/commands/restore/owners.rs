//! Reports file owners whose accounts on the target host differ from those recorded in the snapshot.

use crate::output::count_of;
use holdfast_restore::{OwnerInDoubt, shown};
use serde::Serialize;

/// Maximum number of owners listed in text output. JSON lists all of them.
const OWNERS_SHOWN_MAX: usize = 10;

/// A mismatched user or group, in its stable JSON form.
#[derive(Debug, Serialize)]
pub(super) struct OwnerRow {
    kind: &'static str,
    id: u32,
    /// The owner's name in the snapshot.
    name: Option<String>,
    /// The name that has this ID on the target host.
    here: Option<String>,
    entries: u64,
}

impl From<&OwnerInDoubt> for OwnerRow {
    fn from(owner: &OwnerInDoubt) -> Self {
        let text = |name: &[u8]| (!name.is_empty()).then(|| shown(name));
        Self {
            kind: if owner.is_group { "group" } else { "user" },
            id: owner.id,
            name: text(&owner.name),
            here: text(&owner.here),
            entries: owner.entries,
        }
    }
}

/// Returns one note for each mismatched owner, followed by advice.
pub(super) fn notes<T: ToString>(owners: &[T]) -> Vec<String> {
    let mut lines = Vec::new();
    if owners.is_empty() {
        return lines;
    }
    for owner in owners.iter().take(OWNERS_SHOWN_MAX) {
        lines.push(format!("note: {}", owner.to_string()));
    }
    if owners.len() > OWNERS_SHOWN_MAX {
        lines.push(format!(
            "note: and {}",
            count_of(owners.len() - OWNERS_SHOWN_MAX, "more owner")
        ));
    }
    lines.push(
        "note: if this ownership is wrong, create the missing accounts and restore again with --in-place"
            .into(),
    );
    lines
}
