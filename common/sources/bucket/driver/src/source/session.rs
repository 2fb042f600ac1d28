//! Access to a source's bucket from a thread that may block: the listing, and the reading of objects.

use super::{
    inventory::{Inventory, RUN_BYTES, Sorter},
    layout::Item,
    stores::Stores,
};
use crate::restore::wait;
use bytes::{Buf as _, Bytes};
use futures::{FutureExt as _, future::RemoteHandle};
use holdfast_bucket_spec::Settings;
use holdfast_core::{ErrorKind, Fault, Result, fault};
use holdfast_store::objects::{Download, ListedObject, ObjectBucket, ObjectError, ObjectInfo, RANGE_LEN};
use std::{
    collections::VecDeque,
    io::{self, Read},
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
};
use tokio::runtime::Handle;

/// Maximum number of ranges of one object that are downloaded concurrently.
const RANGES_IN_FLIGHT: usize = 4;

/// A request that runs in the background. Dropping it cancels the request.
pub(super) type Pending<T> = RemoteHandle<Result<T, ObjectError>>;

#[derive(Clone)]
pub(super) struct Session {
    pub bucket: ObjectBucket,
    pub settings: Settings,
    pub runtime: Handle,
    pub cancel: Arc<AtomicBool>,
    /// The directory in which a large listing is sorted.
    pub state_dir: PathBuf,
}

impl Session {
    pub fn wait<T>(&self, work: impl Future<Output = Result<T, ObjectError>>) -> Result<T, ObjectError> {
        wait(&self.runtime, &self.cancel, work)
    }

    /// Lists the selected objects. A location or prefix without objects is an error, because a service does not
    /// distinguish it from a mistyped one.
    pub fn list(&self) -> Result<Inventory> {
        let mut stores = Stores::default();
        let mut sorter = Sorter::new(self.state_dir.clone(), RUN_BYTES);
        let prefixes = &self.settings.prefixes;
        let everything = prefixes.is_empty().then_some("");
        for prefix in prefixes.iter().map(String::as_str).chain(everything) {
            let (mut listing, mut has_files) = (self.bucket.list(prefix), false);
            while let Some(page) = self.wait(listing.next_page())? {
                // An empty key is the folder marker of the location itself.
                let is_selected = |object: &ListedObject| {
                    !self.settings.excludes(&object.key) && (object.size > 0 || !object.key.is_empty())
                };
                for item in page.into_iter().filter(is_selected).map(Item::new) {
                    has_files |= !item.is_folder;
                    stores.notice(&item.object.key);
                    sorter.push(item).map_err(|error| self.sort_error(error))?;
                }
            }
            if !has_files && !self.settings.allow_empty {
                let message = format!(
                    "{}/{prefix} has no objects to back up; check `location` in agent.toml and the source's prefixes, \
                     or set `allow_empty: true` in the source",
                    self.bucket.location().trim_end_matches('/')
                );
                return Err(ObjectError::failed(ErrorKind::NotFound, message).into());
            }
        }
        let mut inventory = sorter.finish().map_err(|error| self.sort_error(error))?;
        inventory.stores = stores;
        Ok(inventory)
    }

    pub fn sort_error(&self, error: io::Error) -> Fault {
        fault::io_at("sort the bucket's listing in", &self.state_dir)(error)
    }

    pub fn start_download(&self, object: &ListedObject) -> Pending<Download> {
        let (bucket, object) = (self.bucket.clone(), object.clone());
        self.spawn(async move { bucket.download(&object).await })
    }

    fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, ObjectError>> + Send + 'static,
    ) -> Pending<T> {
        let (task, pending) = work.remote_handle();
        self.runtime.spawn(task);
        pending
    }
}

/// Reads one version of an object to its end, or fails.
pub(super) struct ObjectReader<'r> {
    session: &'r Session,
    key: &'r str,
    info: Arc<ObjectInfo>,
    current: Bytes,
    ranges: VecDeque<Pending<Bytes>>,
    /// The offset of the first range that has not been requested.
    requested: u64,
    /// The reason for a failure, which `Read` cannot return.
    pub error: Option<ObjectError>,
}

impl<'r> ObjectReader<'r> {
    pub fn new(session: &'r Session, key: &'r str, download: Download) -> Self {
        let mut reader = Self {
            session,
            key,
            info: Arc::new(download.info),
            requested: download.first.len() as u64,
            current: download.first,
            ranges: VecDeque::new(),
            error: None,
        };
        reader.request_ranges();
        reader
    }

    fn request_ranges(&mut self) {
        while self.ranges.len() < RANGES_IN_FLIGHT && self.requested < self.info.size {
            let (bucket, key) = (self.session.bucket.clone(), self.key.to_owned());
            let (info, offset) = (Arc::clone(&self.info), self.requested);
            let range = async move { bucket.download_range(&key, &info, offset).await };
            self.ranges.push_back(self.session.spawn(range));
            self.requested = offset.saturating_add(RANGE_LEN as u64);
        }
    }
}

impl Read for ObjectReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.error.is_none()
            && self.current.is_empty()
            && let Some(range) = self.ranges.pop_front()
        {
            match self.session.wait(range) {
                Ok(bytes) => self.current = bytes,
                Err(error) => self.error = Some(error),
            }
            self.request_ranges();
        }
        if self.error.is_some() {
            return Err(io::ErrorKind::Other.into());
        }
        let len = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}
