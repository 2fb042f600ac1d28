//! The WAL archive, which serves PostgreSQL's `archive_command` and `restore_command`.
//!
//! A server runs `holdfast-agent wal push` and `wal fetch`. These are small clients that talk to the running agent over
//! a Unix socket (`protocol.rs`). The agent identifies the caller from the socket's peer credentials, and reads the
//! files itself. It reports a file as archived only when the controllers have its bytes on disk and its name in the
//! catalog. One page of the source's journal can hold several files, so other files that the server has ready are
//! archived in the same batch.
//!
//! If `agent.toml` allows a spool, a file counts as archived once it is durable in the spool, and is uploaded in the
//! background (`spool.rs`, `archive/spooling.rs`, `archive/drain.rs`). Every spool is first registered with the
//! controllers, so that an incomplete journal is never reported as complete.

mod archive;
mod archives;
mod backlog;
mod caller;
mod client;
pub(super) mod cluster_files;
mod direct_io;
mod fetcher;
mod local_server;
mod protocol;
mod request_slots;
mod server;
mod spool;
mod spool_record;
mod spool_registration;
mod spooled_file;
mod streamed;
mod timeline_end;
mod tmpfiles;
mod watchdog;

pub use archives::Archives;
pub(crate) use archives::is_spooled;
pub(crate) use caller::{check as check_caller, user_name};
pub use client::{Fetch, Push, fetch, push};
pub(crate) use fetcher::download_journal_file;
pub use server::Socket;
pub use server::serve;
pub(super) use streamed::Streams;
