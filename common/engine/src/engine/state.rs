//! The data of a run. Nothing here reads a file, or depends on the operations that change it.

pub(super) mod dir_assembly;
pub(super) mod file_assembly;
pub(super) mod hard_links;
pub(super) mod large_file;
pub(super) mod leased_files;
pub(super) mod listing;
pub(super) mod live_data;
pub(super) mod packer;
pub(super) mod queue;
pub(super) mod seen_chunks;
pub(super) mod skipped_mounts;
pub(super) mod tree;
pub(super) mod xattr_usage;
