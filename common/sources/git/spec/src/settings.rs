//! The settings in a source document.

use holdfast_kind::document::Document;

pub(crate) const DOCUMENT: Document = Document {};
