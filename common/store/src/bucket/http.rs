//! HTTP client setup, size-limited reading of responses, and sanitising of text from remote services.

use bytes::Bytes;
use holdfast_core::{escape, limits};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Certificate, ClientBuilder, Response, Url, redirect};
use std::{error::Error, net::IpAddr, time::Duration};
use tokio::time::timeout;

/// Maximum time without progress.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum length of a response that counts as small. A connection's read buffer grows with the responses that it
/// carries, up to 408 KiB, and an idle connection keeps it. `reqwest` has no setting for this.
pub(super) const SMALL_RESPONSE_MAX: usize = 96 << 10;
/// Maximum number of headers in a response. Each item of an object's metadata is one.
const HEADERS_MAX: usize = 2048;
/// Maximum length of text quoted from a service, in characters.
const MESSAGE_MAX: usize = 400;
/// Minimum length of a secret that is redacted. Shorter ones exist only in tests and would match ordinary words.
const SECRET_MIN: usize = 4;
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// A client that uses the proxy from the environment, except on loopback. `ca` replaces the system's certificates.
pub(super) fn client(endpoint: &Url, ca: Option<&str>) -> Result<reqwest::Client, String> {
    let builder = if is_loopback(endpoint) {
        builder().no_proxy()
    } else {
        builder()
    };
    match ca {
        Some(pem) => Certificate::from_pem_bundle(pem.as_bytes()).map(|roots| builder.tls_certs_only(roots)),
        // Plain HTTP needs no certificates, so the system's are not loaded.
        None if endpoint.scheme() == "http" => Ok(builder.tls_certs_only([])),
        None => Ok(builder),
    }
    .and_then(ClientBuilder::build)
    .map_err(|error| root_cause(&error))
}

/// A client for instance metadata services, which use plain HTTP. It bypasses proxies: through a proxy, the service
/// would return the proxy's credentials, or this host's credentials would be exposed to the proxy.
pub(super) fn metadata_client() -> Result<reqwest::Client, String> {
    let client = builder().no_proxy().tls_certs_only([]).build();
    client.map_err(|error| root_cause(&error))
}

fn builder() -> ClientBuilder {
    reqwest::Client::builder()
        .user_agent(concat!("holdfast/", env!("CARGO_PKG_VERSION")))
        .redirect(redirect::Policy::none())
        // An object with `Content-Encoding: gzip` must arrive as it is stored.
        .no_gzip()
        .http1_max_headers(HEADERS_MAX)
        .connect_timeout(limits::CONNECT_TIMEOUT)
}

pub(super) fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// Reads until the body ends or exceeds `max` bytes.
pub(super) async fn read_body(
    response: &mut Response,
    max: usize,
) -> Result<Vec<u8>, Box<dyn Error + Send + Sync>> {
    let announced = usize::try_from(response.content_length().unwrap_or(0))?;
    let mut body = Vec::with_capacity(max.min(limits::PACK_MAX).min(announced));
    while body.len() <= max {
        let chunk: Option<Bytes> = timeout(IDLE_TIMEOUT, response.chunk())
            .await
            .map_err(|_| "the download timed out")?
            .map_err(reqwest::Error::without_url)?;
        let Some(chunk) = chunk else { break };
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

/// The innermost reason, such as "Connection refused".
pub(super) fn root_cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

pub(super) fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Reduces a service's text to one short line without control characters. The text may quote the request, including its secrets.
pub(super) fn sanitize(text: &str, secrets: &[String]) -> String {
    let mut text = text.to_owned();
    for secret in secrets.iter().filter(|secret| secret.len() >= SECRET_MIN) {
        text = text
            .replace(secret, "[redacted]")
            .replace(&encode(secret), "[redacted]");
    }
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    escape(&line.chars().take(MESSAGE_MAX).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_text_is_short_printable_and_free_of_secrets() {
        let secrets = ["se/cr+et".to_owned(), String::new()];
        assert_eq!(
            sanitize("bad\n token se/cr+et in ?sig=se%2Fcr%2Bet \x1b[2J", &secrets),
            "bad token [redacted] in ?sig=[redacted] \\u{1b}[2J"
        );
        let long = sanitize(&format!("{}se/cr+et", "é".repeat(MESSAGE_MAX - 4)), &secrets);
        assert!(
            long.chars().count() == MESSAGE_MAX && !long.contains("se/"),
            "{long}"
        );
    }
}
