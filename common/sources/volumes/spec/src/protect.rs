//! How a source is set up.

use crate::is_name;
use holdfast_kind::protect::{Placement, Protect};
use serde_json::json;

pub(crate) const PROTECT: Protect = Protect {
    placement: Placement::NamedTrees("/volumes"),
    can_watch: true,
    arguments: |item| match is_name(item.location) {
        true => Some(item.location.into()),
        false => Some(format!("--socket {}", item.path?)),
    },
    register: |request| {
        let is_valid = !request.is_continuous && request.roots.is_empty() && request.exclude.is_empty();
        let settings = request
            .on_change
            .map_or(json!({}), |delay| json!({"on_change": delay}));
        is_valid.then(|| settings.to_string())
    },
    ..Protect::DEFAULT
};
