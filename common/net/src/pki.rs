//! The cluster's certificates: an offline root CA, the controllers' issuing CA, and leaf certificates.
//!
//! Only the root issues admin certificates. [`verify`] rejects an `admin` leaf that chains through an intermediate, so
//! an attacker who captures the issuing CA can impersonate agents and controllers but not operators.

mod ca;
mod host_names;
mod identity_file;
pub mod peer;
pub mod verify;

pub use ca::{Fingerprint, IssuingCa, RootCa};
pub use host_names::HostNames;
pub(crate) use identity_file::validity;
pub use identity_file::{TlsIdentity, ends_at};
