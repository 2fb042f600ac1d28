//! The jobs of an agent that restore a cluster: restores, test restores, drills and standbys.

pub mod cluster;
pub mod configuration;
pub mod drill;
pub mod instant;
pub mod recovery_target;
pub mod standby;
pub mod test_restore;
