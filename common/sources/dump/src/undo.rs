//! Undoes the changes of past transactions in a live database.
//!
//! An *incident* is a series of *steps*. A scratch server shows the *states* before and after each step, and their
//! differences are exactly the incident's work. [`Capture`] reduces them to net changes in files, and [`Changes`] reverts
//! those on the *target* in one transaction, apart from the batches that fill a large column.
//! `common/sources/dump/UNDO.md` gives the reasons.

mod bulk;
mod capture;
mod catalog;
mod columns;
mod fates;
mod fill;
mod later_keys;
mod live;
mod marker;
mod merge;
mod migration;
mod read;
mod sample;
mod schema;

pub use capture::{Capture, Options};
pub use later_keys::LaterKeys;
pub use live::{Changes, Choices, Run};
pub use read::{Blocks, Places};
pub use schema::{RenamedState, Renames};
