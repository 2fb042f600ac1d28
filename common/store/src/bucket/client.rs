//! Signed requests to one bucket, bounded in time and length, and retried. Each of them may be carried out twice: a name never stands
//! for other content, and what was deleted is never wanted again.

use super::{
    access::{Access, Service},
    s3,
    versions::Versions,
    xml::Document,
};
use crate::StoreError;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use holdfast_core::{UnixMillis, limits};
use md5::{Digest as _, Md5};
use reqwest::{Certificate, Method, Url, redirect};
use std::{
    collections::BTreeMap,
    error::Error,
    net::IpAddr,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};
use tokio::time::timeout;

/// Backoff before each further attempt, in milliseconds.
const BACKOFF_MS: [u64; 5] = [50, 200, 500, 1500, 4000];
/// Backoff after that for a patient client: five minutes.
const PATIENT_MS: [u64; 30] = [10_000; 30];
/// Longest silence of the service.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// An upload that is slower, in bytes a second, counts as stuck.
const UPLOAD_RATE_MIN: u64 = 16 * 1024;
/// Longest answer that is neither object nor listing, in bytes.
const ANSWER_MAX: usize = 64 * 1024;
/// The service's clock is followed once it differs by more seconds than this.
const SKEW_MAX: u64 = 300;
/// Longest code of an error, in characters.
const CODE_MAX: usize = 64;

pub(super) struct Client {
    pub location: String,
    pub access: Arc<Access>,
    /// The versions that requests mean, where not the current ones.
    pub versions: Option<Versions>,
    /// Milliseconds for which each upload is locked.
    pub lock_period: Option<u64>,
    /// A lock was set and read back with these keys.
    pub can_lock: AtomicBool,
    /// Whether outages are waited for.
    pub is_patient: AtomicBool,
    http: reqwest::Client,
    /// Seconds by which the service's clock is ahead: it refuses requests whose date is far from its own.
    skew: AtomicI64,
}

#[derive(Clone)]
pub(super) struct Request {
    pub method: Method,
    /// Its name within the store; none for the bucket itself.
    pub object: Option<String>,
    pub query: BTreeMap<&'static str, String>,
    /// Names in lower case.
    pub headers: BTreeMap<&'static str, String>,
    pub body: Bytes,
    /// Reading ends once an answer is longer.
    pub max: usize,
    /// S3 takes locks only with `Content-MD5` or a newer checksum, which not all services know.
    pub needs_md5: bool,
    /// Milliseconds for which the uploaded object is locked.
    pub lock_period: Option<u64>,
}

pub(super) struct Answer {
    pub status: u16,
    /// Of the whole body, also where it was not read.
    pub len: u64,
    /// The end of the object's lock, if nobody can lift that.
    pub locked_until: Option<jiff::Timestamp>,
    pub body: Bytes,
}

impl Request {
    pub fn bucket(method: Method) -> Self {
        Self {
            method,
            object: None,
            query: BTreeMap::new(),
            headers: BTreeMap::new(),
            body: Bytes::new(),
            max: ANSWER_MAX,
            needs_md5: false,
            lock_period: None,
        }
    }

    pub fn object(method: Method, name: &str) -> Self {
        Self {
            object: Some(name.into()),
            ..Self::bucket(method)
        }
    }

    pub fn put(name: &str, body: Bytes) -> Self {
        Self {
            body,
            ..Self::object(Method::PUT, name)
        }
    }

    pub fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.insert(name, value.into());
        self
    }

    /// Headers whose names begin so, in the form that both services sign.
    pub fn header_lines(&self, prefix: &str) -> String {
        let headers = self.headers.iter().filter(|(name, _)| name.starts_with(prefix));
        headers
            .flat_map(|(name, value)| [*name, ":", value.as_str(), "\n"])
            .collect()
    }

    fn url(&self, access: &Access) -> Url {
        let mut url = access.endpoint.clone();
        let object = self
            .object
            .as_ref()
            .map(|name| format!("/{}{name}", access.prefix));
        url.set_path(&format!(
            "{}/{}{}",
            access.endpoint.path().trim_end_matches('/'),
            access.bucket,
            object.unwrap_or_default()
        ));
        let query: Vec<_> = self
            .query
            .iter()
            .map(|(name, value)| format!("{name}={}", encode(value)))
            .collect();
        url.set_query((!query.is_empty()).then(|| query.join("&")).as_deref());
        url
    }
}

impl Answer {
    /// The service's name for an error. Its message is left out: it may quote the request.
    pub fn code(&self) -> String {
        let Some(Document::Error { code }) = Document::parse(&self.body) else {
            return String::new();
        };
        code.chars()
            .filter(char::is_ascii_alphanumeric)
            .take(CODE_MAX)
            .collect()
    }

