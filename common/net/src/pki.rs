//! The cluster's certificates: an offline root, an issuing CA of the controllers, and leaves.
//!
//! Only the root makes admins. A leaf that says `admin` and chains through an intermediate is refused by
//! [`verify`], so whoever captures the issuing CA can impersonate agents and controllers but not operators.

mod ca;
mod host_names;
mod identity_file;
pub mod peer;
pub mod verify;

pub use ca::{Fingerprint, IssuingCa, RootCa};
pub use host_names::HostNames;
pub(crate) use identity_file::validity;
pub use identity_file::{TlsIdentity, ends_at};
