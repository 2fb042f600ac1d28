//! Files on which a file server holds a lease for one of its clients.
//!
//! Samba and NFS servers do that, so that clients may keep what they write to themselves for a while. Opening such a file
//! without waiting fails, and asks the server to give the lease back (`fcntl(2)`, "Leases"): it does once the client has sent
//! its changes. Until then the file lies here, and the workers go on.

use crate::engine::{Shared, queue::Task, walk::section::Section};
use holdfast_core::limits::{LEASE_WAIT, LEASED_SECTIONS_MAX};
use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

/// Shortest and longest pause before a file is tried again: most servers answer within milliseconds.
const PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));

/// Leaves a leased file for later, unless it has been so `since` too long ago: then it is not left, and the answer is no.
pub(crate) fn leave_for_later(
    shared: &Shared,
    section: &Arc<Section>,
    index: u32,
    since: Option<Instant>,
) -> bool {
    let Some(file) = Leased::new(section, index, since) else {
        return false;
    };
    if let Some(file) = shared.queue.keep_leased(file) {
        std::thread::park_timeout(file.again_at.saturating_duration_since(Instant::now()));
        shared.queue.push_tasks(vec![Task::Leased(file)]);
    }
    true
}

/// A file that is to be opened again.
pub(crate) struct Leased {
    pub section: Arc<Section>,
    pub index: u32,
    /// When it was first found leased.
    pub since: Instant,
    again_at: Instant,
}

impl Leased {
    /// A file that was leased just now, and before since then; `None` when that has lasted too long.
    fn new(section: &Arc<Section>, index: u32, since: Option<Instant>) -> Option<Self> {
        let now = Instant::now();
        let since = since.unwrap_or(now);
        Some(Self {
            section: Arc::clone(section),
            index,
            since,
            again_at: now + pause_after(now.duration_since(since))?,
        })
    }
}

/// How long a file is left alone that was leased for so long already; `None` when it is to be given up.
fn pause_after(waited: Duration) -> Option<Duration> {
    (waited < LEASE_WAIT).then(|| (waited / 2).clamp(PAUSE.0, PAUSE.1))
}

/// Those that wait.
#[derive(Default)]
pub(crate) struct LeasedFiles {
    /// By when they are due, and by number.
    files: BTreeMap<(Instant, u64), Leased>,
    number: u64,
    /// How many there are of each section, by its address.
    sections: HashMap<usize, usize>,
}

impl LeasedFiles {
    /// Takes a file in, or gives it back when too many sections are held open for such files already.
    pub fn add(&mut self, file: Leased) -> Option<Leased> {
        let address = Arc::as_ptr(&file.section).addr();
        if !self.sections.contains_key(&address) && self.sections.len() >= LEASED_SECTIONS_MAX {
            return Some(file);
        }
        *self.sections.entry(address).or_default() += 1;
        self.number += 1;
        self.files.insert((file.again_at, self.number), file);
        None
    }

    /// When the next one is due.
    pub fn next_at(&self) -> Option<Instant> {
        let ((at, _), _) = self.files.first_key_value()?;
        Some(*at)
    }

    /// One that is due.
    pub fn take_due(&mut self) -> Option<Leased> {
        let next = self.files.first_entry()?;
        if next.get().again_at > Instant::now() {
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
    fn a_file_is_tried_again_until_the_kernel_has_taken_its_lease_away() {
        let (mut waited, mut tries) = (Duration::ZERO, 0);
        while let Some(pause) = pause_after(waited) {
            assert!(pause >= PAUSE.0 && pause <= PAUSE.1);
            waited += pause;
            tries += 1;
        }
        assert!(
            waited > Duration::from_secs(45) && tries < 100,
            "{waited:?} {tries}"
        );
    }
}
