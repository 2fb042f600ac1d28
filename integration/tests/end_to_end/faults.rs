//! Kills, network faults and other interruptions.

mod expired_session;
mod host_changes;
mod interruptions;
mod kills;
mod network_faults;
mod resume;
