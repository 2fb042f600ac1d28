//! A response from the storage service, and the classification of its errors.
//!
//! A proxy without a backend may answer every request with status 404 or 200. Such a *foreign* response proves nothing
//! about an object, so its status is replaced by 502.

use super::{azure, http::sanitize, xml::Document};
use bytes::Bytes;
use reqwest::{Method, header::HeaderMap};
use std::time::Duration;

/// Maximum length of an error code or region name, in characters.
const IDENTIFIER_LEN_MAX: usize = 64;
/// Headers that only a storage service sends. Some services send none of them.
const REQUEST_ID_HEADERS: [&str; 4] = [
    "x-amz-request-id",
    "x-amzn-requestid",
    "x-guploader-uploadid",
    "x-ms-request-id",
];

pub(super) struct ServiceResponse {
    pub status: u16,
    /// The length of the whole body, even if it was not read.
    pub len: u64,
    /// The expiry of the object's lock, if that cannot be removed: in S3's compliance mode or Azure's locked mode.
    pub locked_until: Option<jiff::Timestamp>,
    /// Whether an Azure container supports version-level immutability.
    pub has_version_immutability: bool,
    pub retry_after: Option<Duration>,
    pub body: Bytes,
    pub headers: HeaderMap,
    /// The service's name for an error.
    pub code: String,
    /// Advice that depends on the request, and is appended to the summary.
    pub advice: &'static str,
    /// The service's explanation of an error, sanitised.
    message: String,
    /// The bucket's actual region.
    region: Option<String>,
    /// The offset of the body's first byte within the object, according to `Content-Range`.
    range_start: Option<u64>,
    /// Why the body broke off.
    broken_by: Option<String>,
    /// The original status of a foreign response.
    foreign_status: Option<u16>,
}

impl ServiceResponse {
    pub fn new(status: u16, headers: &HeaderMap, body: Bytes, secrets: &[String]) -> Self {
        let header = |name| headers.get(name)?.to_str().ok();
        let error = (status >= 300).then(|| Document::parse(&body)).flatten();
        let (code, message, region) = match &error {
            Some(Document::Error {
                code,
                message,
                region,
            }) => (Some(code.as_str()), message.as_str(), region.as_deref()),
            _ => (header("x-ms-error-code"), "", None),
        };
        let lock = header("x-amz-object-lock-retain-until-date")
            .filter(|_| header("x-amz-object-lock-mode") == Some("COMPLIANCE"));
        let is_locked =
            header(azure::POLICY_MODE_HEADER).is_some_and(|mode| mode.eq_ignore_ascii_case("locked"));
        let lock = lock.or(header(azure::POLICY_DATE_HEADER).filter(|_| is_locked));
        let range_start = |range: &str| range.strip_prefix("bytes ")?.split_once('-')?.0.parse().ok();
        let len = header("content-length").and_then(|len| len.parse().ok());
        let is_foreign = status == 404 && code.is_none_or(str::is_empty);
        Self {
            status: if is_foreign { 502 } else { status },
            foreign_status: is_foreign.then_some(status),
            len: len.unwrap_or(body.len() as u64),
            // Azure and older versions of Ceph send an HTTP date.
            locked_until: lock.and_then(|date| date.parse().ok().or_else(|| http_date(date))),
            has_version_immutability: header("x-ms-immutable-storage-with-versioning-enabled")
                == Some("true"),
            retry_after: header("retry-after").and_then(|after| match after.parse() {
                Ok(seconds) => Some(Duration::from_secs(seconds)),
                // A date is compared with the service's own clock.
                Err(_) => http_date(after)?
                    .duration_since(http_date(header("date")?)?)
                    .try_into()
                    .ok(),
            }),
            code: sanitize_identifier(code.unwrap_or_default()),
            // Drop the request ID and time that Azure appends, because they would make every repetition look like a new
            // problem.
            message: sanitize(message.split("\nRequestId:").next().unwrap_or_default(), secrets),
            region: header("x-amz-bucket-region").or(region).map(sanitize_identifier),
            range_start: header("content-range").and_then(range_start),
            advice: "",
            broken_by: None,
            headers: headers.clone(),
            body,
        }
    }

    /// Stands for a successful response whose body broke off, as it does if the service finds the object damaged.
    pub fn broken(reason: &str, headers: &HeaderMap) -> Self {
        Self {
            broken_by: Some(sanitize(reason, &[])),
            ..Self::new(500, headers, Bytes::new(), &[])
        }
    }

