//! One request over HTTP, and what its answer means.

use crate::{
    error::{Retry, SendError, ca_certificate_hint},
    secret::Hidden,
    wording,
};
use reqwest::{Client, Response, StatusCode, Url, header::RETRY_AFTER, redirect};
use std::{error::Error as _, time::Duration};

/// Longest time for connecting; another address of the same name is tried then.
const CONNECT: Duration = Duration::from_secs(10);
/// What is read of an answer, in bytes. What went wrong stands at its beginning.
const ANSWER_MAX: usize = 4 << 10;
/// What is told of an answer, in characters.
const EXCERPT_MAX: usize = 200;

/// A request: with a body it is a POST, without one a GET.
pub(crate) struct Request {
    pub(crate) url: Url,
    /// Content type and content.
    pub(crate) body: Option<(&'static str, Vec<u8>)>,
    pub(crate) headers: Vec<(&'static str, String)>,
    /// What may not be told of it, beside the address.
    pub(crate) hidden: Hidden,
    /// What helps where this service refuses with that status.
    pub(crate) hints: &'static [(u16, &'static str)],
}

impl Request {
    pub(crate) fn new(url: Url, body: Option<(&'static str, Vec<u8>)>) -> Self {
        Self {
            url,
            body,
            headers: Vec::new(),
            hidden: Hidden::default(),
            hints: &[],
        }
    }

    /// The beginning of the answer, when it is a good one.
    pub(crate) async fn send(mut self) -> Result<String, SendError> {
        self.hidden.add_url(&self.url);
        let host = self.url.host_str().unwrap_or_default().to_owned();
        let client = client(&self.url).map_err(|error| self.failure(&host, error))?;
        let mut request = match self.body.take() {
            Some((kind, body)) => client
                .post(self.url.clone())
                .header("content-type", kind)
                .body(body),
            None => client.get(self.url.clone()),
        };
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let response = request.send().await.map_err(|error| self.failure(&host, error))?;
        let (status, headers) = (response.status(), response.headers().clone());
        let answer = beginning(response).await;
        if status.is_success() {
            return Ok(answer);
        }
        let header = |name| headers.get(name)?.to_str().ok();
        if status.is_redirection() {
            // Following would carry the address's secrets, and a message, to somebody else.
            let to = header(reqwest::header::LOCATION).and_then(|to| self.url.join(to).ok());
            let to = to.map_or("another URL".into(), |to| {
                format!("{}://{}", to.scheme(), to.host_str().unwrap_or_default())
            });
            let why = format!("{host} redirects to {}", self.hidden.hide(&to));
            return Err(SendError::never(why).hint("configure the URL that it redirects to"));
        }
        let seconds = header(RETRY_AFTER).and_then(|seconds| seconds.trim().parse().ok());
        let retry = match status {
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_EARLY | StatusCode::TOO_MANY_REQUESTS => true,
            status => status.is_server_error(),
        };
        let retry = match seconds {
            _ if !retry => Retry::Never,
            Some(seconds) => Retry::After(Duration::from_secs(seconds)),
            None => Retry::Soon,
        };
        let excerpt = match excerpt(&answer, &self.hidden) {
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
        let own = self.hints.iter().find(|(code, _)| *code == status.as_u16());
        own.map(|(_, hint)| *hint).or(match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                Some("the URL or its token was rejected; get a new one from the service")
            }
            StatusCode::NOT_FOUND | StatusCode::GONE => {
                Some("the URL does not exist or has been revoked; get a new one from the service")
            }
            _ => None,
        })
    }

    /// Why there is no answer. Errors of the library name the address: it is taken out.
    fn failure(&self, host: &str, error: reqwest::Error) -> SendError {
        let is_ours = error.is_builder();
        let error = error.without_url();
        let mut why = error.to_string();
        let mut source = error.source();
        while let Some(cause) = source {
            why = cause.to_string();
            source = cause.source();
        }
        let hint = if why.contains("No CA certificates") {
            "install the system's CA certificates (package ca-certificates)"
        } else if let Some(hint) = ca_certificate_hint(&why) {
            hint
        } else if why.contains("certificate") {
            "if a private CA signed the certificate, add that CA to the trusted ones \
             (update-ca-certificates)"
        } else {
            "check the URL, this machine's network and, if you use a proxy, HTTPS_PROXY"
        };
        let why = wording::line(&self.hidden.hide(&why));
        let retry = if is_ours { Retry::Never } else { Retry::Soon };
        SendError::new(retry, format!("{host} cannot be reached: {why}")).hint(hint)
    }
}

/// A client for one request. Proxies are those of the environment, which on this machine itself would only be in the way.
fn client(url: &Url) -> reqwest::Result<Client> {
    let builder = || {
        let builder = Client::builder()
            .user_agent(concat!("holdfast/", env!("CARGO_PKG_VERSION")))
            .redirect(redirect::Policy::none())
            .referer(false)
            .connect_timeout(CONNECT);
        match url.host_str() {
            Some(host) if is_this_machine(host) => builder.no_proxy(),
            _ => builder,
        }
    };
    match builder().build() {
        // Systems without certificates are enough where none is asked for.
        Err(_) if url.scheme() == "http" => builder().tls_certs_only([]).build(),
        client => client,
    }
}

/// Whether a host's name or address is this machine's own for itself.
pub(crate) fn is_this_machine(host: &str) -> bool {
    let host = host.trim_matches(['[', ']']);
    let address = host.parse::<std::net::IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

async fn beginning(mut response: Response) -> String {
    let mut bytes = Vec::new();
    // What breaks off says as much as it says.
    while let Ok(Some(chunk)) = response.chunk().await {
        bytes.extend_from_slice(&chunk);
        if bytes.len() >= ANSWER_MAX {
            bytes.truncate(ANSWER_MAX);
            break;
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// What an answer says to people.
fn excerpt(answer: &str, hidden: &Hidden) -> String {
    let text = match serde_json::from_str(answer) {
        Ok(json) => reason(&json).unwrap_or_default().to_owned(),
        // A page for browsers.
        Err(_) if answer.trim_start().starts_with('<') => String::new(),
        Err(_) => answer.to_owned(),
    };
    let room = wording::Room {
        max: EXCERPT_MAX,
        cost: |_| 1,
        names: 0,
    };
    room.cut(&wording::line(&hidden.hide(&text)))
}

/// The reason in an error of Telegram, Discord, Power Automate, ntfy, Uptime Kuma.
fn reason(json: &serde_json::Value) -> Option<&str> {
    let names = ["description", "message", "error", "msg"];
    names.iter().find_map(|name| match json.get(name)? {
        serde_json::Value::String(reason) => Some(reason.as_str()),
        inner => inner.get("message")?.as_str(),
    })
}
