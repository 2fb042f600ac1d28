//! Keeps test restores and drills from exhausting the host's disk or memory, which production also needs.
//!
//! Work is refused in advance based on estimates. These can be far too low, because indexes and Redis values expand
//! when they are loaded, so [`supervise`] also monitors the remaining resources.

use super::scratch::Scratch;
use crate::resources::cgroup::Groups;
use holdfast_core::{ErrorKind, Fault, Result, fault};
use holdfast_fs::Disk;
use holdfast_repo::EntryKind;
use holdfast_restore::Snapshot;
use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

/// An automatic test may use at most a third of the free space, because a loaded dump is larger than its snapshot, and
/// the disk is usually shared with production.
const FREE_SPACE_DIVISOR: u64 = 3;
/// Maximum size of an automatic test. A larger test keeps the disk and the network busy for hours, so it runs only on
/// request.
const AUTOMATIC_BYTES_MAX: u64 = 100 << 30;
/// Maximum duration of an automatic test, which makes little progress once its host has become busy.
const AUTOMATIC_HOURS_MAX: u64 = 12;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Upper bound of the memory that any test or drill must leave available.
const MEMORY_RESERVE_MAX: u64 = 1 << 30;

/// The host's usable disk space and available memory, in bytes.
#[derive(Debug, Clone, Copy)]
struct Headroom {
    space: u64,
    memory: u64,
}

impl Headroom {
    /// Measures the current headroom. An amount that cannot be read counts as unlimited.
    fn of(scratch: &Scratch) -> Self {
        Self {
            space: free_space(scratch).unwrap_or(u64::MAX),
            memory: read_available_memory().unwrap_or(u64::MAX),
        }
    }

    /// Returns the part of this initial headroom that must remain free. An automatic test must leave half of the disk
    /// space, and no test may use the disk's reserve. All must leave a third of the memory.
    fn reserve(self, is_automatic: bool) -> Self {
        Self {
            space: if is_automatic { self.space / 2 } else { 0 }.max(1),
            memory: (self.memory / 3).min(MEMORY_RESERVE_MAX),
        }
    }

    /// Returns an error if this headroom has fallen below `reserve`.
    fn shortfall(self, reserve: Self) -> Option<Fault> {
        let (amount, resource) = if self.space < reserve.space {
            (self.space, "of disk space above the reserve in `scratch`")
        } else if self.memory < reserve.memory {
            (self.memory, "of memory")
        } else {
            return None;
        };
        Some(no_space_error(format!(
            "the restore was stopped because the host had only {} MiB {resource} left. Add more, or use another agent",
            amount >> 20
        )))
    }
}

/// Runs work that writes to `scratch`. If the host runs low on space or memory, this sets `cancel`, waits for the work to end,
/// and fails with `NoSpace`. An automatic test that takes too long fails with `Timeout`, which raises an alert.
pub async fn supervise<T>(
    scratch: &Scratch,
    cancel: &AtomicBool,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let reserve = Headroom::of(scratch).reserve(scratch.is_automatic());
    let (groups, started) = (Groups::of_this_process(), Instant::now());
    let oom_kills = groups.oom_kills();
    let shortfall = || {
        if scratch.is_automatic() && started.elapsed() > Duration::from_secs(AUTOMATIC_HOURS_MAX * 3600) {
            let text = format!(
                "it did not finish within {AUTOMATIC_HOURS_MAX} hours on this busy host. Set `test_agent` or `test_restore` in the policy"
            );
            return Some(Fault::new(ErrorKind::Timeout, text));
        }
        Headroom::of(scratch).shortfall(reserve)
    };
    let outcome = cancel_on(shortfall, cancel, work).await;
    // The checks would take a killed process for damage in the snapshot.
    if groups.oom_kills() > oom_kills {
        return Err(no_space_error("the kernel killed a process for lack of memory during the restore. Add more, or use another agent".into()));
    }
    outcome
}

/// Runs `work` and polls `shortfall`. Once that returns an error, cancels the work and fails with that error.
async fn cancel_on<T>(
    shortfall: impl Fn() -> Option<Fault>,
    cancel: &AtomicBool,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let mut work = Box::pin(work);
    loop {
        if let Ok(outcome) = tokio::time::timeout(POLL_INTERVAL, &mut work).await {
            return outcome;
        }
        if let Some(error) = shortfall() {
            cancel.store(true, Ordering::Relaxed);
            drop(work.await);
            return Err(error);
        }
    }
}

fn free_space(scratch: &Scratch) -> Result<u64> {
    let disk = Disk::at(scratch.fd_path().as_ref()).map_err(fault::io_at("inspect", scratch.path()))?;
    Ok(disk.usable())
}

