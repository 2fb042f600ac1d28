//! Reads how much of the host's CPU, disks and memory is available for work that production must not notice.

mod activity;
pub mod cgroup;
pub mod pressure;
