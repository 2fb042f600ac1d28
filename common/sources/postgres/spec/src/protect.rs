//! How a source is set up.

use holdfast_kind::protect::Protect;

pub(crate) const PROTECT: Protect = Protect {
    creates_login: true,
    example: Some("postgres"),
    arguments: |item| item.port_or("--data-dir"),
    ..Protect::DEFAULT
};
