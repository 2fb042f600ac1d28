//! Reads a large file with several hard links only once. The other links reuse the resulting entry.
//!
//! Small files are read once per link, which costs less than tracking them.
//!
//! A link is identified by its *slot*: its index in a [`Section`], which is a range of a directory's entries.

use super::store_chunk::Sink;
use crate::engine::{
    inspect::attributes::hard_link,
    shared::Shared,
    state::{
        hard_links::{HardLinkTracker, LinkKey, LinkState, TrackedFile, WaitingLink},
        queue::Task,
        tree::Section,
        xattr_usage::LargeXattrUsage,
    },
    stats::add,
};
use holdfast_core::Result;
use holdfast_repo::Entry;
use rustix::fs::Stat;
use std::sync::Arc;

/// Maximum number of files that are tracked until their other links are found, which takes a few MiB. Further files are
/// read once per link.
const FILES_MAX: usize = 8 * 1024;

/// The action for one link to a file.
pub(crate) enum LinkAction {
    /// Read the file. If a key is given, pass it to `finish_file` afterwards, because other links may be waiting.
    Read(Option<LinkKey>),
    /// Do nothing: the worker that reads the file also fills this link's slot.
    Wait,
    /// Use this entry, which was read through another link.
    Reuse(Entry),
}

impl HardLinkTracker {
    /// Returns the action for the link at `index` of a section. `observed` is its entry according to `stat`.
    pub fn action_for(
        &self,
        shared: &Shared,
        stat: &Stat,
        section: &Arc<Section>,
        index: u32,
        observed: Entry,
    ) -> LinkAction {
        let Some(link) = hard_link(shared, stat) else {
            return LinkAction::Read(None);
        };
        // A file that is itself a backup root is not tracked.
        if section.directory.is_top() {
            return LinkAction::Read(None);
        }
        let key = (link, observed.inode);
        let mut files = self.0.lock();
        let Some(file) = files.get_mut(&key) else {
            if files.len() >= FILES_MAX {
                return LinkAction::Read(None);
            }
            let remaining_links = link.names - 1;
            let state = LinkState::Reading(Vec::new());
            files.insert(
                key,
                TrackedFile {
                    remaining_links,
                    state,
                },
            );
            return LinkAction::Read(Some(key));
        };
        file.remaining_links = file.remaining_links.saturating_sub(1);
        match &mut file.state {
            LinkState::Reading(waiting) => {
                let (section, name) = (Arc::clone(section), observed.name.clone());
                waiting.push(WaitingLink {
                    section,
                    index,
                    name,
                    observed,
                });
                LinkAction::Wait
            }
            LinkState::Read(read_entry) if is_unchanged(read_entry, &observed) => {
                let read_entry = Entry {
                    name: observed.name,
                    ..read_entry.clone()
                };
                if file.remaining_links == 0 {
                    files.remove(&key);
                }
                LinkAction::Reuse(read_entry)
            }
            LinkState::Read(_) => LinkAction::Read(None),
        }
    }

    /// Records that the file was read as `entry`, or could not be read, and resolves the links that wait for it.
    pub fn finish_file(
        &self,
        shared: &Shared,
        sink: &mut Sink,
        key: LinkKey,
        entry: Option<&Entry>,
    ) -> Result<()> {
        let waiting = {
            let mut files = self.0.lock();
            let Some(file) = files.remove(&key) else {
                return Ok(());
            };
            // Keep the entry for links that are found later, unless its extended attributes would take too much memory.
            let is_remembered =
                |entry: &&Entry| file.remaining_links > 0 && LargeXattrUsage::counted_len(entry) == 0;
            if let Some(entry) = entry.filter(is_remembered) {
                let (remaining_links, state) = (file.remaining_links, LinkState::Read(entry.clone()));
                files.insert(
                    key,
                    TrackedFile {
                        remaining_links,
                        state,
                    },
                );
            }
            match file.state {
                LinkState::Reading(waiting) => waiting,
                LinkState::Read(_) => Vec::new(),
            }
        };
        for WaitingLink {
            section,
            index,
            name,
            observed,
        } in waiting
        {
            match entry.filter(|entry| is_unchanged(entry, &observed)) {
                Some(entry) => fill_from_link(
                    shared,
                    sink,
                    &section,
                    index,
                    Entry {
                        name,
                        ..entry.clone()
                    },
                )?,
                // The file changed after it was read through the other link, or could not be read there. Read it
                // through this link.
                None => shared.queue.push_tasks(vec![Task::ReadLarge(section, index)]),
            }
        }
        Ok(())
    }
}

/// Fills a slot with an entry that was read through another link.
pub(super) fn fill_from_link(
    shared: &Shared,
    sink: &mut Sink,
    section: &Arc<Section>,
    index: u32,
    entry: Entry,
) -> Result<()> {
    add(&shared.stats.files, 1);
    add(&shared.stats.bytes, entry.size());
    shared.large_xattrs.add(&entry);
    section.fill(index, Some(entry));
    section.part_done(shared, sink)
}

/// Whether the file is unchanged since it was read through another link.
fn is_unchanged(read: &Entry, observed: &Entry) -> bool {
    !read.changed_while_read
        && read.size() == observed.size()
        && read.mtime == observed.mtime
        && read.ctime == observed.ctime
}
