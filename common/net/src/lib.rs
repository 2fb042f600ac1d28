//! Networking and security shared by all programs: identities and certificates, join tokens and sealed keys, mutually
//! authenticated servers and clients, traces, logs, metrics and orderly shutdown.

#![forbid(unsafe_code)]

pub mod address;
mod alpn;
pub mod client;
mod credentials;
mod error;
mod host;
pub mod host_limits;
mod identity;
pub mod keys;
mod observability;
pub mod pem;
pub mod pki;
mod read_ahead;
mod records;
pub mod relay;
pub mod retry;
pub mod server;
pub mod status;

pub use credentials::{kit, passphrase, sealed, seed, settings_key, token};
pub use error::{NetError, Result};
pub use host::{durable, notify, preflight, settings, shutdown};
pub use identity::{CONTROLLER_DNS_NAME, Identity, Role};
pub use observability::{health, metrics, telemetry, trace};
pub use records::{
    audit, audit_copy, catalog_copy, drill_report, job_records, period_report, replacement, signed_file,
};
