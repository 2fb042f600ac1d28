//! Writes the content of files, and reuses data that the target already has.

pub(super) mod big_file;
pub(super) mod direct;
pub(super) mod existing;
pub(super) mod large;
mod rewrite;
pub(super) mod sparse;
pub(super) mod staging;
