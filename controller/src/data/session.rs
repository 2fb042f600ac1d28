//! Session state that the leader keeps outside the catalog: the leases.

mod leases;

pub use leases::{Leases, expire_leases};
