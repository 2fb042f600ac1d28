//! Permissions, keys, certificates and secrets.

pub(crate) mod access;
mod agent_certificate;
pub(crate) mod audit_log;
#[cfg(debug_assertions)]
mod certificate_renewal;
mod compromised_controller;
mod custody;
mod file_modes;
mod key_rotation;
mod restored_privileges;
#[cfg(debug_assertions)]
mod reusable_tokens;
mod secrets;
mod unauthenticated_clients;
