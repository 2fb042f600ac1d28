//! What of an entry gives rights on the host that it comes to: a program that runs as its owner, a file's capabilities, the way to a
//! disk. In another host's snapshot they are the word of whoever controls that host.

use super::attributes::{CAPABILITY, SET_GROUP_ID, SET_USER_ID};
use crate::files::dir::Dir;
use holdfast_core::ErrorKind;
use holdfast_repo::{Attributes, Entry, EntryKind};

/// The entry as it comes back where they are left out: without them, or not at all if it is nothing else.
pub(crate) fn admit(dir: &Dir, mut entry: Entry) -> Option<Entry> {
    if !dir.target.unprivileged {
        return Some(entry);
    }
    let note = |what: &str| {
        let path = dir.path.path_of(&entry.name);
        dir.target
            .privileges_left
            .add_text(path, ErrorKind::Denied, what.to_owned());
    };
    if matches!(
        entry.kind,
        EntryKind::CharDevice { .. } | EntryKind::BlockDevice { .. }
    ) {
        note("device, skipped");
        return None;
    }
    let is_file = matches!(entry.kind, EntryKind::File { .. });
    let capable = entry
        .attributes
        .as_deref()
        .filter(|more| more.xattrs.get(CAPABILITY).is_some());
    let left = [
        (is_file && entry.mode & SET_USER_ID != 0, "set-user-id"),
        (is_file && entry.mode & SET_GROUP_ID != 0, "set-group-id"),
        (capable.is_some(), "capabilities"),
    ];
    let left: Vec<&str> = left
        .into_iter()
        .filter_map(|(is_left, what)| is_left.then_some(what))
        .collect();
    if left.is_empty() {
        return Some(entry);
    }
    note(&left.join(", "));
    let rest = capable.map(without_capabilities);
    if let Some(rest) = rest {
        entry.attributes = rest.boxed();
    }
    if is_file {
        entry.mode &= !(SET_USER_ID | SET_GROUP_ID);
    }
    Some(entry)
}

fn without_capabilities(more: &Attributes) -> Attributes {
    let others = more.xattrs.iter().filter(|(name, _)| *name != CAPABILITY);
    let xattrs = others
        .map(|(name, value)| (name.to_vec(), value.to_vec()))
        .collect();
    Attributes {
        xattrs,
        ..more.clone()
    }
}
