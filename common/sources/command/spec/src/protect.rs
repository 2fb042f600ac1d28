//! How a source is set up.

use holdfast_kind::protect::{Placement, Protect};

pub(crate) const PROTECT: Protect = Protect {
    placement: Placement::SourceName,
    ..Protect::DEFAULT
};
