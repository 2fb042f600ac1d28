//! The listed names of large directories, and their total memory.

use holdfast_core::Names;
use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// The total bytes of names that listings hold in memory.
#[derive(Default)]
pub(crate) struct NameMemoryUsage(pub Arc<AtomicUsize>);

/// Some or all names of a directory that is too large for one section. Its sections share the listing.
pub(crate) struct Listing {
    pub names: Names,
    counted_bytes: usize,
    usage: Arc<AtomicUsize>,
}

impl Drop for Listing {
    fn drop(&mut self) {
        self.usage.fetch_sub(self.counted_bytes, Ordering::Relaxed);
    }
}

impl Listing {
    /// Wraps the names, and counts their memory until the listing is dropped.
    pub fn new(usage: &NameMemoryUsage, mut names: Names) -> Arc<Self> {
        names.shrink();
        let (counted_bytes, usage) = (names.capacity(), Arc::clone(&usage.0));
        usage.fetch_add(counted_bytes, Ordering::Relaxed);
        Arc::new(Self {
            names,
            counted_bytes,
            usage,
        })
    }
}
