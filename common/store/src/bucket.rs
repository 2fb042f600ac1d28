//! A store in a bucket of S3 or a container of Azure Blob Storage, laid out like a directory store. Every object fits one request.

mod access;
mod azure;
mod client;
mod listing;
mod lock;
mod s3;
mod versions;
mod xml;

use crate::{
    Area, Finished, Listed, MARKER, ObjectName, Owner, Space, Store, StoreError, Upload, dir::marker,
    owner::OWNER,
};
use async_trait::async_trait;
use bytes::Bytes;
use client::{Answer, Client, Request};
use holdfast_core::{ClusterId, StoreId};
use parking_lot::Mutex;
use reqwest::Method;
use std::{
    path::Path,
    sync::{Arc, atomic::Ordering},
};

/// Most pages that one listing reads.
const PAGES_MAX: usize = 100_000;

/// A store in a bucket.
pub struct BucketStore {
    client: Arc<Client>,
    id: StoreId,
    /// The last name that was listed, and the token of its page: Azure cannot begin a listing at a name.
    cursor: Mutex<Option<(ObjectName, String)>>,
}

impl BucketStore {
    /// Opens the store at `s3://BUCKET/PREFIX` or `azure://CONTAINER/PREFIX`. Endpoint and keys come from that file alone.
    ///
    /// # Errors
    /// [`StoreError::Remote`] when the service does not answer or refuses, [`StoreError::Unmarked`] without a marker.
    pub async fn open(location: &str, credentials: &Path) -> Result<Self, StoreError> {
        Self::over(Client::new(location, credentials).await?).await
    }

    /// The same, but where there is nothing a store of that id is made, and its bucket too. `object_lock` demands a bucket that can lock.
    ///
    /// # Errors
    /// As [`Self::open`]; [`StoreError::Conflict`] when other things lie there.
    pub async fn open_or_create(
        location: &str,
        credentials: &Path,
        id: StoreId,
        object_lock: bool,
    ) -> Result<Self, StoreError> {
        let client = Client::new(location, credentials).await?;
        let answer = client.send(Request::object(Method::GET, MARKER)).await?;
        if answer.status == 404 {
            if answer.lacks_bucket() {
                client.create_bucket(object_lock).await?;
            }
            // Consoles make an empty object for each folder.
            let page = listing::page(&client, "", None, None).await?;
            if let Some((name, _)) = page.objects.iter().find(|(name, _)| !name.is_empty()) {
                return Err(StoreError::Conflict {
                    path: location.into(),
                    reason: format!("{name:?} lies there already; a new store needs an empty prefix"),
                });
            }
            put_new(&client, MARKER, marker::text(id).into()).await?;
        }
        if object_lock {
            lock::check_enabled(&client).await?;
        }
        Self::over(client).await
    }

    /// From now on it waits some minutes for a service that is away, for callers that would have to begin anew.
    #[must_use]
    pub fn patient(self) -> Self {
        self.client.is_patient.store(true, Ordering::Relaxed);
        self
    }

    /// Writes the owner file, which is never locked.
    ///
    /// # Errors
    /// [`StoreError::Remote`] when the service does not answer or refuses.
    pub async fn set_owner(&self, cluster: ClusterId) -> Result<(), StoreError> {
        self.write_owner(format!("{cluster}\n")).await
    }

    async fn write_owner(&self, text: String) -> Result<(), StoreError> {
        let request = Request::put(OWNER, text.into());
        self.client.accept(self.client.send(request).await?).map(drop)
    }

    async fn over(client: Client) -> Result<Self, StoreError> {
        Ok(Self {
            id: read_marker(&client).await?,
            client: Arc::new(client),
            cursor: Mutex::default(),
        })
    }

    async fn check_online(&self) -> Result<(), StoreError> {
        match read_marker(&self.client).await? {
            id if id == self.id => Ok(()),
            id => Err(self.client.error(format!("another store is there ({id})"))),
        }
    }

