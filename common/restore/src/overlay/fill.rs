//! Fetches the missing pages of all deferred files in the background, with pauses while clients use the mount.

use super::{DeferredFile, Overlay, Pages};
use crate::{RestoreError, Result, bounds::REGION_BYTES, read::content::SegmentReader, shown};
use parking_lot::Mutex;
use std::{
    os::fd::{AsFd as _, BorrowedFd},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

/// Number of files that are fetched at once. It is small, because the server needs the same disk and network.
const THREADS: usize = 2;
/// A file is synced after this many regions, which bounds both the work that a crash loses and the wait of an `fsync`.
const REGIONS_PER_SYNC: usize = 16;
/// While the mount is in use, each step is followed by a pause of this many times its duration. Unlike a lower CPU
/// priority, pauses also leave the disk and the network to the server, and cannot starve the fetch.
const PAUSE_FACTOR: u32 = 7;
/// The longest such pause. A slower step has mostly waited, for example for a controller.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The pause is extended, in steps of this length, while queries fetch at least `DEMAND_FETCHES_MIN` segments in each. They
/// then complete the files themselves, and a sync of all that they have stored would delay their commits.
const DEMAND_INTERVAL: Duration = Duration::from_millis(250);
const DEMAND_FETCHES_MIN: u64 = 8;
/// Maximum number of such steps, after which the pages that queries have stored are synced.
const DEMAND_INTERVALS_MAX: usize = 40;

impl Overlay {
    /// Makes one attempt to fetch everything that is missing. Returns whether all files are now complete and durable.
    /// Failures are recorded in the overlay's `Pages`. The fetch pauses only while `has_clients` returns true.
    pub fn fill(&self, has_clients: impl Fn() -> bool + Sync) -> bool {
        let (pages, root) = (&*self.pages, self.root.as_fd());
        let (queue, has_failed) = (Mutex::new(self.files.iter()), AtomicBool::new(false));
        let fail = |error: RestoreError| {
            has_failed.store(true, Relaxed);
            pages.record_error(&error);
        };
        let work = || {
            let mut loader = match pages.reader.loader() {
                Ok(loader) => loader,
                Err(error) => return fail(error),
            };
            let next = || queue.lock().next();
            while let Some(file) = next() {
                // Damage affects only its own region, but an outage or a full disk ends the attempt.
                if let Err(error) = fill_file(pages, root, file, &mut loader, &fail, &has_clients) {
                    return fail(error.at(&file.path));
                }
                if !has_failed.load(Relaxed) {
                    pages.clear_error();
                }
            }
        };
        thread::scope(|scope| {
            for _ in 1..THREADS {
                scope.spawn(work);
            }
            work();
        });
        self.files.iter().all(|file| file.is_complete()) && !pages.has_lost_writes()
    }

    /// Makes every page that is present durable.
    pub fn sync(&self) -> std::io::Result<()> {
        for deferred in self.files.iter().filter(|file| file.has_unsaved_pages()) {
            if let Some(file) = deferred.open(self.root.as_fd())? {
                deferred.sync(&self.pages, &file)?;
            }
        }
        Ok(())
    }
}

fn fill_file(
    pages: &Pages,
    root: BorrowedFd<'_>,
    deferred: &DeferredFile,
    loader: &mut SegmentReader,
    on_damage: &impl Fn(RestoreError),
    has_clients: &impl Fn() -> bool,
) -> Result<()> {
    if deferred.is_complete() {
        return Ok(());
    }
    let failed = |error| RestoreError::io("write", shown(&deferred.path), error);
    let Some(file) = deferred.open(root).map_err(failed)? else {
        return Ok(());
    };
    let mut fetched = Vec::new();
    for (index, start) in (0..deferred.stored.size).step_by(REGION_BYTES).enumerate() {
        let missing = deferred.missing(start..start + REGION_BYTES as u64);
        let (Some(first), Some(last)) = (missing.first(), missing.last()) else {
            continue;
        };
        let step = Step::begin(pages);
        match pages
            .reader
            .read_uncached(&deferred.stored, first.start..last.end, loader, &mut fetched)
        {
            Ok(()) => deferred.fill(&file, first.start, &fetched).map_err(failed)?,
            Err(error) if error.is_local() => on_damage(error.at(&deferred.path)),
            Err(error) => return Err(error),
        }
        if (index + 1) % REGIONS_PER_SYNC == 0 {
            deferred.sync(pages, &file).map_err(failed)?;
        }
        step.end(pages, has_clients());
    }
    let step = Step::begin(pages);
    deferred.sync(pages, &file).map_err(failed)?;
    step.end(pages, has_clients());
    Ok(())
}

/// The start of a unit of background work, and the numbers of requests and their fetches at that time.
struct Step {
    started: Instant,
    requests: u64,
    fetches: u64,
}

impl Step {
    fn begin(pages: &Pages) -> Self {
        Self {
            started: Instant::now(),
            requests: pages.requests.load(Relaxed),
            fetches: pages.fetches.load(Relaxed),
        }
    }

    fn end(self, pages: &Pages, has_clients: bool) {
        if !has_clients {
            return;
        }
        let is_in_use = pages.requests.load(Relaxed) != self.requests;
        thread::park_timeout(pause_after(self.started.elapsed(), is_in_use));
        if pages.fetches.load(Relaxed) - self.fetches >= DEMAND_FETCHES_MIN {
            wait_for_lower_demand(pages);
        }
    }
}

fn wait_for_lower_demand(pages: &Pages) {
    for _ in 0..DEMAND_INTERVALS_MAX {
        let before = pages.fetches.load(Relaxed);
        thread::park_timeout(DEMAND_INTERVAL);
        if pages.fetches.load(Relaxed) - before < DEMAND_FETCHES_MIN {
            return;
        }
    }
}

fn pause_after(step: Duration, is_in_use: bool) -> Duration {
    if is_in_use {
        step.saturating_mul(PAUSE_FACTOR).min(PAUSE_MAX)
    } else {
        Duration::ZERO
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fetch_pauses_only_while_the_mount_is_in_use_and_never_for_long() {
        let step = Duration::from_millis(10);
        assert_eq!(pause_after(step, false), Duration::ZERO);
        assert_eq!(pause_after(step, true), step * PAUSE_FACTOR);
        assert_eq!(pause_after(Duration::MAX, true), PAUSE_MAX);
    }
}
