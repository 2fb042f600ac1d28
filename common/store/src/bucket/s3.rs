//! AWS Signature Version 4. `object_store`'s signer always uses this host's time, so it could not follow the service's clock.

use super::{credentials::Credential, request::Request};
use aws_lc_rs::{digest, hmac};
use jiff::Timestamp;
use reqwest::Url;
use std::time::Duration;
use zeroize::Zeroizing;

/// The region of services that have none, and of buckets that are created without one.
pub(super) const DEFAULT_REGION: &str = "us-east-1";
const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// Adds the signed headers and `authorization`. The URL's query is already sorted and encoded.
pub(super) fn sign(credential: &Credential, region: &str, request: &mut Request, url: &Url, now: Timestamp) {
    let Credential::S3 {
        key_id,
        secret,
        token,
    } = credential
    else {
        return;
    };
    if let Some(token) = token {
        request.headers.insert("x-amz-security-token", token.to_string());
    }
    let (scope, body_hash) = (Scope::new(region, now), sha256(&request.body));
    request.headers.extend([
        ("host", url.authority().to_owned()),
        ("x-amz-content-sha256", body_hash.clone()),
        ("x-amz-date", scope.time.clone()),
    ]);
    let authorization = format!(
        "{ALGORITHM} Credential={key_id}/{}, SignedHeaders={}, Signature={}",
        scope.path,
        header_names(request),
        scope.signature(secret, request, url, &body_hash)
    );
    request.headers.insert("authorization", authorization);
}

/// Returns a URL that authorises exactly this request, with its headers, for `lifetime`. `url_of` builds a request's URL.
pub(super) fn presign(
    credential: &Credential,
    region: &str,
    mut request: Request,
    url_of: impl Fn(&Request) -> Url,
    now: Timestamp,
    lifetime: Duration,
) -> Option<Url> {
    let Credential::S3 {
        key_id,
        secret,
        token,
    } = credential
    else {
        return None;
    };
    let (scope, host) = (Scope::new(region, now), url_of(&request).authority().to_owned());
    request.headers.insert("host", host);
    let names = header_names(&request);
    request.query.extend([
        ("X-Amz-Algorithm", ALGORITHM.to_owned()),
        ("X-Amz-Credential", format!("{key_id}/{}", scope.path)),
        ("X-Amz-Date", scope.time.clone()),
        ("X-Amz-Expires", lifetime.as_secs().to_string()),
        ("X-Amz-SignedHeaders", names),
    ]);
    if let Some(token) = token {
        request.query.insert("X-Amz-Security-Token", token.to_string());
    }
    let signature = scope.signature(secret, &request, &url_of(&request), "UNSIGNED-PAYLOAD");
    request.query.insert("X-Amz-Signature", signature);
    Some(url_of(&request))
}

fn header_names(request: &Request) -> String {
    let names: Vec<_> = request.all_headers().into_iter().map(|(name, _)| name).collect();
    names.join(";")
}

/// The time and region for which a signature is valid.
struct Scope {
    time: String,
    path: String,
}

impl Scope {
    fn new(region: &str, now: Timestamp) -> Self {
        Self {
            time: now.strftime("%Y%m%dT%H%M%SZ").to_string(),
            path: format!("{}/{region}/s3/aws4_request", now.strftime("%Y%m%d")),
        }
    }

    fn signature(&self, secret: &str, request: &Request, url: &Url, body_hash: &str) -> String {
        // Each run of spaces in a value is signed as one space.
        let lines = request.all_headers().into_iter().map(|(name, value)| {
            let words: Vec<_> = value.split_ascii_whitespace().collect();
            format!("{name}:{}\n", words.join(" "))
        });
        let (lines, names) = (lines.collect::<String>(), header_names(request));
        let (path, query) = (url.path(), url.query().unwrap_or_default());
        let canonical = format!(
            "{}\n{path}\n{query}\n{lines}\n{names}\n{body_hash}",
            request.method
        );
        let string_to_sign = format!(
            "{ALGORITHM}\n{}\n{}\n{}",
            self.time,
            self.path,
            sha256(canonical.as_bytes())
        );
        // Chain HMACs over the parts of the scope to derive the signing key. The last round signs the string, so `key`
        // ends up as the signature.
        let mut key = Zeroizing::new(format!("AWS4{secret}").into_bytes());
        for part in self.path.split('/').chain([string_to_sign.as_str()]) {
            key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes())
                .as_ref()
                .to_vec()
                .into();
        }
        hex::encode(&*key)
    }
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}
