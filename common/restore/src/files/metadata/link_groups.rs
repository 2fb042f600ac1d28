//! The files with several hard links during one restore, and the links that wait for their first name. `D` is an open
//! directory.

use crate::{Result, files::metadata::link_key::LinkKey};
use holdfast_repo::{Entry, EntryKind, Timestamp};
use parking_lot::{Condvar, Mutex};
use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

/// Maximum number of links that wait for their first name to be created. Each keeps its directory open.
const WAITING_MAX: usize = 128;

/// How often a waiting dispatcher checks whether the restore was cancelled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The properties that all links of a file share, unless the file changed while the backup visited them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fingerprint {
    kind: std::mem::Discriminant<EntryKind>,
    size: u64,
    mtime: Timestamp,
    ctime: Timestamp,
}

impl Fingerprint {
    pub fn of(entry: &Entry) -> Self {
        Self {
            kind: std::mem::discriminant(&entry.kind),
            size: entry.size(),
            mtime: entry.mtime,
            ctime: entry.ctime,
        }
    }
}

/// Tracks the files with several hard links during one restore.
pub(crate) struct HardLinks<D> {
    pub(super) state: Mutex<State<D>>,
    pub(super) changed: Condvar,
}

pub(super) struct State<D> {
    pub(super) groups: HashMap<LinkKey, Group<D>>,
    /// The number of groups whose first name is still being written.
    pub(super) pending_groups: usize,
    /// The number of links that wait for their first name.
    pub(super) waiting_links: usize,
    /// Links whose first name could not be created or linked to. Each must be restored again.
    pub(super) retries: Vec<(Arc<D>, Entry)>,
    /// Whether `GROUPS_MAX` has been reached and reported.
    pub(super) is_full: bool,
}

/// The hard links of one file.
pub(super) struct Group<D> {
    pub(super) fingerprint: Fingerprint,
    /// The number of links that have not been visited yet.
    pub(super) unvisited_links: u64,
    pub(super) first: FirstLink<D>,
}

/// The state of a group's first name. While it is pending, it holds the links that wait for it.
pub(super) enum FirstLink<D> {
    Pending(Vec<(Arc<D>, Entry)>),
    Created(Arc<LinkSource<D>>),
}

/// The location and inode of a first name that has been created.
pub(super) struct LinkSource<D> {
    pub(super) dir: Weak<D>,
    /// The path relative to the target, used when `dir` is no longer open.
    pub(super) relative_path: Vec<u8>,
    pub(super) name: Vec<u8>,
    pub(super) device: u64,
    pub(super) inode: u64,
    pub(super) flags: u32,
}

impl<D> HardLinks<D> {
    pub(crate) fn new() -> Self {
        Self {
            state: Mutex::new(State::new()),
            changed: Condvar::new(),
        }
    }

    /// Whether another link can be queued.
    pub(crate) fn has_capacity(&self) -> bool {
        self.state.lock().waiting_links < WAITING_MAX
    }

    /// Blocks until another link can be queued. The caller must first hand all batched files to the workers, because
    /// the waiting links depend on them.
    pub(crate) fn wait_for_capacity(&self, check: impl Fn() -> Result<()>) -> Result<()> {
        self.wait(check, |state| state.waiting_links < WAITING_MAX)
    }

    /// Blocks until no first name is still being written, and returns the entries that must be restored again.
    pub(crate) fn wait_for_pending(&self, check: impl Fn() -> Result<()>) -> Result<Vec<(Arc<D>, Entry)>> {
        self.wait(check, |state| state.pending_groups == 0)?;
        Ok(std::mem::take(&mut self.state.lock().retries))
    }

    fn wait(&self, check: impl Fn() -> Result<()>, is_done: impl Fn(&State<D>) -> bool) -> Result<()> {
        let mut state = self.state.lock();
        while !is_done(&state) {
            check()?;
            self.changed.wait_for(&mut state, POLL_INTERVAL);
        }
        Ok(())
    }

    /// Records that a first name could not be created. The next link becomes the first name.
    pub(crate) fn record_failed(&self, key: LinkKey) {
        let mut state = self.state.lock();
        if let Some(Group {
            first: FirstLink::Pending(waiting),
            ..
        }) = state.groups.remove(&key)
        {
            state.pending_groups -= 1;
            state.waiting_links -= waiting.len();
            state.retries.extend(waiting);
        }
        self.changed.notify_all();
    }
}

impl<D> State<D> {
    pub(super) fn new() -> Self {
        Self {
            groups: HashMap::new(),
            pending_groups: 0,
            waiting_links: 0,
            retries: Vec::new(),
            is_full: false,
        }
    }
}
