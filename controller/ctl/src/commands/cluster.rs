//! Commands for the controllers: their addresses, membership, sites and failover.

pub(crate) mod address;
mod failback;
mod forced;
mod former_store;
mod former_tails;
mod member_addresses;
pub(crate) mod members;
pub(crate) mod site;
