//! Addresses that expect a call each day and raise an alarm without it: healthchecks.io, Uptime Kuma, and what works like them.

use crate::{
    config::{Address, url},
    error::{Retry, SendError},
    http::Request,
    message::Message,
    wording::{Letter, Room},
};
use reqwest::Url;
use std::time::Duration;

/// healthchecks.io keeps the first 10 000 bytes, unless its owner set something else (github.com/healthchecks/healthchecks, http_api.md).
const TEXT_ROOM: usize = 10_000;
/// Uptime Kuma gets the text within the address, of which proxies take some 8 KB, and a character can become 12 bytes there.
const KUMA_ROOM: usize = 500;
/// healthchecks.io takes five calls a minute.
const RATE_PAUSE: Duration = Duration::from_secs(60);

fn room(max: usize) -> Room {
    Room {
        max,
        cost: char::len_utf8,
        names: 5,
    }
}

/// Whether anything is wrong, by a message.
pub(crate) async fn send(address: &Address, message: &Message) -> Result<(), SendError> {
    if message.is_test || (message.new.is_empty() && message.open == 0) {
        return call(address, Ok(())).await;
    }
    let letter = Letter::new(message, room(TEXT_ROOM / 2));
    call(address, Err(&format!("{}\n\n{}", letter.subject, letter.text()))).await
}

pub(crate) async fn call(address: &Address, state: Result<(), &str>) -> Result<(), SendError> {
    let url = url::address(address.text().await?.expose())
        .map_err(|why| SendError::never(format!("url: {why}")))?;
    let answer = request(url, state).send().await?;
    // healthchecks.io answers 200 in any case where the address is a check's UUID.
    if answer.starts_with("OK (not found)") {
        let why = "the service has no check with this URL";
        return Err(SendError::never(why).hint("copy the check's URL again"));
    }
    if answer.starts_with("OK (rate limited)") {
        let why = "the service ignored this ping because its rate limit was exceeded";
        return Err(SendError::new(Retry::After(RATE_PAUSE), why));
    }
    Ok(())
}

fn request(mut url: Url, state: Result<(), &str>) -> Request {
    if url.path().contains("/api/push/") {
        // Uptime Kuma: github.com/louislam/uptime-kuma, server/routers/api-router.js. The address that people copy has a state in it.
        let is_ours = |name: &str| name == "status" || name == "msg";
        let others = url.query_pairs().into_owned().filter(|(name, _)| !is_ours(name));
        let others: Vec<_> = others.collect();
        let (status, text) = match state {
            Ok(()) => ("up", "OK".to_owned()),
            Err(text) => ("down", room(KUMA_ROOM).cut(text)),
        };
        let mut query = url.query_pairs_mut();
        query
            .clear()
            .append_pair("status", status)
            .append_pair("msg", &text);
        query.extend_pairs(others);
        drop(query);
        return Request::new(url, None);
    }
    match state {
        Ok(()) => Request::new(url, None),
        Err(text) => {
            let path = format!("{}/fail", url.path().trim_end_matches('/'));
            url.set_path(&path);
            let text = room(TEXT_ROOM).cut(text).into_bytes();
            Request::new(url, Some(("text/plain; charset=utf-8", text)))
        }
    }
}