    /// Corrects the status where its meaning depends on the request. `allows_html` is set if the body can be an
    /// application's object.
    pub fn answering(mut self, method: &Method, allows_html: bool, secrets: &[String]) -> Self {
        let has = |name: &str| self.headers.contains_key(name);
        let has_request_id = REQUEST_ID_HEADERS.into_iter().any(has);
        let is_html =
            (self.headers.get("content-type")).is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"));
        let is_plausible = if has("etag") || has("last-modified") {
            allows_html || !is_html
        } else {
            !is_html && self.body.contains(&b'<')
        };
        if self.status == 200 && !has_request_id && !is_plausible {
            (self.status, self.foreign_status) = (502, Some(200));
        } else if self.is_bare_not_found() && method == Method::HEAD && has_request_id {
            // The response to a `HEAD` has no room for an error document.
            (self.status, self.foreign_status) = (404, None);
        } else if self.status == 200 && method == Method::POST {
            // S3 sends status 200 before it assembles the parts of an upload, and reports a failure in the body.
            let body = self.body.slice_ref(self.body.trim_ascii_start());
            if let Some(Document::Error { code, .. }) = Document::parse(&body) {
                let status = match code.as_str() {
                    "InternalError" => 500,
                    "SlowDown" | "ServiceUnavailable" => 503,
                    "PreconditionFailed" => 412,
                    _ => 400,
                };
                return Self::new(status, &self.headers, body, secrets);
            }
        }
        self
    }

    pub fn is_foreign(&self) -> bool {
        self.foreign_status.is_some()
    }

    /// Whether the status was 404, without a sign that it came from the service.
    pub fn is_bare_not_found(&self) -> bool {
        self.foreign_status == Some(404)
    }

    /// Whether the service itself reports that the object does not exist. After a `HEAD`, S3 does not distinguish that
    /// from a missing bucket.
    pub fn is_missing_object(&self) -> bool {
        self.status == 404 && !self.is_missing_bucket()
    }

    /// Whether the response to a read shows that the object exists, although it may be empty or archived.
    pub fn shows_existence(&self) -> bool {
        self.is_success() || self.status == 416 || self.is_archived()
    }

    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Whether the body is exactly this range. Some gateways answer ranges with status 200.
    pub fn is_range(&self, offset: u64, len: usize) -> bool {
        let start = self
            .range_start
            .unwrap_or(if self.status == 206 { offset } else { 0 });
        matches!(self.status, 200 | 206) && start == offset && self.body.len() == len
    }

    pub fn is_missing_bucket(&self) -> bool {
        matches!(self.code.as_str(), "NoSuchBucket" | "ContainerNotFound")
    }

    pub fn is_archived(&self) -> bool {
        matches!(
            self.code.as_str(),
            "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated"
        )
    }

    /// Whether a successful `HEAD` describes an object that must be restored from an archive tier before it can be read.
    pub fn describes_archived(&self) -> bool {
        let header = |name| self.headers.get(name).and_then(|value| value.to_str().ok());
        let is_restored =
            header("x-amz-restore").is_some_and(|state| state.contains("ongoing-request=\"false\""));
        let mut classes = ["x-amz-storage-class", "x-ms-access-tier"]
            .into_iter()
            .filter_map(header);
        header("x-amz-archive-status").is_some()
            || (!is_restored && classes.any(super::xml::is_archive_class))
    }

    /// Whether the service is reachable and rejects this request.
    pub fn is_refusal(&self) -> bool {
        (400..=405).contains(&self.status) && !self.is_transient()
    }

    pub fn is_transient(&self) -> bool {
        match self.status {
            408 | 429 | 500 | 502..=504 => true,
            400 | 409 => matches!(
                self.code.as_str(),
                "RequestTimeout"
                    | "IncompleteBody"
                    | "BadDigest"
                    | "Md5Mismatch"
                    | "XAmzContentSHA256Mismatch"
                    | "ConditionalRequestConflict"
            ),
            _ => false,
        }
    }

    /// The status, code and message.
    pub fn summary(&self) -> String {
        if let Some(reason) = &self.broken_by {
            return format!("the download was interrupted: {reason}");
        }
        if let Some(status) = self.foreign_status {
            return format!(
                "a response with status {status} did not come from the service, but probably from a proxy"
            );
        }
        let mut text = format!("the service returned {} {}", self.status, self.code);
        text.truncate(text.trim_end().len());
        if !self.message.is_empty() {
            text = format!("{text} (\"{}\")", self.message);
        }
        if self.is_archived() {
            text += "; the object is in an archive tier and must be restored by the provider first";
        }
        text + self.advice
    }

    /// The summary, with advice for a failure that affects the whole store.
    pub fn explanation(&self) -> String {
        let hint = match (self.status, self.code.as_str()) {
            _ if self.is_archived() => "",
            _ if self.is_foreign() => "; check that the service is running, and the setting `endpoint`",
            (_, "RequestTimeTooSkewed") => "; correct this host's clock",
            (_, "ExpiredToken" | "InvalidToken") => "; renew the temporary credentials",
            (_, "InvalidStorageClass") => "; check the setting `storage_class`",
            (404, _) => "; check the bucket name, and set `virtual_hosted = true` if `endpoint` contains it",
            (300..=399, _) | (_, "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException") => {
                let region = self
                    .region
                    .as_ref()
                    .map(|region| format!("the bucket is in region {region}: "));
                return format!(
                    "{}; {}check the settings `endpoint` and `region`",
                    self.summary(),
                    region.unwrap_or_default()
                );
            }
            (401 | 403, _) => "; check the keys, and their permission to list, read, write and delete",
            _ => "",
        };
        self.summary() + hint
    }
}

