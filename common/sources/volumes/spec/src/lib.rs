//! The settings and the descriptor of the source kind `volumes`.

#![forbid(unsafe_code)]

mod protect;
mod restore;
mod settings;
mod snapshots;

pub use settings::Settings;

/// The name of the kind.
pub const KIND: &str = "volumes";

/// `NAME_MAX` of Linux file systems; the engines name a directory after each volume.
const NAME_LEN_MAX: usize = 255;

/// The descriptor of the kind.
pub static DESCRIPTOR: holdfast_kind::Descriptor = holdfast_kind::Descriptor {
    name: KIND,
    document: settings::DOCUMENT,
    snapshots: snapshots::SNAPSHOTS,
    protect: protect::PROTECT,
    restore: restore::RESTORE,
};

/// Whether the engines accept `text` as the name of a volume or a container. Such a name is safe in paths and commands.
#[must_use]
pub fn is_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    text.len() <= NAME_LEN_MAX
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(is_allowed)
}
