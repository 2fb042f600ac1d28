//! The web console: its guards and pages over HTTP, its use in a real browser, and its speed.

mod browser;
mod guards;
mod pages;
mod roles;
mod speed;
