//! Authorization of requests to Azure Blob Storage.

use super::{credentials::Credential, request::Request};
use aws_lc_rs::hmac;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use reqwest::{Method, Url};

pub(super) const TIER_HEADER: &str = "x-ms-access-tier";
pub(super) const POLICY_MODE_HEADER: &str = "x-ms-immutability-policy-mode";
pub(super) const POLICY_DATE_HEADER: &str = "x-ms-immutability-policy-until-date";
const DATE_FORMAT: &str = "%a, %d %b %Y %H:%M:%S GMT";
const VERSION: &str = "2021-08-06";
/// The first API version with the Cold tier.
const TIER_VERSION: &str = "2021-12-02";
/// Headers whose values are signed in this order, even if they are absent.
const SIGNED_HEADERS: [&str; 11] = [
    "content-encoding",
    "content-language",
    "content-length",
    "content-md5",
    "content-type",
    "date",
    "if-modified-since",
    "if-match",
    "if-none-match",
    "if-unmodified-since",
    "range",
];

/// Adds an immutability policy in mode `Locked` or `Unlocked` to a request.
pub(super) fn with_policy(request: Request, mode: &str, until: Timestamp) -> Request {
    request
        .header(POLICY_MODE_HEADER, mode)
        .header(POLICY_DATE_HEADER, until.strftime(DATE_FORMAT).to_string())
}

/// Adds the headers that the service requires. A shared access signature is already part of the URL.
pub(super) fn sign(credential: &Credential, request: &mut Request, url: &Url, now: Timestamp) {
    let date = now.strftime(DATE_FORMAT).to_string();
    let has_tier = request.headers.contains_key(TIER_HEADER);
    let version = if has_tier { TIER_VERSION } else { VERSION };
    request
        .headers
        .extend([("x-ms-date", date), ("x-ms-version", version.into())]);
    if request.method == Method::PUT && request.object.is_some() && !request.query.contains_key("comp") {
        request.headers.insert("x-ms-blob-type", "BlockBlob".into());
    }
    let authorization = match credential {
        Credential::SharedKey { account, key } => shared_key(account, key, request, url),
        Credential::Bearer(token) => format!("Bearer {}", token.as_str()),
        Credential::Sas(_) | Credential::S3 { .. } => return,
    };
    request.headers.insert("authorization", authorization);
}

fn shared_key(account: &str, key: &[u8], request: &Request, url: &Url) -> String {
    // A content length of 0 is signed as an empty string.
    let values = SIGNED_HEADERS.map(|name| {
        request
            .headers
            .get(name)
            .filter(|value| *value != "0")
            .map_or("", String::as_str)
    });
    let mut headers = request.all_headers();
    headers.retain(|(name, _)| name.starts_with("x-ms-"));
    // The service sorts an underscore before the digits.
    headers.sort_by_cached_key(|(name, _)| name.replace('_', "!"));
    let lines = headers.iter().map(|(name, value)| format!("{name}:{value}\n"));
    let mut text = format!(
        "{}\n{}\n{}/{}{}",
        request.method,
        values.join("\n"),
        lines.collect::<String>(),
        account,
        url.path()
    );
    text.extend(
        request
            .query
            .iter()
            .map(|(name, value)| format!("\n{name}:{value}")),
    );
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes());
    format!("SharedKey {account}:{}", STANDARD.encode(signature))
}