pub(super) fn http_date(text: &str) -> Option<jiff::Timestamp> {
    Some(jiff::fmt::rfc2822::parse(text).ok()?.timestamp())
}

/// Reduces an error code or region name to a bounded number of safe characters.
fn sanitize_identifier(text: &str) -> String {
    let plain = text
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.'));
    plain.take(IDENTIFIER_LEN_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(status: u16, headers: &[(&'static str, &str)], body: &'static str) -> ServiceResponse {
        let headers = headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        ServiceResponse::new(status, &headers.collect(), body.into(), &["hush".into()])
    }

    #[test]
    fn a_range_is_accepted_only_at_the_requested_offset() {
        for (status, range, offset, expected) in [
            (206, None, 5, true),
            (206, Some("bytes 5-7/9"), 5, true),
            (200, Some("bytes 5-7/9"), 5, true),
            (200, None, 0, true),
            (200, None, 5, false),
            (206, Some("bytes 0-2/9"), 5, false),
            (416, None, 0, false),
        ] {
            let headers: Vec<_> = range.map(|range| ("content-range", range)).into_iter().collect();
            assert_eq!(
                response(status, &headers, "abc").is_range(offset, 3),
                expected,
                "{status} {range:?}"
            );
        }
    }

    #[test]
    fn errors_quote_the_message_and_name_the_region() {
        let body =
            "<Error><Code>AccessDenied</Code><Message>cap of hush reached\nRequestId:1</Message></Error>";
        assert_eq!(
            response(403, &[], body).summary(),
            "the service returned 403 AccessDenied (\"cap of [redacted] reached\")"
        );
        let malformed = "<Error><Code>AuthorizationHeaderMalformed</Code><Region>eu-west-1</Region></Error>";
        for moved in [
            response(301, &[("x-amz-bucket-region", "eu-west-1")], ""),
            response(400, &[], malformed),
        ] {
            assert!(moved.explanation().contains("is in region eu-west-1"));
        }
    }

    #[test]
    fn only_the_service_can_report_absence_or_success() {
        let (id, etag, html) = (
            ("x-amz-request-id", "1"),
            ("etag", "1"),
            ("content-type", "text/html"),
        );
        let missing = "<Error><Code>NoSuchKey</Code></Error>";
        for (method, status, headers, body, expected) in [
            (Method::GET, 404, &[][..], missing, 404),
            (Method::GET, 404, &[], "404 page not found", 502),
            (Method::GET, 404, &[id], "", 502),
            (Method::DELETE, 404, &[html], "<html>Not found</html>", 502),
            (Method::HEAD, 404, &[], "", 502),
            (Method::HEAD, 404, &[id], "", 404),
            (Method::HEAD, 404, &[("x-ms-error-code", "BlobNotFound")], "", 404),
            (Method::PUT, 200, &[], "", 502),
            (Method::PUT, 200, &[etag], "", 200),
            (Method::PUT, 200, &[id, html], "", 200),
            (Method::GET, 200, &[etag, html], "<html>Back soon</html>", 502),
            (Method::GET, 200, &[], "<ListBucketResult/>", 200),
            (Method::GET, 200, &[etag], missing, 200),
            (
                Method::POST,
                200,
                &[],
                " <?xml version=\"1.0\"?><Error><Code>InternalError</Code></Error>",
                500,
            ),
            (
                Method::POST,
                200,
                &[],
                "<Error><Code>InvalidPart</Code></Error>",
                400,
            ),
            (Method::POST, 200, &[], "<CompleteMultipartUploadResult/>", 200),
        ] {
            let found = response(status, headers, body).answering(&method, false, &[]);
            assert_eq!(found.status, expected, "{method} {status} {headers:?} {body}");
        }
        let page = response(200, &[etag, html], "<html/>").answering(&Method::GET, true, &[]);
        assert!(page.is_success());
        assert!(!response(404, &[], "<Error><Code>NoSuchBucket</Code></Error>").is_missing_object());
    }

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        for after in ["7", "Fri, 25 Dec 2026 10:00:07 GMT"] {
            let headers = [("retry-after", after), ("date", "Fri, 25 Dec 2026 10:00:00 GMT")];
            assert_eq!(
                response(503, &headers, "").retry_after,
                Some(Duration::from_secs(7))
            );
        }
    }
}
