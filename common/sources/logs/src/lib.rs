//! The logic of log sources: decides which bytes of which files to store next, and defines their stored format.
//!
//! This crate performs no I/O and reads no clock. The agent supplies listings and file content through [`Files`].

#![forbid(unsafe_code)]

mod entry;
mod event;
mod file;
pub mod journald;
mod lines;
mod matching;
pub mod names;
mod padding;
mod position;
mod sequences;
mod tracker;

pub use event::{Event, FormatError, GapReason, events, summarize};
pub use file::{Encoding, File, FileKey, Files, Listing, ReadError, Role, SETTLE_TIME, Stamp};
pub use holdfast_logs_spec::{JournaldSettings, KIND, Settings};
pub use lines::{Line, Lines};
pub use sequences::{Continuity, JournalHeader};
pub use tracker::{FILES_MAX, Gap, PAUSE_MIN_MS, Round, Tracker};
