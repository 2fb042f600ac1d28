//! Sends signed requests to one bucket, with size limits, timeouts and retries.
//!
//! Every request is safe to repeat, because an object name always has the same content and a deleted object is never
//! needed again.

use super::{
    access::{Access, CredentialSource, Service},
    answer::{ServiceResponse, http_date},
    azure,
    credentials::{Credential, sas_query},
    http,
    progress::{RetryQueue, Watchdog},
    request::{RESPONSE_MAX, Request},
    retry::{self, RetryPolicy},
    s3,
    versions::Versions,
};
use crate::StoreError;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use holdfast_core::UnixMillis;
use jiff::Timestamp;
use md5::{Digest as _, Md5};
use reqwest::{Method, Url};
use std::{
    error::Error,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

/// Requests are dated by the service's clock once it differs from this host's by more than this many seconds.
const CLOCK_SKEW_MAX: u64 = 300;
/// This header is never signed, because Google and Cloudflare rewrite it before the signature is checked.
pub(super) const ACCEPT_ENCODING: &str = "accept-encoding";

/// An HTTP client for one S3 bucket or Azure container.
pub(super) struct Client {
    pub location: String,
    pub access: Arc<Access>,
    /// Set when a versioned bucket is read to undo deletions and overwrites. It maps each object name to the version
    /// that requests address instead of the current one.
    pub versions: Option<Versions>,
    /// Milliseconds for which each upload is locked, or `None` if uploads are not locked.
    pub lock_period: Option<u64>,
    /// Whether an object lock has been read back with these credentials, which shows that uploads can be locked.
    pub is_locking_confirmed: AtomicBool,
    /// Whether requests to an unavailable service are retried for several minutes instead of a few seconds.
    pub retries_during_outages: AtomicBool,
    /// Whether the objects belong to an application, and can therefore be web pages.
    pub holds_any_content: bool,
    /// Whether the service has rejected `If-None-Match`, and then accepted the upload without it.
    pub lacks_conditions: AtomicBool,
    /// Whether the service's status 404 for a `HEAD` looks like that of a proxy.
    omits_request_id: AtomicBool,
    http: reqwest::Client,
    /// Separate connections for small responses, if there are any.
    small_http: Option<reqwest::Client>,
    /// Seconds by which the service's clock is ahead of this host's. The service rejects requests whose date is far
    /// from its own.
    clock_skew: AtomicI64,
    timed_out_uploads: RetryQueue,
}

/// Whether all users have access to a file.
pub fn is_world_accessible(file: &Path) -> bool {
    file.metadata()
        .is_ok_and(|metadata| metadata.permissions().mode() & 0o007 != 0)
}

impl Client {
    pub async fn new(location: &str, credentials: CredentialSource) -> Result<Self, StoreError> {
        Self::load(location, credentials, true).await
    }

    /// Creates a client. If `checks_permissions` is set, a credentials file that all users can access is refused.
    pub async fn load(
        location: &str,
        credentials: CredentialSource,
        checks_permissions: bool,
    ) -> Result<Self, StoreError> {
        let location = location.to_owned();
        let task = tokio::task::spawn_blocking(move || {
            let unusable = |reason: String| StoreError::conflict(&location, reason);
            let access = Access::load(&location, &credentials).map_err(unusable)?;
            if checks_permissions
                && let CredentialSource::File(path) = &credentials
                && is_world_accessible(path)
            {
                let file = path.display();
                return Err(unusable(format!(
                    "{file} is accessible to all users; run chmod o= {file}, and make sure that it belongs to the user \
                     that reads it (`holdfast` for the packaged controller)"
                )));
            }
            let http = http::client(&access.url, access.ca.as_deref()).map_err(unusable)?;
            Ok(Self {
                location,
                access: Arc::new(access),
                versions: None,
                is_locking_confirmed: AtomicBool::new(false),
                retries_during_outages: AtomicBool::new(false),
                holds_any_content: false,
                lacks_conditions: AtomicBool::new(false),
                omits_request_id: AtomicBool::new(false),
                lock_period: None,
                http,
                small_http: None,
                clock_skew: AtomicI64::new(0),
                timed_out_uploads: RetryQueue::default(),
            })
        });
        task.await
            .map_err(|_| StoreError::Worker("reading credentials"))?
    }

    /// Gives small responses their own connections. There can then be many of those, because their buffers stay small.
    pub async fn separate_small_responses(&mut self) -> Result<(), StoreError> {
        let access = Arc::clone(&self.access);
        let task = tokio::task::spawn_blocking(move || http::client(&access.url, access.ca.as_deref()));
        let built = task
            .await
            .map_err(|_| StoreError::Worker("reading certificates"))?;
        self.small_http = Some(built.map_err(|reason| StoreError::conflict(&self.location, reason))?);
        Ok(())
    }

    /// The time by the service's clock, accurate to a few minutes.
    pub fn now(&self) -> UnixMillis {
        let skew = self.clock_skew.load(Ordering::Relaxed).saturating_mul(1000);
        holdfast_core::unix_millis(holdfast_core::now()).saturating_add_signed(skew)
    }

    pub fn is_azure(&self) -> bool {
        matches!(self.access.service, Service::Azure)
    }

    /// The query parameter that selects a version of an object.
    pub fn version_parameter(&self) -> &'static str {
        if self.is_azure() { "versionid" } else { "versionId" }
    }

    pub fn error(&self, reason: impl Into<String>) -> StoreError {
        StoreError::Remote {
            location: self.location.clone(),
            reason: reason.into(),
        }
    }

    /// Turns an unsuccessful response into an error.
    pub fn require_success(&self, response: ServiceResponse) -> Result<ServiceResponse, StoreError> {
        if response.is_success() {
            return Ok(response);
        }
        Err(self.error(response.explanation()))
    }

    /// Adds the configured storage class to an upload.
    pub fn with_storage_class(&self, request: Request) -> Request {
        match (&self.access.storage_class, &self.access.service) {
            (None, _) => request,
            (Some(class), Service::S3 { .. }) => request.header("x-amz-storage-class", class),
            (Some(tier), Service::Azure) => request.header(azure::TIER_HEADER, tier),
        }
    }

    pub async fn create_bucket(&self, object_lock: bool) -> Result<(), StoreError> {
        let mut request = Request::bucket(Method::PUT);
        if object_lock {
            request = request.header("x-amz-bucket-object-lock-enabled", "true");
        }
        match &self.access.service {
            // S3 accepts no location constraint for the default region.
            Service::S3 { region } if region == s3::DEFAULT_REGION => {}
            Service::S3 { region } => {
                let constraint = format!("<LocationConstraint>{region}</LocationConstraint>");
                request.body =
                    format!("<CreateBucketConfiguration>{constraint}</CreateBucketConfiguration>").into();
            }
            Service::Azure => request.query.extend([("restype", "container".into())]),
        }
        let response = self.send(request).await?;
        if matches!(
            response.code.as_str(),
            "BucketAlreadyOwnedByYou" | "ContainerAlreadyExists"
        ) {
            return Ok(());
        }
        self.require_success(response).map(drop)
    }

    /// Asks whether an object exists, with one request. See [`ServiceResponse::shows_existence`].
    pub async fn look_up(&self, name: &str) -> Result<ServiceResponse, StoreError> {
        if self.omits_request_id.load(Ordering::Relaxed) {
            return self.send(Request::range(name, 0, 1)).await;
        }
        self.send(Request::object(Method::HEAD, name)).await
    }

    /// Sends a request and retries transient failures. A response with an error status is returned as `Ok`.
    pub async fn send(&self, mut request: Request) -> Result<ServiceResponse, StoreError> {
        let writes_content = self.access.encryption.add_to(&mut request);
        let mut response = self.send_with_retries(request).await?;
        if writes_content {
            response.advice = self.access.encryption.advice(&response);
        }
        Ok(response)
    }

    async fn send_with_retries(&self, mut request: Request) -> Result<ServiceResponse, StoreError> {
        if let Some(version) = request
            .object
            .as_ref()
            .and_then(|name| self.versions.as_ref()?.chosen(name))
        {
            request.query.entry(self.version_parameter()).or_insert(version);
        }
        // A blob that predates versioning has no version ID.
        request
            .query
            .retain(|name, id| *name != self.version_parameter() || !id.is_empty());
        let (mut retries, mut timeouts) = (0, 0);
        let (mut may_queue, mut turn) = (!request.body.is_empty(), None);
        loop {
            let outcome = match self.access.credentials.get().await {
                Ok(credential) => {
                    let attempt = self.confirmed_attempt(&request, credential, &mut timeouts).await;
                    attempt.map_err(|error| {
                        let host = self.access.url.authority();
                        format!("no response from {host}: {}", http::root_cause(&*error))
                    })
                }
                Err(reason) => Err(reason),
            };
            let Some(delay) = self.retry_delay(&request, outcome.as_ref().ok(), retries) else {
                if turn.is_some() && outcome.as_ref().ok().is_none_or(ServiceResponse::is_transient) {
                    self.timed_out_uploads.release_all();
                }
                return outcome.map_err(|reason| self.error(reason));
            };
            // Warn once, when the quick retries have failed and the slow ones begin.
            if retries == retry::QUICK_RETRIES {
                let reason = outcome.map_or_else(|reason| reason, |response| response.summary());
                tracing::warn!(
                    store = self.location,
                    reason,
                    "the service is unavailable; retrying"
                );
            }
            tokio::time::sleep(delay).await;
            if may_queue && timeouts > 0 {
                may_queue = false;
                turn = self.timed_out_uploads.wait().await;
            }
            retries += 1;
        }
    }

    /// Returns the pause before the next attempt, or `None` to give up. `response` is `None` if no response arrived.
    fn retry_delay(
        &self,
        request: &Request,
        response: Option<&ServiceResponse>,
        retries: usize,
    ) -> Option<Duration> {
        let policy = match response {
            _ if request.is_sent_once => return None,
            Some(response) if !response.is_transient() => return None,
            Some(response) if response.status == 500 && request.was_unreadable => return None,
            // This status may concern only one damaged object, so do not treat it as an outage.
            Some(response) if response.status == 500 && request.may_fail_per_object => RetryPolicy::QuickOnly,
            Some(response) if response.is_foreign() && request.reports_broken_body => RetryPolicy::QuickOnly,
            _ if self.retries_during_outages.load(Ordering::Relaxed) => RetryPolicy::WaitForOutage,
            Some(response) if matches!(response.status, 429 | 503) => RetryPolicy::Throttled,
            _ => RetryPolicy::QuickOnly,
        };
        let jitter = getrandom::u32().unwrap_or_default().to_le_bytes()[0];
        retry::delay(
            retries,
            policy,
            response.and_then(|response| response.retry_after),
            jitter,
        )
    }

    /// Like [`Self::attempt`], but confirms a status 404 with a plain `GET` if the service's error document would be
    /// absent or compressed.
    async fn confirmed_attempt(
        &self,
        request: &Request,
        credential: Arc<Credential>,
        timeouts: &mut u32,
    ) -> Result<ServiceResponse, Box<dyn Error + Send + Sync>> {
        let response = self
            .attempt(request.clone(), Arc::clone(&credential), timeouts)
            .await?;
        let hides_document = request.method == Method::HEAD || request.headers.contains_key(ACCEPT_ENCODING);
        if let Some(name) = &request.object
            && hides_document
            && response.is_bare_not_found()
        {
            let read = Request {
                query: request.query.clone(),
                ..Request::range(name, 0, 1)
            };
            let confirmation = self.attempt(read, credential, timeouts).await?;
            if confirmation.status == 404 {
                self.omits_request_id.store(true, Ordering::Relaxed);
                return Ok(confirmation);
            }
        }
        Ok(response)
    }

    /// Signs and sends a request once. `timeouts` counts the attempts that have timed out.
    async fn attempt(
        &self,
        mut request: Request,
        credential: Arc<Credential>,
        timeouts: &mut u32,
    ) -> Result<ServiceResponse, Box<dyn Error + Send + Sync>> {
        let (response_max, reports_broken_body) = (request.response_max, request.reports_broken_body);
        let skew = self.clock_skew.load(Ordering::Relaxed);
        let local_time = || Timestamp::try_from(holdfast_core::now()).map(Timestamp::as_second);
        let now = Timestamp::from_second(local_time()? + skew)?;
        // The lock period starts at the signed time. If that time is wrong, the service rejects the request together
        // with its lock.
        if let Some(period) = request.lock_period {
            let until = now.checked_add(Duration::from_millis(period))?;
            request = match self.access.service {
                Service::S3 { .. } => request
                    .header("x-amz-object-lock-mode", "COMPLIANCE")
                    .header("x-amz-object-lock-retain-until-date", until.to_string()),
                Service::Azure => azure::with_policy(request, "Locked", until),
            };
        }
        let (access, secrets) = (Arc::clone(&self.access), credential.secrets());
        let is_upload = !request.body.is_empty();
        let (method, is_for_object) = (request.method.clone(), request.object.is_some());
        let unsigned = request.headers.remove_entry(ACCEPT_ENCODING);
        let sign_request = move || (sign(&access, &credential, &mut request, now), request);
        // Signing hashes the body, so uploads are signed on a blocking thread.
        let (url, request) = if is_upload {
            tokio::task::spawn_blocking(sign_request).await?
        } else {
            sign_request()
        };

        // Send the request. The watchdog ends the wait if the transfer stalls.
        let (watchdog, body) = Watchdog::new(request.body);
        let connections = match &self.small_http {
            Some(small) if response_max <= http::SMALL_RESPONSE_MAX => small,
            _ => &self.http,
        };
        let mut builder = connections.request(request.method, url).body(body);
        for (name, value) in request.headers.into_iter().chain(unsigned) {
            builder = builder.header(name, value);
        }
        for (name, value) in request.metadata {
            builder = builder.header(name, value);
        }
        let Some(outcome) = watchdog.wait(http::IDLE_TIMEOUT, *timeouts, builder.send()).await else {
            *timeouts += 1;
            return Err("the request timed out".into());
        };
        // Remove the URL from errors, because it may contain a shared access signature.
        let mut response = outcome.map_err(reqwest::Error::without_url)?;
        let status = response.status();

        // Update the clock skew from the response's date.
        if let Some(date) = response
            .headers()
            .get("date")
            .and_then(|date| http_date(date.to_str().ok()?))
        {
            let observed_skew = date.as_second() - local_time()?;
            if observed_skew.abs_diff(skew) > CLOCK_SKEW_MAX {
                self.clock_skew.store(observed_skew, Ordering::Relaxed);
                // The rejection is probably due to the wrong date. Returning an error causes a retry with the corrected
                // time.
                if status.as_u16() == 403 {
                    return Err("its clock differs from this host's".into());
                }
            }
        }
        let body_max = if status.is_success() {
            response_max
        } else {
            RESPONSE_MAX
        };
        let body = match http::read_body(&mut response, body_max).await {
            Err(error) if reports_broken_body && status.is_success() => {
                return Ok(ServiceResponse::broken(
                    &http::root_cause(&*error),
                    response.headers(),
                ));
            }
            body => body?,
        };
        let response = ServiceResponse::new(status.as_u16(), response.headers(), body.into(), &secrets);
        // The response to the creation of a bucket may be as bare as a proxy's. The next request would expose the proxy.
        if method == Method::PUT && !is_for_object {
            return Ok(response);
        }
        let allows_html =
            self.holds_any_content && is_for_object && matches!(method, Method::GET | Method::HEAD);
        Ok(response.answering(&method, allows_html, &secrets))
    }
}

/// Adds the checksum and authorization headers, and returns the URL.
fn sign(access: &Access, credential: &Credential, request: &mut Request, now: Timestamp) -> Url {
    if request.method == Method::PUT {
        request
            .headers
            .insert("content-length", request.body.len().to_string());
        // Send an MD5 checksum, because some services ignore the signed hash, Azure signs none, and Object Lock
        // requires this header.
        if request.object.is_some() {
            let checksum = STANDARD.encode(Md5::digest(&request.body));
            request.headers.insert("content-md5", checksum);
        }
    }
    let sas = match credential {
        Credential::Sas(pairs) => pairs.as_slice(),
        _ => &[],
    };
    let url = request.url(&access.url, &access.prefix, sas_query(sas));
    match &access.service {
        Service::S3 { region } => s3::sign(credential, region, request, &url, now),
        Service::Azure => azure::sign(credential, request, &url, now),
    }
    url
}
