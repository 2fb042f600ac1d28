//! A store in a directory on an SSH server, with the same layout as a local one. It is accessed over SFTP, and the
//! server's host key is pinned.

mod access;
mod directory;
mod files;
mod handles;
mod logins;
mod probe;
mod session;
mod ssh;

use crate::{
    Area, CredentialSource, Finished, Listed, ObjectName, Owner, OwnerStamp, Space, Store, StoreError,
    TRANSFERS_MAX, Upload, owner::OWNER,
};
use access::Access;
use async_trait::async_trait;
use bytes::Bytes;
use directory::Directory;
use futures::future::join;
use holdfast_core::{ClusterId, StoreId};
use parking_lot::Mutex;
pub(crate) use probe::SftpLocation;
use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::{sync::Semaphore, time::Instant};

const SCHEME: &str = "sftp://";
/// Maximum number of concurrent operations. It bounds the pending requests, and leaves some beside those of a copy.
const OPERATIONS_MAX: usize = TRANSFERS_MAX + 32;
/// How long an offline restore waits for a server that has become unreachable.
const OUTAGE_MAX: Duration = Duration::from_secs(300);
/// After a failed connection attempt, its error is reused for this long. Servers block clients that retry quickly.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(5);

type Result<T> = std::result::Result<T, StoreError>;

/// A store on an SSH server. Cheap to clone; clones share one connection, which is reopened when it breaks.
#[derive(Clone)]
pub struct SftpStore {
    server: Arc<Server>,
    id: StoreId,
    /// How long an operation is retried after the connection breaks. It is always retried once.
    outage_max: Duration,
    continuations: Arc<Mutex<HashMap<Area, Continuation>>>,
}

/// The part of an area's newest listing that has not been returned yet.
struct Continuation {
    started: Instant,
    /// The last name of the previous page.
    last: Option<ObjectName>,
    rest: VecDeque<Listed>,
    /// Whether the listing has reached the end of the area.
    is_complete: bool,
}

impl Continuation {
    /// A first page always needs a new listing.
    fn has_page(&self, after: Option<&ObjectName>, limit: usize) -> bool {
        after.is_some() && after == self.last.as_ref() && (self.is_complete || self.rest.len() >= limit)
    }

    fn take_page(&mut self, limit: usize) -> Vec<Listed> {
        let page: Vec<_> = self.rest.drain(..limit.min(self.rest.len())).collect();
        self.last = page.last().map(|listed| listed.name.clone());
        if self.rest.is_empty() {
            self.rest.shrink_to_fit();
        }
        page
    }
}

struct Server {
    location: Arc<str>,
    access: Arc<Access>,
    connection: tokio::sync::Mutex<Connection>,
    operations: Semaphore,
}

enum Connection {
    Unopened,
    Open(Directory),
    Failed { at: Instant, reason: String },
}

impl SftpStore {
    /// Describes the credentials for the store at `location`, without the private key.
    pub fn describe(location: &str, credentials: &CredentialSource) -> std::result::Result<String, String> {
        let access = Access::load(location, credentials, false)?;
        Ok(format!(
            "{}, host key {}",
            access.address.host,
            access.fingerprints()
        ))
    }

    /// Makes the next handle log in, instead of sharing an earlier login. A test of credentials starts with this,
    /// because the server may no longer accept the key.
    pub fn forget_logins() {
        logins::forget();
    }

    /// Opens the store at `sftp://USER@HOST[:PORT]/PATH`.
    ///
    /// # Errors
    /// [`StoreError::Remote`] if the server is unreachable, has another host key or refuses the key;
    /// [`StoreError::Offline`] if the marker is missing.
    pub async fn open(location: &str, credentials: impl Into<CredentialSource>) -> Result<Self> {
        Self::from_server(Server::new(location, credentials.into(), true).await?).await
    }

    /// Opens a store for an offline restore. The store waits out outages, and accepts a credentials file with any mode,
    /// because the file may be on a medium without permissions.
    pub async fn open_for_recovery(location: &str, credentials: impl Into<CredentialSource>) -> Result<Self> {
        let store = Self::from_server(Server::new(location, credentials.into(), false).await?).await?;
        Ok(Self {
            outage_max: OUTAGE_MAX,
            ..store
        })
    }

    /// Opens the store, first creating it with `id` if the directory is empty or missing.
    ///
    /// # Errors
    /// As [`Self::open`]; [`StoreError::Conflict`] if the directory contains other files, or if the server cannot write
    /// durably.
    pub async fn open_or_create(
        location: &str,
        credentials: impl Into<CredentialSource>,
        id: StoreId,
    ) -> Result<Self> {
        let server = Server::new(location, credentials.into(), true).await?;
        if server.is_creatable().await? {
            server.directory().await?.create(id).await?;
        }
        Self::from_server(server).await
    }

