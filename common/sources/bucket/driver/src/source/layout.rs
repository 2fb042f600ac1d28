//! Maps object keys to paths in a snapshot. Different keys always have different paths.

use holdfast_core::limits::SHORT_NAME_MAX;
use holdfast_store::objects::ListedObject;
use serde::{Deserialize, Serialize};
use std::{borrow::Cow, cmp::Ordering};

/// Occurs in every name that is not a literal segment of a key, and in no other name.
const MARKER: &str = "~holdfast-";
/// The name of an object within the directory that has the object's own path.
const OWN_OBJECT: &str = "~holdfast-object";
/// Maximum number of bytes that a replacement name retains of a segment.
const RETAINED_LEN_MAX: usize = 200;

/// An object and its position in the snapshot. Items are ordered by path, component by component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Item {
    /// The path relative to the tree, with NUL as the separator, so that byte order is the order of the tree.
    sort_key: String,
    /// Whether the object is a *folder marker*: an empty object whose key ends with a slash. It becomes a directory.
    pub is_folder: bool,
    pub object: ListedObject,
}

impl Item {
    pub fn new(object: ListedObject) -> Self {
        let folder = object.key.strip_suffix('/').filter(|_| object.size == 0);
        let names: Vec<_> = folder.unwrap_or(&object.key).split('/').map(name_of).collect();
        Self {
            sort_key: names.join("\0"),
            is_folder: folder.is_some(),
            object,
        }
    }

    /// The path relative to the tree.
    pub fn path(&self) -> String {
        self.sort_key.replace('\0', "/")
    }

    /// Whether the key cannot be derived from the path.
    pub fn is_renamed(&self) -> bool {
        self.sort_key.contains(MARKER)
    }

    /// Whether this item is a file whose path the following item needs for a directory.
    pub fn collides_with(&self, next: &Self) -> bool {
        let rest = next.sort_key.strip_prefix(&self.sort_key);
        !self.is_folder
            && rest.is_some_and(|rest| rest.starts_with('\0') || (rest.is_empty() && next.is_folder))
    }

    /// Moves a file into the directory that has its path. It then sorts later than before.
    pub fn move_into_directory(&mut self) {
        self.sort_key.extend(["\0", OWN_OBJECT]);
    }

    /// The approximate number of bytes that the item occupies in memory.
    pub fn memory_len(&self) -> usize {
        size_of::<Self>() + self.sort_key.len() + self.object.key.len() + self.object.etag.len()
    }
}

impl Ord for Item {
    fn cmp(&self, other: &Self) -> Ordering {
        (&self.sort_key, self.is_folder, &self.object).cmp(&(&other.sort_key, other.is_folder, &other.object))
    }
}

impl PartialOrd for Item {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Returns the segment if it is a valid file name. Otherwise returns its start, the marker and its hash.
fn name_of(segment: &str) -> Cow<'_, str> {
    let is_valid = !matches!(segment, "" | "." | "..") && segment.len() <= SHORT_NAME_MAX;
    if is_valid && !segment.contains('\0') && !segment.contains(MARKER) {
        return segment.into();
    }
    let start = segment[..segment.floor_char_boundary(RETAINED_LEN_MAX)].replace('\0', "_");
    let hash = hex::encode(&blake3::hash(segment.as_bytes()).as_bytes()[..16]);
    format!("{start}{MARKER}{hash}").into()
}
