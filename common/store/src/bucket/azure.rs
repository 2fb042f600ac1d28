//! Shared Key authorization of Azure Blob Storage.

use super::client::Request;
use aws_lc_rs::hmac;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use reqwest::{Method, Url};
use zeroize::Zeroizing;

const VERSION: &str = "2021-08-06";
/// Headers whose values are signed in this order, also where they are absent.
const SIGNED: [&str; 11] = [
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

pub(super) struct Signer {
    account: String,
    key: Zeroizing<Vec<u8>>,
}

impl Signer {
    pub fn new(account: String, key: &str) -> Option<Self> {
        Some(Self {
            account,
            key: STANDARD.decode(key).ok()?.into(),
        })
    }

    /// Adds the headers that the service needs, and returns that for `authorization`.
    pub fn sign(&self, request: &mut Request, url: &Url, now: Timestamp) -> String {
        let date = now.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
        request
            .headers
            .extend([("x-ms-date", date), ("x-ms-version", VERSION.into())]);
        if request.method == Method::PUT && request.object.is_some() {
            request.headers.insert("x-ms-blob-type", "BlockBlob".into());
        }
        // A length of 0 is signed as none.
        let values = SIGNED.map(|name| {
            request
                .headers
                .get(name)
                .filter(|value| *value != "0")
                .map_or("", String::as_str)
        });
        let mut text = format!(
            "{}\n{}\n{}/{}{}",
            request.method,
            values.join("\n"),
            request.header_lines("x-ms-"),
            self.account,
            url.path()
        );
        text.extend(
            request
                .query
                .iter()
                .map(|(name, value)| format!("\n{name}:{value}")),
        );
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.key), text.as_bytes());
        format!("SharedKey {}:{}", self.account, STANDARD.encode(signature))
    }
}
