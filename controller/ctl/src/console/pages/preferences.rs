//! A browser's choice of theme, time zone and automatic reloads.

use crate::console::{
    http::{
        failure::Reply,
        page::{Page, RELOAD_COOKIE, Theme},
    },
    view::zone,
};
use axum::{Form, extract::Query, http::header, response::IntoResponse as _};
use holdfast_core::fault::invalid;
use minijinja::{Value, context};
use serde::Deserialize;

/// Lifetime of a cookie. The choice is not secret, so it may outlive the console's process.
const COOKIE_LIFETIME_SECONDS: u32 = 365 * 24 * 3600;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Choice {
    theme: String,
    zone: String,
    reload: bool,
    /// The page to return to.
    back: String,
}

pub(super) async fn set_theme(page: Page, Form(choice): Form<Choice>) -> Reply {
    let theme =
        Theme::parse(&choice.theme).ok_or_else(|| invalid("The theme must be system, light or dark."))?;
    remember(&page, Theme::COOKIE, theme.name(), &choice.back)
}

pub(super) async fn set_reload(page: Page, Form(choice): Form<Choice>) -> Reply {
    let value = if choice.reload { "on" } else { "off" };
    remember(&page, RELOAD_COOKIE, value, &choice.back)
}

pub(super) async fn show_zones(page: Page, Query(choice): Query<Choice>) -> Reply {
    let zones: Value = jiff::tz::db().available().map(|name| name.to_string()).collect();
    page.render("zone.html", context! { zones, back => choice.back })
}

pub(super) async fn set_zone(page: Page, Form(choice): Form<Choice>) -> Reply {
    let name = match choice.zone.trim() {
        "" => zone::UNCHOSEN.to_owned(),
        name => zone::name(&zone::parse(name).ok_or_else(|| {
            invalid(format!("{name} is not a known time zone."))
                .with_hint("Enter a name such as Europe/Berlin.")
        })?),
    };
    remember(&page, zone::COOKIE, &name, &choice.back)
}

fn remember(page: &Page, name: &str, value: &str, back: &str) -> Reply {
    let cookie = format!("{name}={value}; Path=/; Max-Age={COOKIE_LIFETIME_SECONDS}; HttpOnly; SameSite=Lax");
    // The shared console has no base path, and a browser reads `//` or `/\` as the start of another site's address.
    let is_path = back.starts_with('/')
        && !back.starts_with("//")
        && back.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    let redirect = page.redirect(if is_path { back } else { "/" })?;
    Ok(([(header::SET_COOKIE, cookie)], redirect).into_response())
}
