//! The console in headless Chromium. With `HOLDFAST_SCREENSHOTS=DIR`, these tests save every page in both themes and
//! at the width of a phone.

mod daily;
mod first_day;
mod hosts;
mod monitor;
mod plans;
mod restore;
mod roles;
mod single_sign_on;
mod undo;
