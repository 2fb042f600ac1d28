//! Reads the metadata of files, and detects the conditions under which a plain read would be wrong or harmful.

mod access_times;
mod attributes;
mod holes;
mod leased;
mod mapped;
mod settled;
