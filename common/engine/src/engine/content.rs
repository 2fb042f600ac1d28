//! Reads files and streams, splits them into chunks and writes the chunks to packs.

pub(super) mod changed_blocks;
mod changed_pages;
mod cutter;
mod database;
pub(super) mod density;
pub(super) mod hard_links;
mod large_file;
mod old_file;
pub(super) mod open_file;
pub(super) mod parts;
mod patch;
pub(super) mod piece;
pub(super) mod reader;
pub(super) mod store_chunk;
pub(super) mod stream;
pub(super) mod stream_input;
