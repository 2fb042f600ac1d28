//! Writing to the journals of sources: sessions, pages of files, and streams. See `docs/design/journals.md`.

mod buffer;
mod pages;
mod resume;
mod sealing;
mod sender;
mod session;
mod shared;
mod writer;

pub use resume::Resume;
pub(crate) use resume::{journal_end, tail_end};
pub(crate) use sealing::{About, PageFile, SealedFile, Sealing, lengths_of};
pub(crate) use session::{Journal, Journals, Opened, Session, blocking, is_over, wire, within};
pub use shared::WriterOptions;
pub(crate) use shared::{WriterStatus, page_interval};
pub use writer::{APPEND_MAX, StreamWriter};
