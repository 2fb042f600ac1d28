//! The leader's background tasks (duties): schedules, retention, garbage collection, scrubbing, test restores and
//! alerts.

mod alerts;
mod automatic_tests;
mod base_backups;
mod cleanup;
mod collect;
mod extra_backups;
mod group_retention;
mod groups;
mod repair;
mod retention;
mod root_scrub;
mod schedules;
mod scrub;
mod second_primaries;
mod stream_retention;
mod test_restores;
mod tick;
mod timings;

pub use alerts::AlertDuty;
pub use automatic_tests::AutomaticTests;
pub use base_backups::BaseBackups;
pub(crate) use cleanup::Cleanup;
pub use collect::Collect;
pub use extra_backups::ExtraBackups;
pub use group_retention::GroupExpiry;
pub use groups::Groups;
pub(crate) use repair::Repairs;
pub use retention::Retention;
pub use root_scrub::RootScrub;
pub use schedules::Schedules;
pub(crate) use schedules::wait_reason;
pub use scrub::Scrub;
pub(crate) use second_primaries::SecondPrimaries;
pub use stream_retention::StreamRetention;
pub use test_restores::TestRestores;
pub use tick::{Tick, log_clock_steps};
pub use timings::Timings;
