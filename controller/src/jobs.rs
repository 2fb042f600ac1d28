//! The leader's runtime handling of jobs: the agents' control streams, admission to job slots, and dispatch.

mod admission;
mod dispatch;
mod followed;
mod hub;
mod undo;

pub(crate) use admission::held_back;
pub(crate) use dispatch::{abandon_attempt, offer};
pub use dispatch::{dispatch, lose_jobs_without_agent};
pub use hub::{Hub, Registration, STREAM_QUEUE};
