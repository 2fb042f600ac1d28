//! What the test restores and drills of all source kinds share: the scratch directory, its limits, and the verdict.

pub mod findings;
pub mod headroom;
pub mod scratch;
pub mod verdict;

use holdfast_core::{Fault, fault};

/// The error of a test or drill that was cancelled.
pub fn cancelled_error() -> Fault {
    fault::interrupted("the job was cancelled")
}
