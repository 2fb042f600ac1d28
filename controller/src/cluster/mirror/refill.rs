//! Where a member that is catching up gets its objects first, and how fast it copies the others.

use crate::{
    config::Node,
    error::Result,
    storage::objects::{Content, Object},
};
use bytes::Bytes;
use holdfast_store::DirStore;
use parking_lot::Mutex;
use std::{path::PathBuf, time::Duration};
use tokio::time::{Instant, sleep_until};

/// The lowest rate limit, at which a frame still arrives before its transfer counts as stalled.
const RATE_MIN: u64 = 128 << 10;

pub(crate) struct Refill {
    seed: Option<PathBuf>,
    /// Bytes per second.
    rate: Option<u64>,
    /// When the bytes received so far have been paid for.
    free_at: Mutex<Instant>,
}

impl Refill {
    pub(crate) fn new(config: &Node) -> Self {
        Self {
            seed: config.seed.clone(),
            rate: config.catch_up_rate.map(|rate| rate.0.max(RATE_MIN)),
            free_at: Mutex::new(Instant::now()),
        }
    }

    /// Opens the copied store, if one is configured. It is never written to.
    pub(super) fn open_seed(&self) -> Result<Option<DirStore>> {
        Ok(self.seed.as_deref().map(DirStore::open_read_only).transpose()?)
    }

    /// Waits until `len` more bytes are within the rate limit, which all transfers share.
    pub(crate) async fn pace(&self, len: usize) {
        let Some(rate) = self.rate else { return };
        let end = {
            let mut free_at = self.free_at.lock();
            *free_at = Instant::now().max(*free_at) + Duration::from_secs_f64(len as f64 / rate as f64);
            *free_at
        };
        sleep_until(end).await;
    }
}

/// Reads an object from a copied store, if it is there and has the hash that the catalog records.
pub(super) async fn read_seed(seed: Option<&DirStore>, object: Object) -> Option<Bytes> {
    match object.read(seed?).await {
        Ok(Content::Intact(bytes)) => Some(bytes),
        _ => None,
    }
}
