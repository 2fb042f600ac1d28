//! Describes a source kind with data and pure functions. Shared code asks a kind's [`Descriptor`] instead of comparing
//! its name. See `common/sources/README.md`.

#![forbid(unsafe_code)]

pub mod document;
pub mod protect;
pub mod restore;
pub mod snapshots;

/// What all programs know about a source kind.
pub struct Descriptor {
    /// The key of its settings in a document, and the name that its snapshots record.
    pub name: &'static str,
    /// Its settings.
    pub document: document::Document,
    /// What its snapshots contain.
    pub snapshots: snapshots::Snapshots,
    /// How its sources are discovered, registered and succeeded.
    pub protect: protect::Protect,
    /// Its restore targets, and their options.
    pub restore: restore::Restore,
}
