//! Reads the metadata of files, and detects the conditions under which a plain read would be wrong or harmful.

pub(super) mod access_times;
pub(super) mod attributes;
pub(super) mod holes;
pub(super) mod mapped_writes;
pub(super) mod prefetch;
