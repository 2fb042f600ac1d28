//! Several controllers as one. The Raft leader is the *active* member and runs all services; the others mirror its
//! store and relay client connections to it. A single controller runs the same code without peers.
//!
//! **Architecture invariants.** Only an in-sync member becomes active. Packs are mirrored before they are registered.
//! A member accepts no mirrored write until its own tenure has stopped completely. Nobody deletes remotely: in-sync
//! members follow the catalog's tombstones. See `docs/design/cluster.md`.

mod addresses;
mod candidacy;
mod catch_up;
mod clocks;
mod credentials;
mod directory;
mod election;
mod failover_service;
mod force;
mod healing;
pub mod join;
mod layout;
mod leftovers;
mod listener;
mod local_copy;
mod log_disk;
mod member;
mod membership;
mod mirror;
mod outage;
mod peers;
mod protocol;
mod rollback;
mod service;
mod sites;
mod skew;
mod space;
mod start;
mod status;
mod stream_copy;
mod stream_mirror;
mod supervisor;
mod tenure;
mod tolerance;
mod tolerance_watch;
mod transport;
mod upgrade;
mod watch;
mod witness;

pub(crate) use failover_service::Failover;
pub use layout::{Layout, SiteStatus};
pub use member::LocalMember;
pub use space::StoreSpace;
pub(crate) use start::{open, run};
pub use status::{MemberState, MemberStatus};
pub(crate) use stream_mirror::StreamMirror;
pub(crate) use tenure::Services;
pub(crate) use tolerance::ToleranceSample;
pub use tolerance::{Survival, Tolerance};
