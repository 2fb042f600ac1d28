//! The behaviour that all continuously followed sources share.

mod followers;
mod retention;
pub(super) mod tail;
