//! Writing to the journals of sources: sessions, pages of files, and streams. See `common/engine/JOURNALS.md`.

mod buffer;
mod incoming;
mod pages;
mod records;
mod resume;
mod sealing;
mod sender;
mod session;
mod shared;
mod writer;
mod zeros;

pub use incoming::{CompressedFile, IncomingFile};
pub use pages::ArchivedFile;
pub use resume::Resume;
pub(crate) use resume::{journal_end, system_id, tail_end};
pub use sealing::{Encoding, FileMetadata, PageFile, SealedFile, Sealing, piece_lengths};
pub use session::{Journal, Journals, PageSession, Session, is_session_ended, wire, within};
pub use shared::WriterOptions;
pub(crate) use shared::{WriterStatus, page_interval};
pub use writer::{APPEND_MAX, StreamWriter};
