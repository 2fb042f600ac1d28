//! How a source is set up.

use holdfast_kind::protect::Protect;

pub(crate) const PROTECT: Protect = Protect {
    // A physical backup of the server includes the databases that were loaded from a dump.
    included_in: Some("postgres"),
    ..Protect::DEFAULT
};
