//! Physical backups of PostgreSQL clusters: files of a running server, and the WAL that makes them one point in time.
//!
//! One session with the server stays open from start to stop and until the snapshot is committed: whatever ends it, a crash
//! of this process included, takes the server out of backup mode and gives its WAL free. [`backup()`] tells the order of
//! things. What is known of PostgreSQL's formats is in `holdfast_postgres`; here is what asks servers and reads files.

mod backup;
mod check;
pub(super) mod kind;
mod login;
mod probe;
pub(crate) mod rows;
mod server;
mod session;
mod stale_standby;
mod stream;
pub mod wal;

pub(crate) use backup::standby::NOT_RECEIVING;
pub use backup::{
    Held, Looked, Order, Part, Passes, Taken, look,
    manifest::{Manifest, ManifestTablespace},
    staging::Staging,
    take,
};
pub use check::{Asked, check, finding::Finding};
pub(crate) use probe::Probe;
pub(crate) use session::{Session, column};
pub(crate) use stream::{WalFollower, will_confirm};
