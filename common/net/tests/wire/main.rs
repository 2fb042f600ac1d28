//! Tests with real clients and a real server: authentication, connection handling and trace propagation.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod fixture;
mod live;
mod trace;
mod trust;