/// Fails with `NoSpace` unless the test may write `need` bytes.
pub fn check_space(need: u64, scratch: &Scratch) -> Result<()> {
    let free = free_space(scratch)?;
    let root = scratch.path().parent().unwrap_or(scratch.path());
    space_shortfall(need, free, scratch.is_automatic()).map_or(Ok(()), |reason| {
        Err(no_space_error(format!(
            "the test restore needs up to {} MiB in {}, but {reason}",
            need.div_ceil(1 << 20),
            root.display()
        )))
    })
}

/// Returns the reason why a test may not write `need` bytes, or `None` if it may.
fn space_shortfall(need: u64, free: u64, is_automatic: bool) -> Option<String> {
    let free_mib = free >> 20;
    if is_automatic && need > AUTOMATIC_BYTES_MAX {
        Some(format!(
            "automatic tests are limited to {} GiB. Schedule it with `test_restore` in the policy",
            AUTOMATIC_BYTES_MAX >> 30
        ))
    } else if is_automatic && need > free / FREE_SPACE_DIVISOR {
        Some(format!(
            "an automatic test may use only a third of the {free_mib} MiB that are free. Free space there, or set \
             `scratch` in agent.toml to another directory"
        ))
    } else {
        (need > free).then(|| {
            format!(
                "only {free_mib} MiB are free above the reserve; nothing was written. Free space there, set `scratch` in agent.toml to \
                 another directory, or choose another agent with --agent"
            )
        })
    }
}

/// Fails with `NoSpace` unless the host has the `need` bytes of memory that loading a snapshot may take.
pub fn check_memory(need: u64) -> Result<()> {
    let available = read_available_memory().unwrap_or(0);
    if need <= available {
        return Ok(());
    }
    Err(no_space_error(format!(
        "loading the snapshot may need {} MiB of memory, but only {} MiB are available. Test it on another host with \
         `holdfastctl verify --test-restore --agent`",
        need.div_ceil(1 << 20),
        available >> 20
    )))
}

/// The memory that is available both on the host and within this process's control groups.
fn read_available_memory() -> Option<u64> {
    let on_host = parse_available_memory(&std::fs::read_to_string("/proc/meminfo").ok()?)?;
    let in_groups = Groups::of_this_process().available_memory();
    Some(on_host.min(in_groups.unwrap_or(u64::MAX)))
}

fn parse_available_memory(meminfo: &str) -> Option<u64> {
    let line = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemAvailable:"))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib.saturating_mul(1024))
}

/// The size of a snapshot's content, plus an overhead for each file.
pub fn restored_bytes(snapshot: &Snapshot, per_file: u64) -> u64 {
    let sizes = snapshot
        .root()
        .sealed
        .trees
        .iter()
        .map(|tree| match tree.entry.kind {
            EntryKind::Dir { files, bytes, .. } => bytes.saturating_add(files.saturating_mul(per_file)),
            _ => tree.entry.size(),
        });
    sizes.fold(0, u64::saturating_add)
}

fn no_space_error(text: String) -> Fault {
    Fault::new(ErrorKind::NoSpace, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_is_cancelled_when_it_reaches_the_reserve() {
        let mib = |space: u64, memory: u64| Headroom {
            space: space << 20,
            memory: memory << 20,
        };
        for (left, is_automatic, expected) in [
            (mib(499, 900), true, Some("499 MiB of disk space")),
            (mib(499, 900), false, None),
            (mib(0, 900), false, Some("0 MiB of disk space")),
            (mib(1000, 299), false, Some("299 MiB of memory")),
        ] {
            let (reserve, cancel) = (mib(1000, 900).reserve(is_automatic), AtomicBool::new(false));
            let work = async {
                tokio::time::sleep(POLL_INTERVAL * 2).await;
                while expected.is_some() && !cancel.load(Ordering::Relaxed) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                Ok(())
            };
            match (
                cancel_on(|| left.shortfall(reserve), &cancel, work).await,
                expected,
            ) {
                (Err(error), Some(text)) => {
                    assert!(
                        error.kind == ErrorKind::NoSpace && error.to_string().contains(text),
                        "{error}"
                    );
                }
                (outcome, expected) => assert!(outcome.is_ok() && expected.is_none()),
            }
        }
    }

    #[test]
    fn automatic_tests_leave_most_of_the_disk_free() {
        const GIB: u64 = 1 << 30;
        for (need, free, is_automatic, expected) in [
            (3, 9, true, None),
            (4, 9, true, Some("a third")),
            (101, 9000, true, Some("100 GiB")),
            (101, 101, false, None),
            (10, 9, false, Some("nothing was written")),
        ] {
            match (space_shortfall(need * GIB, free * GIB, is_automatic), expected) {
                (Some(reason), Some(expected)) => assert!(reason.contains(expected), "{reason}"),
                (reason, expected) => assert_eq!(reason.as_deref(), expected),
            }
        }
        assert_eq!(
            parse_available_memory("MemFree: 1 kB\nMemAvailable:   2 kB\n"),
            Some(2048)
        );
    }
}
