//! The console's security layer: checks every request, and adds security headers to every response.

use super::{
    access::{self, Decision},
    failure::{Failure, Reply},
    page::{Console, Mode, Page, RELOAD_COOKIE, Theme, Visitor},
    session::{COOKIE, Session, matches_secret},
};
use crate::console::view::zone;
use axum::{
    Router,
    body::{Body, to_bytes},
    extract::{Query, Request},
    http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header, uri::Authority},
    response::{IntoResponse as _, Redirect, Response},
};
use holdfast_core::{
    ErrorKind, Fault, SnapshotId, SourceRef,
    fault::{invalid, not_found},
    message, report,
};
use jiff::tz::TimeZone;
use minijinja::context;
use serde::Deserialize;
use std::{net::IpAddr, sync::Arc, time::Duration};
use tower::ServiceExt as _;

/// Maximum size of a submitted form.
const FORM_MAX: usize = 64 * 1024;
/// Maximum time until a response begins. The body of a download is not limited.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of bytes of axum's explanation for a rejected request that are shown.
const REJECTION_MAX: usize = 4096;

const SECURITY_HEADERS: &[(&str, &str)] = &[
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    // With `no-referrer`, browsers would send `Origin: null` with forms.
    ("referrer-policy", "same-origin"),
    // This also prevents a downloaded file from running as a script.
    ("x-content-type-options", "nosniff"),
];

