//! Writes the content of files, and reuses data that the target already has.

mod big_file;
mod direct;
mod existing;
mod large;
mod rewrite;
mod sparse;
