//! The restore targets and their options.

use holdfast_kind::restore::Restore;

pub(crate) const RESTORE: Restore = Restore {};
