//! JSON requests to an API server, with bounded responses and retries.

#[cfg(feature = "client")]
mod connection;

use crate::{
    ClusterConfig,
    error::{Failure, Outcome, Refusal},
    object::{Identity, encode, text},
};
use holdfast_core::{ErrorKind, Result, fault};
use serde_json::{Value, json};
use std::{
    io::Write,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

/// Maximum size of a response with one object.
pub(crate) const RESPONSE_MAX: usize = 16 << 20;
/// How often a wait checks for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of attempts after a connection error or an unavailable backend.
const ATTEMPTS_MAX: u32 = 3;
/// Maximum number of attempts while the server throttles requests.
const THROTTLED_ATTEMPTS_MAX: u32 = 8;
/// The pause before the second attempt. It doubles each time.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Number of objects in a page of [`Client::list`].
const PAGE_LEN: usize = 100;
/// Maximum number of such pages.
const PAGES_MAX: usize = 10_000;

/// Runs its arguments as a shell command, and exits with [`SUCCEEDED`] instead of 0.
const CONFIRM_SUCCESS: &str = r#"sh -c "$@" && exit 243; status=$?; exit $((status == 243 ? 1 : status))"#;
const SUCCEEDED: i32 = 243;

/// Writes the standard input of a [`Command`].
pub(crate) type Input<'i> = &'i mut dyn FnMut(&mut dyn Write) -> Result<()>;

/// A program to run in a container.
pub(crate) struct Command<'c> {
    pub pod: &'c Identity,
    pub container: &'c str,
    pub arguments: &'c [String],
    /// The limit for the time in which it neither accepts input nor exits.
    pub timeout: Duration,
}

/// How a [`Command`] ended.
pub(crate) struct Exit {
    pub code: i32,
    /// The start of its standard error.
    pub stderr: String,
}

/// Sends one request.
pub(crate) trait Transport {
    /// Returns the status and the body, or an error of kind `TooLarge` if the body exceeds `max`.
    fn send(&self, method: &str, url: &str, body: Vec<u8>, max: usize) -> Result<(u16, Vec<u8>)>;

    /// Runs the command that `url` describes.
    fn exec(&self, url: &str, input: Option<Input<'_>>, timeout: Duration) -> Result<Exit>;
}

/// A connection to one cluster. It must not be used on a thread that runs async tasks.
pub struct Client {
    pub(crate) transport: Box<dyn Transport>,
    pub(crate) cancel: Arc<AtomicBool>,
    config: ClusterConfig,
}

#[cfg(feature = "client")]
use connection::open;

#[cfg(not(feature = "client"))]
fn open(_: &ClusterConfig, _: Arc<AtomicBool>) -> Result<Box<dyn Transport>> {
    Err(fault::unsupported(
        "this program was built without Kubernetes support; use a build with the cargo feature `kubernetes`",
    ))
}

impl Client {
    /// Loads the credentials.
    pub fn connect(config: &ClusterConfig, cancel: Arc<AtomicBool>) -> Result<Self> {
        config.check()?;
        let transport = open(config, Arc::clone(&cancel))?;
        Ok(Self {
            transport,
            cancel,
            config: config.clone(),
        })
    }

    /// Runs a clean-up, through a new connection if this one was cancelled.
    pub(crate) fn uncancelled(&self, work: impl FnOnce(&Self) -> Result<()>) -> Result<()> {
        match self.cancel.load(Ordering::Relaxed) {
            true => work(&Self::connect(&self.config, Arc::default())?),
            false => work(self),
        }
    }

    pub(crate) fn server_version(&self) -> Result<String> {
        let version = self
            .get("/version")
            .map_err(|failure| failure.into_error("read the server's version"))?;
        Ok(holdfast_core::escape(crate::object::text(
            &version,
            "/gitVersion",
        )))
    }

    pub(crate) fn get(&self, url: &str) -> Outcome<Value> {
        parse(&self.request("GET", url, &[], RESPONSE_MAX)?)
    }

    /// Like [`Self::get`], but a missing object is not a failure.
    pub(crate) fn find(&self, url: &str) -> Outcome<Option<Value>> {
        match self.get(url) {
            Err(Failure::Refused(refusal)) if refusal.code == 404 => Ok(None),
            other => other.map(Some),
        }
    }

    /// Sends an object, or a merge patch with `PATCH`, and returns the stored object.
    pub(crate) fn write(&self, method: &str, url: &str, body: &Value) -> Outcome<Value> {
        parse(&self.request(method, url, request_body(body).as_bytes(), RESPONSE_MAX)?)
    }

    /// Calls `each` for the objects of a resource that is served as `v1`. `query` holds encoded selectors.
    pub(crate) fn list(
        &self,
        resource: &str,
        namespace: Option<&str>,
        query: &str,
        each: &mut dyn FnMut(Value),
    ) -> Result<()> {
        let (url, mut token) = (
            Identity {
                namespace: namespace.map(String::from),
                ..Identity::cluster_scoped(resource, "")
            }
            .collection_url(),
            String::new(),
        );
        let failed = |failure: Failure| {
            let scope = namespace
                .map(|name| format!(" in namespace {name}"))
                .unwrap_or_default();
            failure.into_error(&format!("list {resource}{scope}"))
        };
        for _ in 0..PAGES_MAX {
            let mut page = self
                .get(&format!("{url}?limit={PAGE_LEN}&continue={token}&{query}"))
                .map_err(failed)?;
            match page.get_mut("items").map(Value::take) {
                Some(Value::Array(objects)) => objects.into_iter().for_each(&mut *each),
                Some(Value::Null) => {}
                _ => return Err(failed(Failure::refused("the response is not a list"))),
            }
            token = encode(text(&page, "/metadata/continue"));
            if token.is_empty() {
                return Ok(());
            }
        }
        Err(failed(Failure::refused("the list does not end")))
    }

