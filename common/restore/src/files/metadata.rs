//! Restores ownership, modes, extended attributes, flags and hard links.

pub(super) mod ancestors;
pub(super) mod attributes;
pub(super) mod deferred;
pub(super) mod hard_links;
mod inode_flags;
pub(super) mod link_groups;
pub(super) mod link_key;
pub(super) mod owners;
pub(super) mod privileges;
pub(super) mod unlocked;
