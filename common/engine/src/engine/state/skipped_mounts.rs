//! Collects the mount points that a run has skipped.

use holdfast_core::limits::LISTED_LEFT_OUT_MAX;
use holdfast_proto::v1::Problem;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// The first skipped mount points in path order, and the number of those that did not fit in the list.
#[derive(Default)]
pub(crate) struct SkippedMounts(Mutex<(BTreeSet<Vec<u8>>, u64)>);

impl SkippedMounts {
    pub fn add(&self, path: Vec<u8>) {
        let mut listed = self.0.lock();
        let (paths, more) = &mut *listed;
        paths.insert(path);
        // Reserve the last position for the "and N more" line.
        if paths.len() >= LISTED_LEFT_OUT_MAX {
            paths.pop_last();
            *more += 1;
        }
    }

    /// Takes the list in the form that is shown to users.
    pub fn take(&self) -> Vec<Problem> {
        let (paths, more) = std::mem::take(&mut *self.0.lock());
        let more = (more > 0).then(|| format!("and {more} more").into_bytes());
        let paths = paths.into_iter().chain(more);
        paths
            .map(|path| Problem {
                path: path.into(),
                reason: "a network or temporary file system is mounted there, and cross_mounts is off".into(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_beyond_the_limit_are_only_counted() {
        let mounts = SkippedMounts::default();
        let last = LISTED_LEFT_OUT_MAX + 4;
        (0..=last)
            .rev()
            .for_each(|n| mounts.add(format!("/{n:03}").into()));
        let listed = mounts.take();
        assert_eq!(listed.len(), LISTED_LEFT_OUT_MAX);
        assert_eq!(listed[0].path, &b"/000"[..]);
        assert_eq!(listed[LISTED_LEFT_OUT_MAX - 1].path, &b"and 6 more"[..]);
    }
}
