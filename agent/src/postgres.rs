//! Physical backups of PostgreSQL clusters: files of a running server, and the WAL that makes them one point in time.
//!
//! One session with the server stays open from start to stop and until the snapshot is committed: whatever ends it, a crash
//! of this process included, takes the server out of backup mode and gives its WAL free. [`take()`] tells the order of
//! things. What is known of PostgreSQL's formats is in `holdfast_postgres`; here is what asks servers and reads files.

mod backup_mode;
mod check;
mod cluster_config;
mod configuration;
mod control_file;
mod finding;
mod login;
mod manifest;
mod pages;
mod probe;
pub(crate) mod rows;
mod rules;
mod selection;
mod server;
mod session;
mod staging;
mod standby;
mod stream;
mod take;
mod wal;

pub use check::{Asked, check};
pub(crate) use cluster_config::archiving_section;
pub use cluster_config::{ClusterConfig, cluster_of, not_a_member, section_of};
pub use finding::Finding;
pub use manifest::{Manifest, ManifestTablespace};
pub use pages::{Checked, DamagedPage, PageWatch};
pub(crate) use probe::Probe;
pub use rules::{ClusterRules, RelationPages};
pub(crate) use session::{Session, column};
pub use staging::Staging;
pub(crate) use standby::NOT_RECEIVING;
pub(crate) use stream::{WalFollower, will_confirm};
pub use take::{Held, Looked, Order, Part, Passes, Taken, look, take};
