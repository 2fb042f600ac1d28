//! Restores the objects of a snapshot into a cluster.

mod apply;
mod caveats;
mod helm;
mod mapping;
mod options;
mod order;
mod owners;
mod plan;
mod report;
mod sanitise;
mod volumes;
mod writer;

pub use apply::run;
pub use options::{Existing, Options};
pub use plan::{Files, test};
pub use report::{Audience, Report};
