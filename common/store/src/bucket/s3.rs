//! AWS Signature Version 4. `object_store`'s signer always uses this host's time, so it could not follow the service's clock.

use super::{credentials::Credential, request::Request};
use aws_lc_rs::{digest, hmac};
use jiff::Timestamp;
use reqwest::Url;
use zeroize::Zeroizing;

/// The region of services that have none, and of buckets that are created without one.
pub(super) const DEFAULT_REGION: &str = "us-east-1";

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
    let time = now.strftime("%Y%m%dT%H%M%SZ").to_string();
    let scope = format!("{}/{}/s3/aws4_request", now.strftime("%Y%m%d"), region);
    let body_hash = sha256(&request.body);
    request.headers.extend([
        ("host", url.authority().to_owned()),
        ("x-amz-content-sha256", body_hash.clone()),
        ("x-amz-date", time.clone()),
    ]);
    let (names, values): (Vec<_>, Vec<_>) = request.all_headers().into_iter().unzip();
    // Each run of spaces in a value is signed as one space.
    let lines = names.iter().zip(values).map(|(name, value)| {
        let words: Vec<_> = value.split_ascii_whitespace().collect();
        format!("{name}:{}\n", words.join(" "))
    });
    let (lines, names) = (lines.collect::<String>(), names.join(";"));
    let (path, query) = (url.path(), url.query().unwrap_or_default());
    let canonical = format!(
        "{}\n{path}\n{query}\n{lines}\n{names}\n{body_hash}",
        request.method
    );
    let string_to_sign = format!(
        "AWS4-HMAC-SHA256\n{time}\n{scope}\n{}",
        sha256(canonical.as_bytes())
    );
    // Chain HMACs over the parts of the scope to derive the signing key. The last round signs the string, so `key` ends
    // up as the signature.
    let mut key = Zeroizing::new(format!("AWS4{}", secret.as_str()).into_bytes());
    for part in scope.split('/').chain([string_to_sign.as_str()]) {
        key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes())
            .as_ref()
            .to_vec()
            .into();
    }
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential={key_id}/{scope}, SignedHeaders={names}, Signature={}",
        hex::encode(&*key)
    );
    request.headers.insert("authorization", authorization);
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}
