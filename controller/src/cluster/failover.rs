//! Planned and forced failover between sites.

mod force;
pub(super) mod layout;
pub(super) mod service;
pub(super) mod sites;
