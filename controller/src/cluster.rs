//! Runs several controllers as one cluster. The Raft leader is the *active* member and runs all services; the others
//! mirror its store and relay client connections to it. A member's time as the active one is a *tenure*. A single
//! controller runs the same code without peers.
//!
//! **Architecture invariants.** Only an in-sync member becomes active. Packs are mirrored before they are registered. A
//! member accepts no mirrored write until its own tenure has stopped completely. No member deletes objects on another:
//! in-sync members follow the catalog's tombstones. See `controller/CLUSTER.md`.

mod bucket;
mod failover;
mod leadership;
mod member;
pub mod membership;
pub(crate) mod mirror;
mod network;
mod start;
mod status;
mod tolerance;
mod watch;

pub use failover::layout::{Layout, SiteStatus};
pub(crate) use failover::service::Failover;
pub use leadership::space::StoreSpace;
pub(crate) use leadership::tenure::Services;
pub use member::LocalMember;
pub(crate) use mirror::stream_mirror::StreamMirror;
pub(crate) use start::{open, run};
pub use status::{MemberState, MemberStatus};
pub(crate) use tolerance::ToleranceSample;
pub use tolerance::{Survival, Tolerance};
