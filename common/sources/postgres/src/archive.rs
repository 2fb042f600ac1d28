//! The contents and gaps of a WAL archive, and the commands with which a server uses it.

pub(crate) mod command;
pub(crate) mod contents;
pub(crate) mod gaps;