    /// None for a missing object, which means something only while the marker is there.
    async fn read(&self, request: Request) -> Result<Option<Answer>, StoreError> {
        let answer = self.client.send(request).await?;
        match answer.status {
            404 => self.check_online().await.map(|()| None),
            // A version under somebody else's encryption key.
            _ if self.client.versions.is_some()
                && answer.is_refusal()
                && answer.code() != "InvalidObjectState" =>
            {
                self.check_online().await.map(|()| None)
            }
            416 => Ok(Some(answer)),
            _ => self.client.accept(answer).map(Some),
        }
    }
}

async fn read_marker(client: &Client) -> Result<StoreId, StoreError> {
    let answer = client.send(Request::object(Method::GET, MARKER)).await?;
    let unmarked = || StoreError::Unmarked {
        location: client.location.clone(),
    };
    if answer.status == 404 && !answer.lacks_bucket() {
        return Err(unmarked());
    }
    marker::parse(Path::new(&client.location), &client.accept(answer)?.body[..]).map_err(
        |error| match error {
            StoreError::Version { .. } => error,
            _ => unmarked(),
        },
    )
}

async fn put_new(client: &Client, name: &str, body: Bytes) -> Result<Finished, StoreError> {
    // Some services ignore the condition below, and some refuse it.
    let there = client.send(Request::object(Method::HEAD, name)).await?;
    if there.status != 404 {
        return client.accept(there).map(|_| Finished::AlreadyThere);
    }
    let mut answer = lock::upload(
        client,
        Request::put(name, body.clone()).header("if-none-match", "*"),
    )
    .await?;
    if answer.status == 501 {
        answer = lock::upload(client, Request::put(name, body)).await?;
    }
    if answer.status == 412 || answer.code() == "BlobAlreadyExists" {
        return Ok(Finished::AlreadyThere);
    }
    client.accept(answer).map(|_| Finished::Created)
}

#[async_trait]
impl Store for BucketStore {
    fn id(&self) -> StoreId {
        self.id
    }

    async fn stamp_owner(&self, cluster: ClusterId, stamp: crate::OwnerStamp) -> Result<(), StoreError> {
        self.write_owner(stamp.file(cluster)).await
    }

    async fn owner(&self) -> Result<Owner, StoreError> {
        let request = Request {
            max: Owner::FILE_MAX,
            ..Request::object(Method::GET, OWNER)
        };
        Ok(self
            .read(request)
            .await?
            .map_or(Owner::Nobody, |answer| Owner::parse(&answer.body)))
    }

    async fn begin_upload(&self) -> Result<Box<dyn Upload>, StoreError> {
        Ok(Box::new(BucketUpload {
            client: Arc::clone(&self.client),
            pieces: Vec::new(),
        }))
    }

    async fn get_range(&self, name: &ObjectName, offset: u64, len: usize) -> Result<Bytes, StoreError> {
        let not_found = || StoreError::NotFound(name.clone());
        let end = offset
            .checked_add(len as u64)
            .filter(|end| i64::try_from(*end).is_ok());
        if let (Some(end), 1..) = (end, len) {
            let request = Request::object(Method::GET, name.as_str())
                .header("range", format!("bytes={offset}-{}", end - 1));
            let answer = self
                .read(Request { max: len, ..request })
                .await?
                .ok_or_else(not_found)?;
            if answer.body.len() == len && (answer.status == 206 || (answer.status == 200 && offset == 0)) {
                return Ok(answer.body);
            }
        }
        match self.head(name).await?.ok_or_else(not_found)? {
            has if end.is_none_or(|end| end > has) => Err(StoreError::Short {
                name: name.clone(),
                offset,
                len: len as u64,
                has,
            }),
            _ if len == 0 => Ok(Bytes::new()),
            _ => Err(self.client.error("it does not send the range that is asked for")),
        }
    }

