//! How a source is set up.

use holdfast_kind::protect::{Placement, Protect};
use serde_json::json;

pub(crate) const PROTECT: Protect = Protect {
    placement: Placement::Search,
    example: Some("git DIRECTORY"),
    arguments: |item| item.path.map(Into::into),
    register: |request| {
        let is_valid = !request.is_continuous && request.exclude.is_empty();
        is_valid.then(|| json!({"roots": request.roots}).to_string())
    },
    ..Protect::DEFAULT
};
