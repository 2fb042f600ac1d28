//! How a source is set up.

use holdfast_kind::protect::Protect;

pub(crate) const PROTECT: Protect = Protect {
    creates_login: true,
    example: Some("redis"),
    arguments: |item| item.port_or("--socket"),
    register: |request| {
        let continuous = if request.is_continuous {
            r#","continuous":true"#
        } else {
            ""
        };
        Some(format!(
            r#"{{"method":"replication","read_from":"prefer-replica"{continuous}}}"#
        ))
    },
    ..Protect::DEFAULT
};
