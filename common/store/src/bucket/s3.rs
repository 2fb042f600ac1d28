//! AWS Signature Version 4. The body's hash is signed, so that the service refuses what was damaged on its way.

use super::client::Request;
use aws_lc_rs::{digest, hmac};
use jiff::Timestamp;
use reqwest::Url;
use zeroize::Zeroizing;

/// The region of services that have none, and of buckets that are made without one.
pub(super) const FIRST_REGION: &str = "us-east-1";

pub(super) struct Signer {
    pub region: String,
    pub key_id: String,
    pub secret: Zeroizing<String>,
}

impl Signer {
    /// Adds the headers that are signed, and returns that for `authorization`. The URL's query is sorted and encoded already.
    pub fn sign(&self, request: &mut Request, url: &Url, now: Timestamp) -> String {
        let time = now.strftime("%Y%m%dT%H%M%SZ").to_string();
        let scope = format!("{}/{}/s3/aws4_request", now.strftime("%Y%m%d"), self.region);
        let body = sha256(&request.body);
        request.headers.extend([
            ("host", url.authority().to_owned()),
            ("x-amz-content-sha256", body.clone()),
            ("x-amz-date", time.clone()),
        ]);
        let names = request.headers.keys().copied().collect::<Vec<_>>().join(";");
        let (path, query) = (url.path(), url.query().unwrap_or_default());
        let canonical = format!(
            "{}\n{path}\n{query}\n{}\n{names}\n{body}",
            request.method,
            request.header_lines("")
        );
        let text = format!(
            "AWS4-HMAC-SHA256\n{time}\n{scope}\n{}",
            sha256(canonical.as_bytes())
        );
        let mut key = Zeroizing::new(format!("AWS4{}", *self.secret).into_bytes());
        for part in scope.split('/').chain([text.as_str()]) {
            key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes())
                .as_ref()
                .to_vec()
                .into();
        }
        format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={}",
            self.key_id,
            hex::encode(&*key)
        )
    }
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}
