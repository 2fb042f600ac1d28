//! Recognises Holdfast stores inside a source. If a store were backed up, each backup would double its size.
//!
//! Only keys of the store's own layout are omitted, so that an upload named like the marker cannot hide other objects.

use holdfast_store::{MARKER, ObjectName};

/// Maximum number of stores that are recognised in one source.
const STORES_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Stores {
    /// Each ends with a slash. A store at the location itself is not listed, because it was chosen as the source.
    prefixes: Vec<String>,
    /// The number of objects that were omitted.
    pub omitted: u64,
}

impl Stores {
    /// Records a store if `key` is its marker.
    pub fn notice(&mut self, key: &str) {
        let prefix = key.strip_suffix(MARKER).filter(|prefix| prefix.ends_with('/'));
        if self.prefixes.len() < STORES_MAX {
            self.prefixes.extend(prefix.map(str::to_owned));
        }
    }

    /// Whether `key` is an object of a store. If so, it is counted as omitted.
    pub fn omit(&mut self, key: &str) -> bool {
        let mut names = self.prefixes.iter().filter_map(|prefix| key.strip_prefix(prefix));
        let is_omitted = names.any(|name| name.parse::<ObjectName>().is_ok());
        self.omitted += u64::from(is_omitted);
        is_omitted
    }
}
