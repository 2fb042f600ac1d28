//! The agent's end of the WAL socket. Each connection carries one request, and the caller is identified by its peer
//! credentials.
//!
//! PostgreSQL's `archive_command` *pushes* WAL files, and its `restore_command` *fetches* them. A *section* is a
//! `[postgres.NAME]` table of `agent.toml`, which specifies the user who may do so.

use super::{
    archives::Archives,
    caller,
    cluster_files::ClusterFiles,
    fetcher::{FetchOutcome, Fetcher, WalFetchRequest},
    protocol::{Request, Response, TEXT_MAX, discard_line, receive, send, wait_for_hangup},
    request_slots::RequestSlots,
    tmpfiles::ClientTmpFile,
};
use crate::config::{CLUSTERS, archiving_section, not_a_member, section_of};
use holdfast_core::{ErrorKind, Fault, Name, NameError, Result, SourceRef, fault};
use holdfast_engine::{blocking::blocking, config::Config, state::State};
use holdfast_net::client::ClientTls;
use std::{
    fs::{self, File},
    os::{
        fd::AsFd as _,
        unix::fs::{FileTypeExt as _, PermissionsExt as _},
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{
    net::{UnixListener, UnixStream},
    sync::Semaphore,
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;

/// Maximum number of concurrent requests per user. A server archives one file at a time, and a client that gets no
/// response retries.
const REQUESTS_MAX: usize = 64;
/// Maximum number of concurrent refusals to users that no section of `agent.toml` names.
const REFUSED_MAX: usize = 8;
/// Timeout for sending one such refusal.
const REFUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of characters logged from a client-supplied source name.
const LOGGED_NAME_MAX: usize = 130;
/// Timeout for receiving a client's request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which one fetch request is retried. A client that wants to wait longer repeats the request.
const FETCH_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// Timeout for a push, after which PostgreSQL has to retry it.
const PUSH_TIMEOUT: Duration = Duration::from_secs(120);
/// How often idle journal sessions and expired prefetches are cleaned up.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Pause after a failed `accept`. Errors such as `EMFILE` persist, and would otherwise cause a busy loop.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(200);
/// Timeout for closing the socket.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(8);

/// Handles the requests on the socket.
struct Service {
    state: Arc<State>,
    archives: Archives,
    fetcher: Fetcher,
}

/// Listens on `socket` until `stop` is cancelled.
pub fn serve(
    socket: &Path,
    state: Arc<State>,
    config: Arc<Config>,
    tls: ClientTls,
    archives: Archives,
    stop: CancellationToken,
) -> Result<JoinHandle<()>> {
    let listener = listen(socket)?;
    archives.configure(config);
    Ok(Service::new(state, tls, archives)?.spawn(listener, socket, stop))
}

/// The socket of a running agent, which a reload can open, move or close.
pub struct Socket {
    state: Arc<State>,
    tls: ClientTls,
    archives: Archives,
    stop: CancellationToken,
    /// Kept when the socket is moved or reopened, so that requests in progress keep their files.
    service: Option<Arc<Service>>,
    listening: Option<Listening>,
}

/// The task that accepts connections at `path`.
struct Listening {
    path: PathBuf,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Socket {
    /// Creates a socket that is not listening yet.
    pub fn new(state: Arc<State>, tls: ClientTls, archives: Archives, stop: CancellationToken) -> Self {
        Self {
            state,
            tls,
            archives,
            stop,
            service: None,
            listening: None,
        }
    }

    /// The path on which it is listening, if any.
    pub fn path(&self) -> Option<PathBuf> {
        self.listening.as_ref().map(|listening| listening.path.clone())
    }

    /// Moves the socket to `path`, or closes it if `path` is `None`. If the new path cannot be opened, the previous one
    /// is reopened.
    pub async fn move_to(&mut self, path: Option<&Path>) -> Result<()> {
        let previous = self.path();
        if previous.as_deref() == path {
            return Ok(());
        }
        // Close the old socket first, because both paths may lead to the same file.
        self.close().await;
        let opened = path.map_or(Ok(()), |path| self.open(path));
        if let (Err(_), Some(previous)) = (&opened, previous) {
            self.open(&previous)?;
        }
        opened
    }

    /// Stops listening, and removes the socket.
    pub async fn close(&mut self) {
        if let Some(Listening { stop, task, .. }) = self.listening.take() {
            stop.cancel();
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, task).await;
        }
    }

    fn open(&mut self, path: &Path) -> Result<()> {
        let listener = listen(path)?;
        let service = match self.service.clone() {
            Some(service) => service,
            None => Service::new(Arc::clone(&self.state), self.tls.clone(), self.archives.clone())?,
        };
        self.service = Some(Arc::clone(&service));
        let stop = self.stop.child_token();
        self.listening = Some(Listening {
            path: path.to_owned(),
            stop: stop.clone(),
            task: service.spawn(listener, path, stop),
        });
        Ok(())
    }
}

fn listen(socket: &Path) -> Result<UnixListener> {
    if let Some(dir) = socket.parent() {
        holdfast_core::make_shared_dir(dir, 0o755).map_err(fault::io_at("create", dir))?;
    }
    if fs::symlink_metadata(socket).is_ok_and(|metadata| metadata.file_type().is_socket()) {
        if std::os::unix::net::UnixStream::connect(socket).is_ok() {
            return Err(fault::invalid(format!(
                "another process is listening at {}; stop it, or set another `socket` in agent.toml",
                socket.display()
            )));
        }
        fs::remove_file(socket).map_err(fault::io_at("remove", socket))?;
    }
    let listener = UnixListener::bind(socket).map_err(fault::io_at("listen at", socket))?;
    // Any user may connect. Requests are authorised by the peer credentials.
    fs::set_permissions(socket, fs::Permissions::from_mode(0o666))
        .map_err(fault::io_at("set the permissions of", socket))?;
    Ok(listener)
}

impl Service {
    fn new(state: Arc<State>, tls: ClientTls, archives: Archives) -> Result<Arc<Self>> {
        let fetcher = Fetcher::new(Arc::clone(&state), tls)?;
        Ok(Arc::new(Self {
            state,
            archives,
            fetcher,
        }))
    }

    fn spawn(
        self: Arc<Self>,
        listener: UnixListener,
        socket: &Path,
        stop: CancellationToken,
    ) -> JoinHandle<()> {
        let socket = socket.to_owned();
        tracing::info!(socket = %socket.display(), "listening for WAL requests");
        tokio::spawn(async move {
            self.run(listener, stop).await;
            let _ = fs::remove_file(&socket);
        })
    }

    async fn run(self: Arc<Self>, listener: UnixListener, stop: CancellationToken) {
        let slots = RequestSlots::new(REQUESTS_MAX);
        let refusal_slots = Arc::new(Semaphore::new(REFUSED_MAX));
        let mut idle_ticks = tokio::time::interval(IDLE_CHECK_INTERVAL);
        loop {
            let connection = tokio::select! {
                () = stop.cancelled() => break,
                _ = idle_ticks.tick() => {
                    self.fetcher.expire_prefetches();
                    self.archives.journals().close_idle();
                    continue;
                }
                accepted = listener.accept() => match accepted {
                    Ok((connection, _)) => connection,
                    Err(error) => {
                        tracing::warn!(%error, "a connection to the agent's socket failed");
                        tokio::time::sleep(ACCEPT_BACKOFF).await;
                        continue;
                    }
                },
            };
            let caller = match connection.peer_cred() {
                Ok(credentials) => credentials.uid(),
                Err(error) => {
                    tracing::warn!(%error, "cannot identify the client on the agent's socket");
                    continue;
                }
            };
            if !self.is_known_user(caller) {
                // Unknown users have separate slots, so that they cannot delay others. If all are in use, the
                // connection is dropped.
                if let Ok(permit) = Arc::clone(&refusal_slots).try_acquire_owned() {
                    tokio::spawn(async move {
                        let _ = tokio::time::timeout(REFUSE_TIMEOUT, refuse(connection, caller)).await;
                        drop(permit);
                    });
                }
                continue;
            }
            let Some(permit) = slots.try_acquire(caller) else {
                tracing::debug!(caller, "a user has too many open requests on the agent's socket");
                continue;
            };
            let this = Arc::clone(&self);
            tokio::spawn(async move {
                if let Err(error) = this.handle_connection(connection, caller).await {
                    tracing::debug!(%error, "cannot respond to a client on the agent's socket");
                }
                drop(permit);
            });
        }
    }

    async fn handle_connection(&self, connection: UnixStream, caller: u32) -> Result<()> {
        // A request may come with descriptors of temporary files, into which fetched WAL can be written.
        let mut handles = Vec::new();
        let received = tokio::time::timeout(REQUEST_TIMEOUT, receive(&connection, &mut handles)).await;
        let tmpfiles = if handles.is_empty() {
            Vec::new()
        } else {
            // The caller's file system may block, even when a file is only closed.
            blocking(move || Ok(ClientTmpFile::from_handles(handles, caller))).await?
        };
        let request =
            received.map_err(|_| failure(ErrorKind::Timeout, "timed out waiting for a request"))??;
        let (response, file) = tokio::select! {
            result = self.handle_request(caller, request, tmpfiles) => result?,
            () = wait_for_hangup(&connection) => return Err(failure(ErrorKind::Interrupted, "the client disconnected")),
        };
        let handle = file.as_ref().map(|file| file.as_fd());
        send(&connection, &response, handle.as_slice()).await
    }

    /// Handles a request. Returns the response, and the file to attach to it.
    ///
    /// # Errors
    /// If the client should repeat the request.
    async fn handle_request(
        &self,
        caller: u32,
        request: Request,
        tmpfiles: Vec<ClientTmpFile>,
    ) -> Result<(Response, Option<Arc<File>>)> {
        match request {
            Request::Push { source, data, path } => {
                let result =
                    match tokio::time::timeout(PUSH_TIMEOUT, self.push(caller, &source, data, path)).await {
                        Ok(result) => result,
                        Err(_) => Err(failure(
                            ErrorKind::Timeout,
                            "the controllers did not accept it in time; the server will retry",
                        )),
                    };
                let response = match result {
                    Ok(()) => Response::Kept,
                    Err(error) => failure_response(&source, &error),
                };
                Ok((response, None))
            }
            Request::Fetch {
                source,
                name,
                patience_ms,
                answer_timeout_ms,
                accept_loss,
            } => {
                let requested_timeout = Duration::from_millis(patience_ms);
                let fetch_request = WalFetchRequest {
                    name: &name,
                    caller,
                    timeout: requested_timeout.min(FETCH_TIMEOUT_MAX),
                    answer_timeout: answer_timeout_ms.map(Duration::from_millis),
                    accept_loss,
                    tmpfiles,
                };
                match self.fetch(&source, fetch_request).await {
                    Ok(FetchOutcome::Absent) => Ok((Response::Absent, None)),
                    Ok(FetchOutcome::File { file, len }) => Ok((Response::File { len }, Some(file))),
                    Ok(FetchOutcome::Unfinished { file, len, filled }) => {
                        Ok((Response::Unfinished { len, filled }, Some(file)))
                    }
                    // The client is willing to wait longer. Closing the connection without a response makes it retry.
                    Err(error)
                        if error.kind.is_transient()
                            && requested_timeout > FETCH_TIMEOUT_MAX
                            && answer_timeout_ms.is_none() =>
                    {
                        Err(error)
                    }
                    Err(error) => Ok((failure_response(&source, &error), None)),
                }
            }
        }
    }

    async fn push(&self, caller: u32, source: &str, data_dir: PathBuf, path: PathBuf) -> Result<()> {
        let source = self.resolve_source(source)?;
        let this_agent = &self.state.membership.name;
        self.archives.learn_section(&source).await;
        let config = self.archives.config();
        let (section_name, section) = archiving_section(&config, &self.state, &source).ok_or_else(|| {
            if source.agent != *this_agent {
                return not_a_member(&source);
            }
            fault::denied(format!(
                "no PostgreSQL cluster {0} is allowed on this host; add these lines to agent.toml, with its data directory in \
                 `allow`, and reload the agent:\n[postgres.{0}]",
                source.source
            ))
        })?;
        caller::check(caller, section, section_name.as_str())?;
        let allow = config.allow.clone();
        let (files, wal_file) = blocking(move || {
            let files = ClusterFiles::open(&data_dir, caller, &allow)?;
            let wal_file = files.name_of(&data_dir, &path)?;
            Ok((Arc::new(files), wal_file))
        })
        .await?;
        let archive = self.archives.archive(&source)?;
        archive.admit(section, &files).await?;
        archive.archive_file(files, wal_file).await?;
        // An empty update creates the PostgreSQL server's record, so that it is monitored from now on.
        self.state.servers.update(&source, |_| {});
        tracing::debug!(%source, file = %wal_file, "WAL archived");
        Ok(())
    }

    async fn fetch(&self, source: &str, request: WalFetchRequest<'_>) -> Result<FetchOutcome> {
        let source = self.resolve_source(source)?;
        let (name, caller) = (request.name, request.caller);
        let this_agent = &self.state.membership.name;
        let config = self.archives.config();
        // A section that `agent.toml` assigns to the source takes precedence over the one that the controllers name.
        match archiving_section(&config, &self.state, &source) {
            Some((section_name, section)) if section_of(&config, this_agent, &source).is_none() => {
                caller::check(caller, section, section_name.as_str())?
            }
            _ => caller::check_fetch(caller, &config, this_agent, &source)?,
        }
        // Check the spool first, because a file leaves it only once the controllers have it.
        let spooled = match self.archives.existing(&source) {
            Some(archive) => archive.fetch_spooled(name).await,
            None => Ok(None),
        };
        let spool_error = match spooled {
            Ok(Some(file)) => {
                let len = file
                    .metadata()
                    .map_err(fault::io_at("inspect", Path::new(name)))?
                    .len();
                return Ok(FetchOutcome::File {
                    file: Arc::new(file),
                    len,
                });
            }
            Ok(None) => None,
            Err(error) => Some(error),
        };
        let fetched = match request.answer_timeout {
            Some(timeout) => self.fetcher.fetch_urgently(&source, request, timeout).await?,
            None => self.fetcher.fetch(&source, request).await?,
        };
        // A file that could not be read from the spool must not be reported as absent.
        match (fetched, spool_error) {
            (FetchOutcome::Absent, Some(spool_error)) => Err(spool_error),
            (found, _) => Ok(found),
        }
    }

    /// Resolves a client's source name. `NAME` is the source of the section with that name, or else one of this agent's
    /// sources. `AGENT/NAME` can be any source in the vault.
    fn resolve_source(&self, text: &str) -> Result<SourceRef> {
        let invalid = |error: NameError| fault::invalid(format!("source {text:?}: {error}"));
        if text.contains('/') {
            return text.parse().map_err(invalid);
        }
        let name: Name = text.parse().map_err(invalid)?;
        let config = self.archives.config();
        let section = CLUSTERS.of(&config).get(&name);
        let configured = section.and_then(|section| section.source.clone());
        Ok(configured.unwrap_or_else(|| SourceRef {
            agent: self.state.membership.name.clone(),
            source: name,
        }))
    }

    /// Whether the user is root or is named by a section of `agent.toml`.
    fn is_known_user(&self, caller: u32) -> bool {
        let config = self.archives.config();
        let mut sections = CLUSTERS.of(&config).iter();
        caller == 0 || sections.any(|(name, section)| caller::check(caller, section, name.as_str()).is_ok())
    }
}

fn failure(kind: ErrorKind, message: &str) -> Fault {
    fault::server(kind, "serve WAL", message)
}

/// Sends a refusal to a user that no section names.
async fn refuse(mut connection: UnixStream, caller: u32) -> Result<()> {
    discard_line(&mut connection).await?;
    tracing::debug!(
        caller,
        "refused a WAL request from a user not listed in agent.toml"
    );
    let why = format!(
        "UID {caller} may not push or fetch WAL on this host; if the server runs as that user, specify it in \
         agent.toml and reload the agent:\n\
         [postgres.NAME]\n\
         user = \"NAME\""
    );
    send(&connection, &Response::Failed { why }, &[]).await
}

fn failure_response(source: &str, error: &Fault) -> Response {
    let source: String = source.chars().take(LOGGED_NAME_MAX).collect();
    tracing::warn!(source, %error, kind = error.kind.as_str(), "WAL request failed");
    Response::Failed {
        why: error.to_string().chars().take(TEXT_MAX).collect(),
    }
}
