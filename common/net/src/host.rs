//! What a service needs from its host: configuration files, durable writes, permissions, signals and systemd.

pub mod durable;
pub mod notify;
pub mod preflight;
pub mod settings;
pub mod shutdown;
