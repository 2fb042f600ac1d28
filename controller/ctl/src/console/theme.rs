//! The switch between the system, light and dark themes.

use super::{
    failure::Reply,
    page::{Page, Theme},
};
use crate::error::invalid;
use axum::{Form, http::header, response::IntoResponse as _};
use serde::Deserialize;

/// Lifetime of the theme cookie. The choice is not secret, so it may outlive the console's process.
const COOKIE_LIFETIME_SECONDS: u32 = 365 * 24 * 3600;

#[derive(Deserialize)]
pub(super) struct Choice {
    theme: String,
    /// The page to return to.
    back: String,
}

pub(super) async fn switch(page: Page, Form(Choice { theme, back }): Form<Choice>) -> Reply {
    let theme = Theme::parse(&theme).ok_or_else(|| invalid("The theme must be system, light or dark."))?;
    let cookie = format!(
        "{}={}; Path=/; Max-Age={COOKIE_LIFETIME_SECONDS}; HttpOnly; SameSite=Lax",
        Theme::COOKIE,
        theme.name()
    );
    let is_path = back.starts_with('/') && back.bytes().all(|byte| byte.is_ascii_graphic());
    let redirect = page.redirect(if is_path { &back } else { "/" })?;
    Ok(([(header::SET_COOKIE, cookie)], redirect).into_response())
}
