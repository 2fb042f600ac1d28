//! Reads files and streams, splits them into chunks and writes the chunks to packs.

mod cutter;
mod density;
mod large_file;
mod linked_files;
mod old_file;
mod packer;
mod piece;
mod reader;
mod store_chunk;
mod stream;
