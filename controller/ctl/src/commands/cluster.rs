//! Commands for the controllers: their addresses, membership, sites and failover.

mod address;
mod failback;
mod forced;
mod former_tails;
mod member_addresses;
mod members;
mod site;
