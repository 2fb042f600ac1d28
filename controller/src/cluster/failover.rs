//! Planned and forced failover between sites.

mod force;
mod layout;
mod service;
mod sites;