    pub fn lacks_bucket(&self) -> bool {
        matches!(self.code().as_str(), "NoSuchBucket" | "ContainerNotFound")
    }

    /// Whether the service is there, and will not do this.
    pub fn is_refusal(&self) -> bool {
        (400..=405).contains(&self.status) && !self.is_transient()
    }

    fn is_transient(&self) -> bool {
        match self.status {
            408 | 429 | 500 | 502..=504 => true,
            400 | 409 => matches!(
                self.code().as_str(),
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
}

impl Client {
    pub async fn new(location: &str, credentials: &Path) -> Result<Self, StoreError> {
        let (location, credentials) = (location.to_owned(), credentials.to_owned());
        let task = tokio::task::spawn_blocking(move || {
            let unusable = |reason| StoreError::Conflict {
                path: location.clone().into(),
                reason,
            };
            let access = Access::load(&location, &credentials).map_err(unusable)?;
            let http = http_client(&access).map_err(|error| unusable(cause(&error)))?;
            Ok(Self {
                location,
                access: Arc::new(access),
                versions: None,
                can_lock: AtomicBool::new(false),
                is_patient: AtomicBool::new(false),
                lock_period: None,
                http,
                skew: AtomicI64::new(0),
            })
        });
        task.await
            .map_err(|_| StoreError::Worker("reading credentials"))?
    }

    /// The time by the service's clock, within some minutes.
    pub fn now(&self) -> UnixMillis {
        let skew = self.skew.load(Ordering::Relaxed).saturating_mul(1000);
        holdfast_core::unix_millis(holdfast_core::now()).saturating_add_signed(skew)
    }

    pub fn error(&self, reason: impl Into<String>) -> StoreError {
        StoreError::Remote {
            location: self.location.clone(),
            reason: reason.into(),
        }
    }

    /// An error unless the answer is a success.
    pub fn accept(&self, answer: Answer) -> Result<Answer, StoreError> {
        if (200..300).contains(&answer.status) {
            return Ok(answer);
        }
        let code = answer.code();
        let hint = match (answer.status, code.as_str()) {
            (_, "RequestTimeTooSkewed") => "; set this host's clock",
            (_, "InvalidObjectState" | "BlobArchived") => "; objects in an archive tier cannot be read",
            (_, "InvalidRequest") => "; if the bucket has a default retention, remove it and use `lock_for`",
            (404, _) => "; check the bucket's name, and that `endpoint` does not contain it",
            (300..=399, _) | (_, "AuthorizationHeaderMalformed") => {
                "; check endpoint and region in the credentials file"
            }
            (401 | 403, _) => {
                "; check the keys in the credentials file, and that they may list, read, write and delete there"
            }
            _ => "",
        };
        Err(self.error(format!("the service answered {} {code}{hint}", answer.status)))
    }

    pub async fn create_bucket(&self, object_lock: bool) -> Result<(), StoreError> {
        let mut request = Request::bucket(Method::PUT);
        if object_lock {
            request = request.header("x-amz-bucket-object-lock-enabled", "true");
        }
        match &self.access.service {
            Service::S3(signer) if signer.region == s3::FIRST_REGION => {}
            Service::S3(s3::Signer { region, .. }) => {
                let constraint = format!("<LocationConstraint>{region}</LocationConstraint>");
                request.body =
                    format!("<CreateBucketConfiguration>{constraint}</CreateBucketConfiguration>").into();
            }
            Service::Azure(_) => request.query.extend([("restype", "container".into())]),
        }
        let answer = self.send(request).await?;
        if matches!(
            answer.code().as_str(),
            "BucketAlreadyOwnedByYou" | "ContainerAlreadyExists"
        ) {
            return Ok(());
        }
        self.accept(answer).map(drop)
    }

    pub async fn send(&self, mut request: Request) -> Result<Answer, StoreError> {
        if let Some(version) = request
            .object
            .as_ref()
            .and_then(|name| self.versions.as_ref()?.chosen(name))
        {
            request.query.entry("versionId").or_insert(version);
        }
        let patient = self.is_patient.load(Ordering::Relaxed).then_some(PATIENT_MS);
        let mut backoff = BACKOFF_MS
            .into_iter()
            .chain(patient.into_iter().flatten())
            .enumerate();
        loop {
            let outcome = self.attempt(request.clone()).await.map_err(|error| {
                self.error(format!(
                    "no answer from {}: {}",
                    self.access.endpoint.authority(),
                    cause(&*error)
                ))
            });
            match backoff.next() {
                Some((retry, millis)) if outcome.as_ref().map_or(true, Answer::is_transient) => {
                    if retry == BACKOFF_MS.len() {
                        tracing::warn!(
                            store = self.location,
                            "the service is away; waiting some minutes for it"
                        );
                    }
                    tokio::time::sleep(Duration::from_millis(millis)).await;
                }
                _ => return outcome,
            }
        }
    }

    async fn attempt(&self, mut request: Request) -> Result<Answer, Box<dyn Error + Send + Sync>> {
        let (access, http) = (Arc::clone(&self.access), self.http.clone());
        let (max, skew) = (request.max, self.skew.load(Ordering::Relaxed));
        let own = || jiff::Timestamp::try_from(holdfast_core::now()).map(jiff::Timestamp::as_second);
        let now = jiff::Timestamp::from_second(own()? + skew)?;
        let limit = IDLE_TIMEOUT + Duration::from_secs(request.body.len() as u64 / UPLOAD_RATE_MIN);
        // From the time that is signed: where that is wrong, the service refuses the lock too.
        if let Some(period) = request.lock_period {
            let until = now.checked_add(Duration::from_millis(period))?;
            request = request
                .header("x-amz-object-lock-mode", "COMPLIANCE")
                .header("x-amz-object-lock-retain-until-date", until.to_string());
        }
        // Signing hashes the body.
        let signed = tokio::task::spawn_blocking(move || {
            if request.method == Method::PUT {
                request
                    .headers
                    .insert("content-length", request.body.len().to_string());
            }
            // Azure's signature does not cover the body.
            if request.needs_md5 || (matches!(access.service, Service::Azure(_)) && !request.body.is_empty())
            {
                request
                    .headers
                    .insert("content-md5", STANDARD.encode(Md5::digest(&request.body)));
            }
            let url = request.url(&access);
            let authorization = match &access.service {
                Service::S3(signer) => signer.sign(&mut request, &url, now),
                Service::Azure(signer) => signer.sign(&mut request, &url, now),
            };
            let builder = http
                .request(request.method, url)
                .header("authorization", authorization)
                .body(request.body);
            request
                .headers
                .into_iter()
                .fold(builder, |builder, (name, value)| builder.header(name, value))
        });
        let signed = signed.await?;
        let mut response = timeout(limit, signed.send()).await??;
        if let Some(date) = response.headers().get("date").and_then(|date| date.to_str().ok())
            && let Ok(date) = jiff::fmt::rfc2822::parse(date)
        {
            let found = date.timestamp().as_second() - own()?;
            if found.abs_diff(skew) > SKEW_MAX {
                self.skew.store(found, Ordering::Relaxed);
                if response.status().as_u16() == 403 {
                    return Err("its clock differs from this host's".into());
                }
            }
        }
        let max = if response.status().is_success() {
            max
        } else {
            ANSWER_MAX
        };
        let announced = response
            .headers()
            .get("content-length")
            .and_then(|len| len.to_str().ok()?.parse().ok());
        let mut body = Vec::with_capacity(max.min(limits::PACK_MAX).min(announced.unwrap_or(0)));
        while body.len() <= max {
            let Some(chunk) = timeout(IDLE_TIMEOUT, response.chunk()).await?? else {
                break;
            };
            body.extend_from_slice(&chunk);
        }
        let header = |name| response.headers().get(name)?.to_str().ok();
        let lock = header("x-amz-object-lock-retain-until-date")
            .filter(|_| header("x-amz-object-lock-mode") == Some("COMPLIANCE"));
        Ok(Answer {
            // Older versions of Ceph send an HTTP date.
            locked_until: lock.and_then(|date| {
                date.parse()
                    .ok()
                    .or_else(|| Some(jiff::fmt::rfc2822::parse(date).ok()?.timestamp()))
            }),
            status: response.status().as_u16(),
            len: announced.unwrap_or(body.len()) as u64,
            body: body.into(),
        })
    }
}

fn http_client(access: &Access) -> reqwest::Result<reqwest::Client> {
    let mut builder = reqwest::Client::builder()
        .user_agent(concat!("holdfast/", env!("CARGO_PKG_VERSION")))
        .redirect(redirect::Policy::none())
        .connect_timeout(limits::CONNECT_TIMEOUT);
    let host = access
        .endpoint
        .host_str()
        .unwrap_or_default()
        .trim_matches(['[', ']']);
    if host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback()) {
        builder = builder.no_proxy();
    }
    match &access.ca {
        Some(pem) => builder.tls_certs_only(Certificate::from_pem_bundle(pem.as_bytes())?),
        None if access.endpoint.scheme() == "http" => builder.tls_certs_only([]),
        None => builder,
    }
    .build()
}

/// The innermost reason, such as "Connection refused".
fn cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

fn encode(text: &str) -> String {
    let encoded = text.bytes().map(|byte| match byte {
        b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' | b'-' | b'.' | b'_' | b'~' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    });
    encoded.collect()
}
