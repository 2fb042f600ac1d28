//! An upload to the bucket. Its parts wait in a file without a name, so that memory does not grow with the number of
//! agents. The file is never synced, because nothing is acknowledged before the bucket has the object.

use super::Bucket;
use async_trait::async_trait;
use bytes::Bytes;
use holdfast_core::{RequestId, limits};
use holdfast_fs::Disk;
use holdfast_store::{Finished, ObjectName, Store as _, StoreError, Upload};
use std::{
    fs::File,
    io::{self, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
};

/// Uploads wait while the disk has less free space, because it may also hold the Raft log and the stream tails.
const FREE_MIN: u64 = 2 * limits::PACK_MAX as u64;

pub(super) struct Spool {
    bucket: Bucket,
    /// The first part, until there is a second. Most objects other than packs have only one.
    first: Bytes,
    file: Option<File>,
    len: usize,
}

impl Spool {
    pub(super) fn new(bucket: Bucket) -> Self {
        Self {
            bucket,
            first: Bytes::new(),
            file: None,
            len: 0,
        }
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let dir = self.bucket.0.spool_dir.clone();
        let outcome = tokio::task::spawn_blocking(move || work(&dir)).await;
        // Reported as an outage, so that agents retry.
        outcome
            .map_err(|_| StoreError::Worker("spooling an upload"))?
            .map_err(|error| {
                let dir = self.bucket.0.spool_dir.display();
                self.bucket
                    .unavailable(format!("cannot spool an upload in {dir}: {error}"))
            })
    }

    async fn send(mut self, name: &ObjectName, replaces: bool) -> Result<Finished, StoreError> {
        let (bucket, len) = (self.bucket.clone(), self.len);
        let permits = len.min(limits::PACK_MAX) as u32;
        let _budget = bucket.0.upload_budget.acquire_many(permits).await;
        let (store, _) = bucket.claimed().await?;
        let body = match self.file.take() {
            Some(file) => {
                let read = self.on_disk(move |_| {
                    let mut body = vec![0; len];
                    file.read_exact_at(&mut body, 0).map(|()| Bytes::from(body))
                });
                read.await?
            }
            None if self.first.len() == len => self.first.clone(),
            None => return Err(bucket.unavailable("an earlier part of the upload has failed")),
        };
        let mut upload = store.begin_upload().await?;
        upload.write(body).await?;
        let sent = if replaces {
            upload.replace(name).await.map(|()| Finished::Created)
        } else {
            upload.finish(name).await
        };
        bucket.record_upload(len, sent.as_ref().err());
        // The test finds out whether reads fail too.
        sent.inspect_err(|_| bucket.wake())
    }
}

/// Creates a file and removes its name.
fn create_unnamed(dir: &Path) -> io::Result<File> {
    let path = dir.join(format!("spool-{}", RequestId::generate()));
    let file = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .open(&path)?;
    std::fs::remove_file(&path).map(|()| file)
}

#[async_trait]
impl Upload for Spool {
    async fn write(&mut self, bytes: Bytes) -> Result<(), StoreError> {
        let is_first = self.len == 0;
        self.len += bytes.len();
        if is_first {
            self.first = bytes;
            return Ok(());
        }
        let (file, first) = (self.file.take(), std::mem::take(&mut self.first));
        let written = self.on_disk(move |dir| {
            let mut file = file.map_or_else(|| create_unnamed(dir), Ok)?;
            let disk = Disk::of(&file)?;
            let reserve = disk.work_reserve().max(FREE_MIN);
            if disk.free < reserve {
                return Err(io::Error::other(format!(
                    "less than {} MiB are free",
                    reserve >> 20
                )));
            }
            file.write_all(&first)?;
            file.write_all(&bytes).map(|()| file)
        });
        let written = written.await;
        self.file = Some(written.inspect_err(|error| self.bucket.record_upload(self.len, Some(error)))?);
        Ok(())
    }

    async fn finish(self: Box<Self>, name: &ObjectName) -> Result<Finished, StoreError> {
        self.send(name, false).await
    }

    async fn replace(self: Box<Self>, name: &ObjectName) -> Result<(), StoreError> {
        self.send(name, true).await.map(drop)
    }

    async fn abort(self: Box<Self>) {}
}
