//! How a source is set up.

use holdfast_kind::protect::{Placement, Protect};

pub(crate) const PROTECT: Protect = Protect {
    placement: Placement::Trees,
    can_watch: true,
    example: Some("files DIRECTORY"),
    arguments: |item| item.path.map(Into::into),
    ..Protect::DEFAULT
};