    async fn get(&self, name: &ObjectName, max: usize) -> Result<Bytes, StoreError> {
        let answer = self
            .read(Request {
                max,
                ..Request::object(Method::GET, name.as_str())
            })
            .await?;
        let answer = self
            .client
            .accept(answer.ok_or_else(|| StoreError::NotFound(name.clone()))?)?;
        if answer.len > max as u64 {
            return Err(StoreError::TooLarge {
                name: name.clone(),
                len: answer.len,
                max: max as u64,
            });
        }
        Ok(answer.body)
    }

    async fn head(&self, name: &ObjectName) -> Result<Option<u64>, StoreError> {
        Ok(self
            .read(Request::object(Method::HEAD, name.as_str()))
            .await?
            .map(|answer| answer.len))
    }

    async fn list(
        &self,
        area: Area,
        after: Option<&ObjectName>,
        limit: usize,
    ) -> Result<Vec<Listed>, StoreError> {
        if let Some(versions) = &self.client.versions {
            return Ok(versions.list(area, after, limit));
        }
        let cursor = self.cursor.lock().clone();
        let mut token = cursor
            .filter(|(last, _)| Some(last) == after && last.area() == area)
            .map(|(_, token)| token);
        let (prefix, mut found) = (format!("{}/", area.dir()), Vec::new());
        for _ in 0..PAGES_MAX {
            let page = listing::page(
                &self.client,
                &prefix,
                after.map(ObjectName::as_str),
                token.as_deref(),
            )
            .await?;
            let objects = page.objects.into_iter().filter_map(|(name, len)| {
                Some(Listed {
                    name: name.parse().ok()?,
                    len,
                })
            });
            found.extend(objects.filter(|listed| Some(&listed.name) > after));
            if found.len() >= limit || page.next.is_none() {
                found.truncate(limit);
                match found.last() {
                    Some(last) => *self.cursor.lock() = token.map(|token| (last.name.clone(), token)),
                    None => self.check_online().await?,
                }
                return Ok(found);
            }
            token = page.next;
        }
        Err(self.client.error("its listing does not end"))
    }

    async fn strays(&self, limit: usize) -> Result<Vec<String>, StoreError> {
        let (mut strays, mut token) = (Vec::new(), None);
        for _ in 0..PAGES_MAX {
            let page = listing::page(&self.client, "", None, token.as_deref()).await?;
            let names = page.objects.into_iter().map(|(name, _)| name);
            strays.extend(
                names.filter(|name| name != MARKER && name != OWNER && name.parse::<ObjectName>().is_err()),
            );
            token = page.next;
            if strays.len() >= limit || token.is_none() {
                break;
            }
        }
        strays.truncate(limit);
        Ok(strays)
    }

    async fn delete(&self, name: &ObjectName) -> Result<(), StoreError> {
        self.read(Request::object(Method::DELETE, name.as_str()))
            .await
            .map(drop)
    }

    /// No limit is known.
    async fn space(&self) -> Result<Space, StoreError> {
        self.check_online().await?;
        Ok(Space {
            total: u64::MAX,
            free: u64::MAX,
        })
    }
}

/// Held in memory until its name is known.
struct BucketUpload {
    client: Arc<Client>,
    pieces: Vec<Bytes>,
}

impl BucketUpload {
    fn body(&self) -> Bytes {
        match &self.pieces[..] {
            [only] => only.clone(),
            pieces => pieces.concat().into(),
        }
    }
}

#[async_trait]
impl Upload for BucketUpload {
    async fn write(&mut self, bytes: Bytes) -> Result<(), StoreError> {
        self.pieces.push(bytes);
        Ok(())
    }

    async fn finish(self: Box<Self>, name: &ObjectName) -> Result<Finished, StoreError> {
        put_new(&self.client, name.as_str(), self.body()).await
    }

    async fn replace(self: Box<Self>, name: &ObjectName) -> Result<(), StoreError> {
        let answer = lock::upload(&self.client, Request::put(name.as_str(), self.body())).await?;
        self.client.accept(answer).map(drop)
    }

    async fn abort(self: Box<Self>) {}
}
