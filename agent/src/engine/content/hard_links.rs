//! Reads a large file with several hard links only once. The other links reuse the resulting entry.
//!
//! Small files are read once per link, which costs less than tracking them.

use super::store_chunk::Sink;
use crate::{
    engine::{
        Shared,
        inspect::attributes::{LongHeld, hard_link},
        queue::Task,
        stats::add,
        walk::section::Section,
    },
    error::Result,
};
use holdfast_repo::{Entry, HardLink};
use parking_lot::Mutex;
use rustix::fs::Stat;
use std::{collections::HashMap, sync::Arc};

/// Maximum number of files that are tracked until their other links are found, which takes a few MiB. Further files are
/// read once per link.
const FILES_MAX: usize = 8 * 1024;

/// Identifies a file on this host by its device, link count and inode number.
pub(super) type LinkKey = (HardLink, u64);

/// The action for one link to a file.
pub(super) enum Turn {
    /// Read the file. If there is a key, report the result under it.
    Read(Option<LinkKey>),
    /// Do nothing: the worker that reads the file also fills this link's slot.
    Wait,
    /// Use this entry, which was read through another link.
    Known(Entry),
}

/// The large files with several hard links that the run has found.
#[derive(Default)]
pub(crate) struct LinkedFiles(Mutex<HashMap<LinkKey, File>>);

struct File {
    /// The number of links that have not been found yet.
    left: u64,
    state: State,
}

enum State {
    /// The file is being read, and these links wait for it. Their number is bounded by the slots of the open sections,
    /// which stay open until the slots are filled.
    Reading(Vec<Waiting>),
    Read(Entry),
}

struct Waiting {
    section: Arc<Section>,
    index: u32,
    name: Vec<u8>,
    seen: Entry,
}

impl LinkedFiles {
    /// Returns the action for the link at `index` of a section. `observed` is its entry according to `stat`.
    pub fn turn(
        &self,
        shared: &Shared,
        stat: &Stat,
        section: &Arc<Section>,
        index: u32,
        observed: Entry,
    ) -> Turn {
        let Some(link) = hard_link(shared, stat).filter(|_| !section.directory.is_top()) else {
            return Turn::Read(None);
        };
        let key = (link, observed.inode);
        let mut files = self.0.lock();
        let Some(file) = files.get_mut(&key) else {
            if files.len() >= FILES_MAX {
                return Turn::Read(None);
            }
            let remaining_links = link.names - 1;
            let state = State::Reading(Vec::new());
            files.insert(
                key,
                File {
                    left: remaining_links,
                    state,
                },
            );
            return Turn::Read(Some(key));
        };
        file.left = file.left.saturating_sub(1);
        match &mut file.state {
            State::Reading(waiting) => {
                let (section, name) = (Arc::clone(section), observed.name.clone());
                waiting.push(Waiting {
                    section,
                    index,
                    name,
                    seen: observed,
                });
                Turn::Wait
            }
            State::Read(read_entry) if is_same(read_entry, &observed) => {
                let read_entry = Entry {
                    name: observed.name,
                    ..read_entry.clone()
                };
                if file.left == 0 {
                    files.remove(&key);
                }
                Turn::Known(read_entry)
            }
            State::Read(_) => Turn::Read(None),
        }
    }

    /// Records that the file was read as `entry`, or could not be read, and resolves the links that wait for it.
    pub fn end(&self, shared: &Shared, sink: &mut Sink, key: LinkKey, entry: Option<&Entry>) -> Result<()> {
        let waiting = {
            let mut files = self.0.lock();
            let Some(file) = files.remove(&key) else {
                return Ok(());
            };
            let is_remembered = |entry: &&Entry| file.left > 0 && LongHeld::len(entry) == 0;
            if let Some(entry) = entry.filter(is_remembered) {
                let (remaining_links, state) = (file.left, State::Read(entry.clone()));
                files.insert(
                    key,
                    File {
                        left: remaining_links,
                        state,
                    },
                );
            }
            match file.state {
                State::Reading(waiting) => waiting,
                State::Read(_) => Vec::new(),
            }
        };
        for Waiting {
            section,
            index,
            name,
            seen: observed,
        } in waiting
        {
            match entry.filter(|entry| is_same(entry, &observed)) {
                Some(entry) => take(
                    shared,
                    sink,
                    &section,
                    index,
                    Entry {
                        name,
                        ..entry.clone()
                    },
                )?,
                // The file has changed since, or was unreadable through the other link, so read it through this one.
                None => shared.queue.push_tasks(vec![Task::Large(section, index)]),
            }
        }
        Ok(())
    }
}

/// Fills a slot with an entry that was read through another link.
pub(super) fn take(
    shared: &Shared,
    sink: &mut Sink,
    section: &Arc<Section>,
    index: u32,
    entry: Entry,
) -> Result<()> {
    add(&shared.stats.files, 1);
    add(&shared.stats.bytes, entry.size());
    shared.long_held.add(&entry);
    section.fill(index, Some(entry));
    section.part_done(shared, sink)
}

/// Whether the file is unchanged since it was read through another link.
fn is_same(read: &Entry, observed: &Entry) -> bool {
    !read.changed_while_read
        && read.size() == observed.size()
        && read.mtime == observed.mtime
        && read.ctime == observed.ctime
}
