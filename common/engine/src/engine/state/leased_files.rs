//! Retries files on which a file server holds a lease for one of its clients.
//!
//! Samba and NFS servers take leases so that their clients can cache writes. A non-blocking open of such a file fails,
//! and asks the server to release the lease (`fcntl(2)`, "Leases"). The server does so once the client has sent its
//! changes. Until then the file waits in a queue, and the workers continue with other files.

use crate::engine::state::tree::Section;
use holdfast_core::limits::{LEASE_WAIT, LEASED_SECTIONS_MAX};
use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

/// Minimum and maximum pause before a file is retried. Most servers release a lease within milliseconds.
const RETRY_PAUSE_RANGE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));

/// A leased file that waits to be opened again.
pub(crate) struct LeasedFile {
    pub section: Arc<Section>,
    pub index: u32,
    /// When the file was first found leased.
    pub since: Instant,
    pub retry_at: Instant,
}

impl LeasedFile {
    /// Creates the retry for a file that was just found leased. Returns `None` if it has been leased for too long.
    pub fn new(section: &Arc<Section>, index: u32, since: Option<Instant>) -> Option<Self> {
        let now = Instant::now();
        let since = since.unwrap_or(now);
        Some(Self {
            section: Arc::clone(section),
            index,
            since,
            retry_at: now + pause_after(now.duration_since(since))?,
        })
    }
}

/// Returns the pause before the next attempt after waiting for `waited`, or `None` to give up.
fn pause_after(waited: Duration) -> Option<Duration> {
    (waited < LEASE_WAIT).then(|| (waited / 2).clamp(RETRY_PAUSE_RANGE.0, RETRY_PAUSE_RANGE.1))
}

/// The files that wait for a retry.
#[derive(Default)]
pub(crate) struct LeasedFiles {
    /// Ordered by retry time, then by sequence number.
    files: BTreeMap<(Instant, u64), LeasedFile>,
    sequence: u64,
    /// The number of waiting files of each section, keyed by the section's address.
    sections: HashMap<usize, usize>,
}

impl LeasedFiles {
    /// Adds a file. Returns it instead if waiting files already keep too many sections open.
    pub fn add(&mut self, file: LeasedFile) -> Option<LeasedFile> {
        let address = Arc::as_ptr(&file.section).addr();
        if !self.sections.contains_key(&address) && self.sections.len() >= LEASED_SECTIONS_MAX {
            return Some(file);
        }
        *self.sections.entry(address).or_default() += 1;
        self.sequence += 1;
        self.files.insert((file.retry_at, self.sequence), file);
        None
    }

    /// Returns the time of the next retry.
    pub fn next_retry_at(&self) -> Option<Instant> {
        let ((at, _), _) = self.files.first_key_value()?;
        Some(*at)
    }

    /// Removes and returns a file whose retry is due.
    pub fn take_due(&mut self) -> Option<LeasedFile> {
        let next = self.files.first_entry()?;
        if next.get().retry_at > Instant::now() {
            return None;
        }
        let file = next.remove();
        let address = Arc::as_ptr(&file.section).addr();
        if let Some(count) = self.sections.get_mut(&address) {
            *count -= 1;
            if *count == 0 {
                self.sections.remove(&address);
            }
        }
        Some(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_continue_until_the_kernel_breaks_the_lease() {
        let (mut waited, mut tries) = (Duration::ZERO, 0);
        while let Some(pause) = pause_after(waited) {
            assert!(pause >= RETRY_PAUSE_RANGE.0 && pause <= RETRY_PAUSE_RANGE.1);
            waited += pause;
            tries += 1;
        }
        assert!(
            waited > Duration::from_secs(45) && tries < 100,
            "{waited:?} {tries}"
        );
    }
}
