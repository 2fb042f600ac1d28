//! Tests backups of real PostgreSQL servers, against a `Remote` that keeps packs in memory. Needs PostgreSQL 15 in
//! `/usr/lib/postgresql`. If the tests run as root, the servers run as the user `postgres`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod backup;
mod cleanup;
mod damage;
mod full;
#[allow(dead_code, reason = "shared with the engine's tests, which use all of it")]
#[path = "../engine/fixture.rs"]
mod host;
mod increments;
mod moved;
mod refusals;
mod server;
mod standby;
