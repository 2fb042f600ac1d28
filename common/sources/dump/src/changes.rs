//! The logical stream of a continuous source: its stored entries, the text of `test_decoding`, and its bases.

pub mod apply;
pub mod backlog;
mod base;
pub mod decode;
mod difference;
mod entry;
mod files;
pub mod incident;
pub mod layout;
pub mod note;
pub mod range;
pub mod readiness;
pub mod resume;
pub mod schema;
pub mod tracker;
mod window;

pub use base::{BASE_LEN_MAX, BASE_PATH, Base, Cut, ROW_ESTIMATES_QUERY, StoredBase, Visible};
pub use entry::{CHANGE_LEN_MAX, COMMIT_FRAME_LEN, Decoder, Encoder, Entry, Item};