    /// Deletes the object `live`, unless it is gone or another one has taken its name.
    pub(crate) fn delete(&self, id: &Identity, live: &Value) -> Result<()> {
        match self.write(
            "DELETE",
            &id.url(),
            &json!({"preconditions": {"uid": live["metadata"]["uid"]}}),
        ) {
            Err(Failure::Refused(refusal)) if matches!(refusal.code, 404 | 409) => Ok(()),
            deleted => deleted
                .map(drop)
                .map_err(|failure| failure.into_error(&format!("delete {id}"))),
        }
    }

    /// Runs a shell script, which is the first of the command's arguments. Unlike [`Self::exec`], it never takes a lost
    /// command for a successful one.
    pub(crate) fn exec_script(&self, command: &Command<'_>, input: Option<Input<'_>>) -> Result<Exit> {
        let mut arguments = ["sh", "-c", CONFIRM_SUCCESS, "sh"].map(String::from).to_vec();
        arguments.extend_from_slice(command.arguments);
        let exit = self.exec(
            &Command {
                arguments: &arguments,
                ..*command
            },
            input,
        )?;
        match exit.code {
            0 => Err(fault::external(
                ErrorKind::Io,
                "the API server lost its connection to the node before the command ended",
            )),
            SUCCEEDED => Ok(Exit { code: 0, ..exit }),
            _ => Ok(exit),
        }
    }

    /// Runs a command once, without its standard output. The API server also reports status 0 if it loses its connection
    /// to the node.
    pub(crate) fn exec(&self, command: &Command<'_>, input: Option<Input<'_>>) -> Result<Exit> {
        let (container, has_input) = (encode(command.container), input.is_some());
        let mut url = format!(
            "{}/exec?container={container}&stderr=true&stdin={has_input}",
            command.pod.url()
        );
        for argument in command.arguments {
            url += &format!("&command={}", encode(argument));
        }
        self.transport.exec(&url, input, command.timeout)
    }

    /// Sends a request with retries, and returns the body. A response larger than `max` is reported as status 413.
    pub(crate) fn request(&self, method: &str, url: &str, body: &[u8], max: usize) -> Outcome<Vec<u8>> {
        let mut attempt = 1;
        loop {
            match self.transport.send(method, url, body.to_vec(), max) {
                Ok((200..=299, body)) => return Ok(body),
                // An aggregated API can return its own 401, so the core API decides whether the credentials are valid.
                Ok((401, body)) if url.starts_with("/apis/") => {
                    return Err(match self.get("/api/v1") {
                        Err(fatal @ Failure::Fatal(_)) => fatal,
                        _ => Failure::Refused(Refusal::of(401, &body)),
                    });
                }
                Ok((401, _)) => {
                    let message =
                        "the Kubernetes API server rejected the credentials; check whether they have expired";
                    return Err(fault::external(ErrorKind::Denied, message).into());
                }
                Ok((429, _)) if attempt < THROTTLED_ATTEMPTS_MAX => {}
                Ok((502..=504, _)) if attempt < ATTEMPTS_MAX => {}
                Ok((500, _)) if method == "GET" && attempt < ATTEMPTS_MAX => {}
                Ok((code, body)) => return Err(Failure::Refused(Refusal::of(code, &body))),
                Err(error) if error.kind == ErrorKind::TooLarge => {
                    return Err(Failure::Refused(Refusal {
                        code: 413,
                        summary: error.to_string(),
                        ..Refusal::default()
                    }));
                }
                Err(error) if error.kind == ErrorKind::Unavailable && attempt < ATTEMPTS_MAX => {}
                Err(error) => return Err(error.into()),
            }
            self.pause(RETRY_PAUSE * (1 << (attempt - 1)))?;
            attempt += 1;
        }
    }

    pub(crate) fn pause(&self, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        while !self.cancel.load(Ordering::Relaxed) {
            match end.checked_duration_since(Instant::now()) {
                Some(left) => std::thread::park_timeout(left.min(POLL_INTERVAL)),
                None => return Ok(()),
            }
        }
        Err(fault::cancelled())
    }
}

/// Encodes a request's body. The server keeps the data of a `ControllerRevision` as it was sent, and compares it byte by
/// byte with Go's encoding, which escapes these characters. If the two differ, it refuses every later patch.
fn request_body(body: &Value) -> String {
    let text = body.to_string();
    if body["kind"] != "ControllerRevision" {
        return text;
    }
    let escape = |text: String, c: char| text.replace(c, &format!("\\u{:04x}", u32::from(c)));
    ['<', '>', '&', '\u{2028}', '\u{2029}']
        .into_iter()
        .fold(text, escape)
}

pub(crate) fn parse(body: &[u8]) -> Outcome<Value> {
    match serde_json::from_slice::<Value>(body) {
        Ok(object) if object.is_object() => Ok(object),
        Err(error) if error.to_string().starts_with("recursion limit") => Err(Failure::refused(
            "an object exceeds the limit of 128 nested levels, so the whole response is unreadable",
        )),
        _ => Err(Failure::refused("the response is not a valid JSON object")),
    }
}
