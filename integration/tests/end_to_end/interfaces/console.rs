//! The web console: its guards and pages over HTTP, its use in a real browser, and its speed.

mod browser;
mod daily;
mod files;
mod guards;
mod kinds;
mod pages;
mod plans;
mod restore;
mod roles;
mod settings;
mod shared;
mod speed;
mod storage;