    /// Runs the checks of [`Self::open_or_create`] without writing. Returns `None` if that would create the store.
    pub async fn inspect(location: &str, credentials: CredentialSource) -> Result<Option<Self>> {
        let server = Server::new(location, credentials, true).await?;
        if server.is_creatable().await? {
            return Ok(None);
        }
        Self::from_server(server).await.map(Some)
    }

    /// Writes the owner file.
    pub async fn set_owner(&self, cluster: ClusterId) -> Result<()> {
        self.write_owner(format!("{cluster}\n")).await
    }

    async fn from_server(server: Server) -> Result<Self> {
        let directory = server.directory().await?;
        let Some(id) = directory.read_marker().await? else {
            return Err(directory.missing_marker(None).await);
        };
        Ok(Self {
            server: Arc::new(server),
            id,
            outage_max: Duration::ZERO,
            continuations: Arc::default(),
        })
    }

    /// Runs an operation, and repeats it on a new connection if the connection breaks. Every operation is safe to repeat.
    async fn run<T, F: Future<Output = Result<T>>>(&self, operation: impl Fn(Directory) -> F) -> Result<T> {
        // The semaphore is never closed.
        let _permit = self.server.operations.acquire().await;
        let mut first_failure: Option<Instant> = None;
        loop {
            let error = match self.server.directory().await {
                Ok(directory) => match operation(directory.clone()).await {
                    Err(error) if !directory.session.is_open() => error,
                    outcome => return outcome,
                },
                Err(error) => error,
            };
            match first_failure {
                None => first_failure = Some(Instant::now()),
                Some(at) if at.elapsed() >= self.outage_max => return Err(error),
                Some(_) => {
                    tracing::warn!(%error, "the server is unavailable; retrying");
                    tokio::time::sleep(RECONNECT_INTERVAL).await;
                }
            }
        }
    }

    async fn write(&self, name: &str, body: &Bytes, replaces: bool) -> Result<Finished> {
        self.run(|directory| async move { directory.write(Some(self.id), name, body, replaces).await })
            .await
    }

    /// Only the store's owner calls this, and does so regularly. It is therefore also the time to clean up.
    async fn write_owner(&self, text: String) -> Result<()> {
        let cleaned = self.run(|directory| async move { directory.remove_stale_uploads(self.id).await });
        if let Err(error) = cleaned.await {
            tracing::debug!(%error, "interrupted uploads could not be removed");
        }
        self.write(OWNER, &text.into(), true).await.map(drop)
    }
}

impl Server {
    async fn new(location: &str, credentials: CredentialSource, checks_permissions: bool) -> Result<Self> {
        let text = location.to_owned();
        let access =
            tokio::task::spawn_blocking(move || Access::load(&text, &credentials, checks_permissions))
                .await
                .map_err(|_| StoreError::Worker("reading credentials"))?
                .map_err(|reason| StoreError::conflict(location, reason))?;
        Ok(Self {
            location: location.into(),
            access: Arc::new(access),
            connection: Connection::Unopened.into(),
            operations: Semaphore::new(OPERATIONS_MAX),
        })
    }

    /// Returns the store's directory through the open session, or through a new one.
    async fn directory(&self) -> Result<Directory> {
        let unavailable = |reason| StoreError::Remote {
            location: self.location.to_string(),
            reason,
        };
        let mut connection = self.connection.lock().await;
        match &*connection {
            Connection::Open(directory) if directory.session.is_open() => return Ok(directory.clone()),
            Connection::Failed { at, reason } if at.elapsed() < RECONNECT_INTERVAL => {
                return Err(unavailable(reason.clone()));
            }
            _ => {}
        }
        match logins::session(&self.access).await {
            Ok(session) => {
                let directory = Directory {
                    session,
                    location: Arc::clone(&self.location),
                    root: self.access.address.root.as_path().into(),
                    synced_dirs: Arc::default(),
                };
                *connection = Connection::Open(directory.clone());
                Ok(directory)
            }
            Err(failure) => {
                let (at, reason) = (Instant::now(), failure.to_string());
                *connection = Connection::Failed { at, reason };
                Err(unavailable(failure.to_string()))
            }
        }
    }

    /// Returns `false` if the location already holds a store, and fails if it cannot hold one.
    async fn is_creatable(&self) -> Result<bool> {
        let directory = self.directory().await?;
        if directory.read_marker().await?.is_some() {
            return Ok(false);
        }
        directory.check_creatable().await.map(|()| true)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Connection::Open(directory) = self.connection.get_mut() {
            logins::linger(Arc::clone(&directory.session));
        }
    }
}

