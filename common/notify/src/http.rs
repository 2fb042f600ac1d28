//! Sends one HTTP request and translates a failure into a `SendError`.

use crate::{
    error::{Retry, SendError, ca_certificate_hint},
    secret::Redactor,
    wording,
};
use reqwest::{Client, Response, StatusCode, Url, header::RETRY_AFTER, redirect};
use std::{error::Error as _, time::Duration};

/// Timeout for connecting to one IP address. The host's next address is then tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of response bytes to read. An error's reason comes at the start.
const RESPONSE_MAX: usize = 4 << 10;
/// Maximum number of response characters to quote in an error.
const EXCERPT_MAX: usize = 200;

/// An HTTP request: a POST if it has a body, otherwise a GET.
pub(crate) struct Request {
    pub(crate) url: Url,
    /// Content type and content.
    pub(crate) body: Option<(&'static str, Vec<u8>)>,
    pub(crate) headers: Vec<(&'static str, String)>,
    /// Secrets to redact from errors, in addition to the URL.
    pub(crate) redactor: Redactor,
    /// Service-specific hints by HTTP status.
    pub(crate) hints: &'static [(u16, &'static str)],
}

impl Request {
    pub(crate) fn new(url: Url, body: Option<(&'static str, Vec<u8>)>) -> Self {
        Self {
            url,
            body,
            headers: Vec::new(),
            redactor: Redactor::default(),
            hints: &[],
        }
    }

    /// Sends the request and, on success, returns the start of the response body.
    pub(crate) async fn send(mut self) -> Result<String, SendError> {
        self.redactor.add_url(&self.url);
        let host = self.url.host_str().unwrap_or_default().to_owned();
        let client = client(&self.url).map_err(|error| self.transport_error(&host, error))?;
        let mut request = match self.body.take() {
            Some((content_type, body)) => client
                .post(self.url.clone())
                .header("content-type", content_type)
                .body(body),
            None => client.get(self.url.clone()),
        };
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let response = request
            .send()
            .await
            .map_err(|error| self.transport_error(&host, error))?;
        let (status, headers) = (response.status(), response.headers().clone());
        let response_body = read_body_prefix(response).await;
        if status.is_success() {
            return Ok(response_body);
        }
        let header = |name| headers.get(name)?.to_str().ok();
        if status.is_redirection() {
            // Following a redirect would send the URL's secrets and the message to another server.
            let location =
                header(reqwest::header::LOCATION).and_then(|location| self.url.join(location).ok());
            let location = location.map_or("another URL".into(), |location| {
                format!(
                    "{}://{}",
                    location.scheme(),
                    location.host_str().unwrap_or_default()
                )
            });
            let message = format!("{host} redirects to {}", self.redactor.redact(&location));
            return Err(SendError::never(message).hint("configure the URL that it redirects to"));
        }
        let retry_after = header(RETRY_AFTER).and_then(|seconds| seconds.trim().parse().ok());
        let is_transient = match status {
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_EARLY | StatusCode::TOO_MANY_REQUESTS => true,
            status => status.is_server_error(),
        };
        let retry = match retry_after {
            _ if !is_transient => Retry::Never,
            Some(seconds) => Retry::After(Duration::from_secs(seconds)),
            None => Retry::Soon,
        };
        let excerpt = match excerpt(&response_body, &self.redactor) {
            text if text.is_empty() => String::new(),
            text => format!(": {text}"),
        };
        let error = SendError::new(retry, format!("{host} returned {status}{excerpt}"));
        Err(match self.hint(status) {
            Some(hint) => error.hint(hint),
            None => error,
        })
    }

    fn hint(&self, status: StatusCode) -> Option<&'static str> {
        let specific = self.hints.iter().find(|(code, _)| *code == status.as_u16());
        specific.map(|(_, hint)| *hint).or(match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                Some("the URL or its token was rejected; get a new one from the service")
            }
            StatusCode::NOT_FOUND | StatusCode::GONE => {
                Some("the URL does not exist or has been revoked; get a new one from the service")
            }
            _ => None,
        })
    }

    /// Converts a transport error. The library's errors quote the URL, so it is removed.
    fn transport_error(&self, host: &str, error: reqwest::Error) -> SendError {
        let is_builder_error = error.is_builder();
        let error = error.without_url();
        let mut message = error.to_string();
        let mut source = error.source();
        // Report only the innermost cause.
        while let Some(cause) = source {
            message = cause.to_string();
            source = cause.source();
        }
        let hint = if message.contains("No CA certificates") {
            "install the system's CA certificates (package ca-certificates)"
        } else if let Some(hint) = ca_certificate_hint(&message) {
            hint
        } else if message.contains("certificate") {
            "if a private CA signed the certificate, add that CA to the trusted ones \
             (update-ca-certificates)"
        } else {
            "check the URL, this machine's network and, if you use a proxy, HTTPS_PROXY"
        };
        let message = wording::sanitize_line(&self.redactor.redact(&message));
        let retry = if is_builder_error {
            Retry::Never
        } else {
            Retry::Soon
        };
        SendError::new(retry, format!("{host} cannot be reached: {message}")).hint(hint)
    }
}

/// Builds a client for one request. It uses the proxies from the environment, except for loopback hosts.
fn client(url: &Url) -> reqwest::Result<Client> {
    let builder = || {
        let builder = Client::builder()
            .user_agent(concat!("holdfast/", env!("CARGO_PKG_VERSION")))
            .redirect(redirect::Policy::none())
            .referer(false)
            .connect_timeout(CONNECT_TIMEOUT);
        match url.host_str() {
            Some(host) if is_loopback_host(host) => builder.no_proxy(),
            _ => builder,
        }
    };
    match builder().build() {
        // Plain HTTP also works on a system without CA certificates.
        Err(_) if url.scheme() == "http" => builder().tls_certs_only([]).build(),
        client => client,
    }
}

/// Whether a host is `localhost` or a loopback address.
pub(crate) fn is_loopback_host(host: &str) -> bool {
    let host = host.trim_matches(['[', ']']);
    let address = host.parse::<std::net::IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

async fn read_body_prefix(mut response: Response) -> String {
    let mut bytes = Vec::new();
    // If the body is cut off, use the part that arrived.
    while let Ok(Some(chunk)) = response.chunk().await {
        bytes.extend_from_slice(&chunk);
        if bytes.len() >= RESPONSE_MAX {
            bytes.truncate(RESPONSE_MAX);
            break;
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Extracts a short, redacted, human-readable reason from a response body.
fn excerpt(response_body: &str, redactor: &Redactor) -> String {
    let text = match serde_json::from_str(response_body) {
        Ok(json) => reason(&json).unwrap_or_default().to_owned(),
        // Do not quote an HTML page.
        Err(_) if response_body.trim_start().starts_with('<') => String::new(),
        Err(_) => response_body.to_owned(),
    };
    let budget = wording::TextBudget::of_chars(EXCERPT_MAX);
    budget.truncate(&wording::sanitize_line(&redactor.redact(&text)))
}

/// Finds the reason in a JSON error from Telegram, Discord, Power Automate, ntfy or Uptime Kuma.
fn reason(json: &serde_json::Value) -> Option<&str> {
    let names = ["description", "message", "error", "msg"];
    names.iter().find_map(|name| match json.get(name)? {
        serde_json::Value::String(reason) => Some(reason.as_str()),
        inner => inner.get("message")?.as_str(),
    })
}
