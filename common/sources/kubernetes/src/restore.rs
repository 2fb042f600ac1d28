//! Restores the objects of a snapshot, and the contents of its claims, into a cluster.

mod apply;
mod caveats;
mod claim_plan;
mod contents;
mod files;
mod helm;
mod helper;
mod mapping;
mod options;
mod order;
mod owners;
mod plan;
mod report;
mod sanitise;
mod scratch;
mod storage;
mod volumes;
mod writer;

pub use apply::run;
pub use files::{Files, Tree};
pub use options::{Existing, Options};
pub use plan::test;
pub use report::{Audience, Report};
pub use scratch::Drill;