#[async_trait]
impl Store for SftpStore {
    fn id(&self) -> StoreId {
        self.id
    }

    async fn stamp_owner(&self, cluster: ClusterId, stamp: OwnerStamp) -> Result<()> {
        self.write_owner(stamp.file_content(cluster)).await
    }

    async fn owner(&self) -> Result<Owner> {
        self.run(|directory| async move {
            let text = directory.read_online(self.id, OWNER, Owner::FILE_MAX).await??;
            Ok(text.map_or(Owner::Nobody, |text| Owner::parse(&text)))
        })
        .await
    }

    async fn read_file(&self, path: &str, max: usize) -> Result<Option<Bytes>> {
        self.run(|directory| async move {
            let read = directory.read_online(self.id, path, max).await?;
            let refused =
                |error: StoreError| StoreError::io("reading a file", path, std::io::Error::other(error));
            Ok(read.map_err(refused)?.map(Bytes::from))
        })
        .await
    }

    async fn begin_upload(&self) -> Result<Box<dyn Upload>> {
        Ok(Box::new(SftpUpload {
            store: self.clone(),
            pieces: Vec::new(),
        }))
    }

    async fn get_range(&self, name: &ObjectName, offset: u64, len: usize) -> Result<Bytes> {
        let select = |has: u64| StoreError::check_range(name, offset, len, has).map(|()| (offset, len));
        self.run(|directory| async move { directory.read(self.id, name, select).await })
            .await
    }

    async fn get(&self, name: &ObjectName, max: usize) -> Result<Bytes> {
        let select = |len: u64| StoreError::check_len(name, len, max).map(|len| (0, len));
        self.run(|directory| async move { directory.read(self.id, name, select).await })
            .await
    }

    async fn head(&self, name: &ObjectName) -> Result<Option<u64>> {
        self.run(|directory| async move { directory.head(self.id, name).await })
            .await
    }

    /// A directory can only be read as a whole, so the objects beyond `limit` are kept for the next page.
    async fn list(&self, area: Area, after: Option<&ObjectName>, limit: usize) -> Result<Vec<Listed>> {
        if let Some(continuation) = self.continuations.lock().get_mut(&area)
            && continuation.has_page(after, limit)
        {
            return Ok(continuation.take_page(limit));
        }
        let started = Instant::now();
        let listed = self.run(|directory| async move {
            let listed = directory.list(area, after, limit).await?;
            directory.check_online(self.id).await.map(|()| listed)
        });
        let listed = listed.await?;
        let mut continuation = Continuation {
            started,
            last: None,
            is_complete: listed.len() < limit,
            rest: listed.into(),
        };
        let page = continuation.take_page(limit);
        // An older listing may lack objects that existed when another caller read its first page.
        let mut continuations = self.continuations.lock();
        if continuations
            .get(&area)
            .is_none_or(|other| other.started <= started)
        {
            continuations.insert(area, continuation);
        }
        Ok(page)
    }

    async fn strays(&self, limit: usize) -> Result<Vec<String>> {
        self.run(|directory| async move {
            directory.check_online(self.id).await?;
            directory.strays(limit).await
        })
        .await
    }

    async fn delete(&self, name: &ObjectName) -> Result<()> {
        self.run(|directory| async move {
            directory.check_online(self.id).await?;
            directory.delete(name.as_str(), name.parent()).await
        })
        .await
    }

    async fn space(&self) -> Result<Space> {
        self.run(|directory| async move {
            let (online, space) = join(directory.check_online(self.id), directory.space()).await;
            online.and(space)
        })
        .await
    }
}

/// An upload that is buffered in memory, so that it can be repeated on a new connection.
struct SftpUpload {
    store: SftpStore,
    pieces: Vec<Bytes>,
}

impl SftpUpload {
    async fn send(self, name: &ObjectName, replaces: bool) -> Result<Finished> {
        let body = match <[Bytes; 1]>::try_from(self.pieces) {
            Ok([only]) => only,
            Err(pieces) => pieces.concat().into(),
        };
        self.store.write(name.as_str(), &body, replaces).await
    }
}

#[async_trait]
impl Upload for SftpUpload {
    async fn write(&mut self, bytes: Bytes) -> Result<()> {
        self.pieces.push(bytes);
        Ok(())
    }

    async fn finish(self: Box<Self>, name: &ObjectName) -> Result<Finished> {
        self.send(name, false).await
    }

    async fn replace(self: Box<Self>, name: &ObjectName) -> Result<()> {
        self.send(name, true).await.map(drop)
    }

    async fn abort(self: Box<Self>) {}
}