pub(super) async fn handle(console: Arc<Console>, routes: Router, request: Request) -> Response {
    let theme = cookies(request.headers(), Theme::COOKIE).find_map(Theme::parse);
    let theme = theme.unwrap_or_default();
    let time_zone = chosen_zone(request.headers())
        .or_else(|| cookies(request.headers(), zone::BROWSER_COOKIE).find_map(zone::parse))
        .unwrap_or_else(zone::system);
    let admitted = admit(&console, theme, routes, request);
    let mut response = match zone::CURRENT.scope(time_zone, admitted).await {
        Ok(response) => response,
        Err(failure) => console.refusal(theme, &failure),
    };
    for &(name, value) in SECURITY_HEADERS {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Authenticates the request and passes it to the routes. Fails if it does not come from a signed-in browser; the
/// caller then shows an error page that contains no secret.
async fn admit(
    console: &Arc<Console>,
    theme: Theme,
    routes: Router,
    mut request: Request,
) -> Result<Response, Failure> {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    match &console.mode {
        Mode::Personal(_) => check_origin(request.headers(), is_read)?,
        Mode::Shared(shared) => shared.check_origin(request.headers(), is_read)?,
    }

    // The static assets need no session.
    let asset =
        |kind: &'static str, text: &str| ([(header::CONTENT_TYPE, kind)], text.to_owned()).into_response();
    match request.uri().path() {
        "/console.css" if is_read => {
            return Ok(asset("text/css; charset=utf-8", &console.templates.stylesheet));
        }
        "/console.js" if is_read => {
            let script = include_str!("../view/templates/console.js");
            return Ok(asset("text/javascript; charset=utf-8", script));
        }
        "/icon.svg" if is_read => {
            return Ok(asset("image/svg+xml", include_str!("../view/templates/icon.svg")));
        }
        _ => {}
    }

    let visitor = match &console.mode {
        Mode::Personal(session) if request.method() == Method::GET && request.uri().path() == "/login" => {
            return sign_in(session, request.uri().query());
        }
        Mode::Personal(session) => enter_session(session, &mut request)?,
        Mode::Shared(shared) => shared.identify(request.headers())?,
    };
    let decision = visitor.person.as_ref().map_or(Decision::Allowed, |person| {
        access::decide(person, request.method(), request.uri().path())
    });
    // A refused target must not become a link, because it may start with `//`.
    let here = request
        .uri()
        .path_and_query()
        .filter(|_| is_read && decision == Decision::Allowed)
        .map(|target| target.as_str().to_owned());
    let reloads = cookies(request.headers(), RELOAD_COOKIE).all(|value| value != "off");
    let has_chosen_zone = chosen_zone(request.headers()).is_some();
    let login = console.login().await;
    let page = Page::new(
        console.clone(),
        login,
        visitor,
        theme,
        reloads,
        has_chosen_zone,
        here,
    );
    request.extensions_mut().insert(page.clone());

    let routed = async {
        let request = if is_read {
            request
        } else {
            check_form(&page.visitor.csrf, request).await?
        };
        if decision != Decision::Allowed {
            return Ok(
                explain(&page, decision, request.uri()).unwrap_or_else(|failure| page.failure(&failure))
            );
        }
        // The router's error type is `Infallible`.
        let Ok(response) = routes.oneshot(request).await;
        Ok::<_, Failure>(response)
    };
    Ok(match tokio::time::timeout(RESPONSE_TIMEOUT, routed).await {
        Ok(response) => render_errors(&page, response?).await,
        Err(_) => page.failure(
            &Fault::new(ErrorKind::Timeout, "The request did not finish in time.")
                .with_hint("An action that you submitted may still take effect. Check the jobs before you repeat it.")
                .into(),
        ),
    })
}

/// Requires the session's cookie and a path below the session's base path, and removes the base path from the request.
fn enter_session(session: &Session, request: &mut Request) -> Result<Visitor, Failure> {
    let has_cookie = cookies(request.headers(), COOKIE).any(|value| session.is_cookie(value));
    let target = request
        .uri()
        .path_and_query()
        .map_or("", |target| target.as_str());
    let target = match session.below_base(target) {
        Some(target) if has_cookie => target.to_owned(),
        _ => return Err(signed_out("This browser is not signed in to the console.")),
    };
    *request.uri_mut() = target.parse().map_err(|_| invalid("The address is not valid."))?;
    Ok(Visitor {
        base: session.base.clone(),
        csrf: session.csrf.clone(),
        person: None,
    })
}

/// The objects that a refused request names. They are parsed, so they are safe in a shell command.
#[derive(Default, Deserialize)]
struct Subject {
    source: Option<SourceRef>,
    snapshot: Option<SnapshotId>,
}

/// The response to a request that the shared console refuses. For a page of the personal console, it shows the commands
/// to run instead.
fn explain(page: &Page, decision: Decision, uri: &Uri) -> Reply {
    if decision == Decision::NeedsOperator {
        let refusal = Fault::new(ErrorKind::Denied, "Only an operator can start or cancel a job.");
        return Err(refusal
            .with_hint("Ask an administrator to add you to an operator group, and sign in again.")
            .into());
    }
    let subject = Query::<Subject>::try_from_uri(uri)
        .map(|query| query.0)
        .unwrap_or_default();
    let values = context! {
        area => uri.path().split('/').nth(1).unwrap_or_default().to_owned(),
        source => subject.source.map(|source| source.to_string()),
        snapshot => subject.snapshot.map(|snapshot| snapshot.to_string()),
    };
    Ok((StatusCode::FORBIDDEN, page.render("personal.html", values)?).into_response())
}

/// Requires a loopback `Host`, which defeats DNS rebinding, and a matching `Origin`, which only a read may omit. Any
/// port is accepted, because an SSH tunnel may use a different one.
fn check_origin(headers: &HeaderMap, is_read: bool) -> Result<(), Failure> {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let Some(host) = host.filter(|host| is_loopback(host)) else {
        return Err(denied(
            "The console answers only at a loopback address, such as 127.0.0.1.",
        ));
    };
    match headers.get(header::ORIGIN) {
        None if is_read => Ok(()),
        Some(origin) if origin.as_bytes().strip_prefix(b"http://") == Some(host.as_bytes()) => Ok(()),
        _ => Err(denied("The request did not come from a page of this console.")),
    }
}

fn is_loopback(host: &str) -> bool {
    !host.contains('@')
        && host.parse::<Authority>().is_ok_and(|authority| {
            let name = authority.host().trim_matches(['[', ']']);
            name == "localhost" || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
        })
}

fn sign_in(session: &Session, query: Option<&str>) -> Result<Response, Failure> {
    let token = query.and_then(|query| query.strip_prefix("token="));
    let Some(cookie) = session.sign_in(token.unwrap_or_default())? else {
        return Err(signed_out(
            "This link has already been used, or belongs to an earlier launch.",
        ));
    };
    message!("A browser signed in. To sign in another one, open this link:");
    report(&format!("{}\n", session.link()));
    let overview = Redirect::to(&format!("{}/", session.base));
    Ok(([(header::SET_COOKIE, cookie)], overview).into_response())
}

/// Reads a form and requires its `csrf` field. The value is hexadecimal, so it needs no decoding.
async fn check_form(csrf: &str, request: Request) -> Result<Request, Failure> {
    let (head, body) = request.into_parts();
    let form = to_bytes(body, FORM_MAX)
        .await
        .map_err(|_| Fault::new(ErrorKind::TooLarge, "The form is too large or incomplete."))?;
    let offered = form
        .split(|byte| *byte == b'&')
        .find_map(|field| field.strip_prefix(b"csrf="));
    if !offered.is_some_and(|offered| matches_secret(offered, csrf)) {
        return Err(denied(
            "The form did not come from a page of this console. Reload the page and try again.",
        ));
    }
    Ok(Request::from_parts(head, Body::from(form)))
}

/// Turns a handler's failure, or axum's plain-text rejection, into an error page.
async fn render_errors(page: &Page, mut response: Response) -> Response {
    if let Some(failure) = response.extensions_mut().remove::<Failure>() {
        return page.failure(&failure);
    }
    let status = response.status();
    let content_type = response.headers().get(header::CONTENT_TYPE);
    if !status.is_client_error()
        || content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/html"))
    {
        return response;
    }
    let text = to_bytes(response.into_body(), REJECTION_MAX)
        .await
        .unwrap_or_default();
    let failure = match status {
        StatusCode::NOT_FOUND => not_found("This page does not exist."),
        StatusCode::METHOD_NOT_ALLOWED => invalid("This address does not accept that kind of request."),
        _ => invalid(String::from_utf8_lossy(&text)),
    };
    (status, page.failure(&failure.into())).into_response()
}

fn chosen_zone(headers: &HeaderMap) -> Option<TimeZone> {
    cookies(headers, zone::COOKIE).find_map(zone::parse)
}

/// The values of all cookies with this name. A server on another port can add cookies of the same name.
fn cookies<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a str> {
    let lines = headers.get_all(header::COOKIE).iter();
    lines
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'))
        .filter_map(move |pair| {
            str::from_utf8(pair)
                .ok()?
                .trim()
                .strip_prefix(name)?
                .strip_prefix('=')
        })
}

fn denied(message: &str) -> Failure {
    Fault::new(ErrorKind::Denied, message).into()
}

fn signed_out(message: &str) -> Failure {
    Fault::new(ErrorKind::Unauthenticated, message)
        .with_hint("Open the newest link that holdfastctl console printed in your terminal.")
        .into()
}
