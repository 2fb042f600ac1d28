//! Calls monitoring URLs that expect an hourly ping and raise an alarm without it: healthchecks.io, Uptime Kuma and
//! compatible services.

use crate::{
    config::{Address, url},
    error::{Retry, SendError},
    http::Request,
    message::Message,
    wording::{RenderedMessage, TextBudget},
};
use reqwest::Url;
use std::time::Duration;

/// healthchecks.io keeps the first 10 000 bytes by default (github.com/healthchecks/healthchecks, `http_api.md`).
const TEXT_MAX: usize = 10_000;
/// Uptime Kuma receives the text in the URL. Proxies limit URLs to about 8 KB, and one character can take 12 bytes when
/// encoded.
const KUMA_TEXT_MAX: usize = 500;
/// healthchecks.io accepts five calls per minute.
const RATE_LIMIT_PAUSE: Duration = Duration::from_secs(60);

fn byte_budget(max: usize) -> TextBudget {
    TextBudget {
        max,
        cost: char::len_utf8,
        subjects_max: 5,
    }
}

/// Signals success or failure, depending on whether the message has new or open problems.
pub(crate) async fn send(address: &Address, message: &Message) -> Result<(), SendError> {
    if message.is_test || (message.new.is_empty() && message.open == 0) {
        return call(address, Ok(())).await;
    }
    let rendered = RenderedMessage::new(message, byte_budget(TEXT_MAX / 2));
    call(
        address,
        Err(&format!("{}\n\n{}", rendered.subject, rendered.text())),
    )
    .await
}

/// Calls the monitoring URL. `state` is `Ok` to signal success, or the text of the problems to signal failure.
pub(crate) async fn call(address: &Address, state: Result<(), &str>) -> Result<(), SendError> {
    let url = url::parse_url(address.load().await?.expose())
        .map_err(|reason| SendError::never(format!("url: {reason}")))?;
    let response = request(url, state).send().await?;
    // For a URL with a check's UUID, healthchecks.io returns 200 even on failure.
    if response.starts_with("OK (not found)") {
        let reason = "the service has no check with this URL";
        return Err(SendError::never(reason).hint("copy the check's URL again"));
    }
    if response.starts_with("OK (rate limited)") {
        let reason = "the service ignored this ping because its rate limit was exceeded";
        return Err(SendError::new(Retry::After(RATE_LIMIT_PAUSE), reason));
    }
    Ok(())
}

fn request(mut url: Url, state: Result<(), &str>) -> Request {
    if url.path().contains("/api/push/") {
        // Uptime Kuma (github.com/louislam/uptime-kuma, server/routers/api-router.js). The URL that users copy already
        // contains a status, which is replaced.
        let is_status_param = |name: &str| name == "status" || name == "msg";
        let other_params = url
            .query_pairs()
            .into_owned()
            .filter(|(name, _)| !is_status_param(name));
        let other_params: Vec<_> = other_params.collect();
        let (status, text) = match state {
            Ok(()) => ("up", "OK".to_owned()),
            Err(text) => ("down", byte_budget(KUMA_TEXT_MAX).truncate(text)),
        };
        let mut query = url.query_pairs_mut();
        query
            .clear()
            .append_pair("status", status)
            .append_pair("msg", &text);
        query.extend_pairs(other_params);
        drop(query);
        return Request::new(url, None);
    }
    match state {
        Ok(()) => Request::new(url, None),
        Err(text) => {
            let path = format!("{}/fail", url.path().trim_end_matches('/'));
            url.set_path(&path);
            let text = byte_budget(TEXT_MAX).truncate(text).into_bytes();
            Request::new(url, Some(("text/plain; charset=utf-8", text)))
        }
    }
}
