//! The contents and gaps of a WAL archive, and the commands with which a server uses it.

mod command;
mod contents;
mod gaps;
