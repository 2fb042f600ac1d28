//! The commands that are built into an agent for the recovery of a lost host. A plan names them like those of
//! `agent.toml`, and an agent runs them only with the consent of its host's owner.

/// Stops the services that use the paths to be restored. It precedes the restores.
pub const STOP: &str = "holdfast.stop";
/// Starts the restored databases under their services.
pub const START_DATABASES: &str = "holdfast.start-databases";
/// Starts the other services.
pub const START_SERVICES: &str = "holdfast.start-services";
/// Protects the restored data, and ends the consent.
pub const PROTECT: &str = "holdfast.protect";
/// All commands, in the order in which they run.
pub const COMMANDS: [&str; 4] = [STOP, START_DATABASES, START_SERVICES, PROTECT];
