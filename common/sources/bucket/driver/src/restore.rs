//! The source kind `bucket`: its settings, the layout of its snapshots, and restores into a bucket.
//!
//! A snapshot has one tree, in which each object is a file and each folder marker is a directory. Both carry a
//! [`Record`]. A restore to a directory therefore needs no restorer.

mod objects;
mod record;
mod restorer;
mod upload;

pub use record::Record;
pub use restorer::{BucketRestorer, Existing, Options};

use holdfast_core::ErrorKind;
use holdfast_store::{TRANSFERS_MAX, TransferLimit, objects::ObjectError};
use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::runtime::Handle;

/// The path of a snapshot's tree.
pub const ROOT: &str = "/bucket";

/// How often a wait for the service checks for cancellation.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Number of concurrent requests on any link.
const TRANSFERS_MIN: usize = 16;

/// The limit for the requests to one bucket, whose objects take up to `bytes_max` bytes of memory.
pub fn transfer_limit(bytes_max: u64) -> TransferLimit {
    TransferLimit::new(TRANSFERS_MIN..=TRANSFERS_MAX, bytes_max)
}

/// Blocks until `work` finishes or `cancel` is set.
pub fn wait<T>(
    runtime: &Handle,
    cancel: &AtomicBool,
    work: impl Future<Output = Result<T, ObjectError>>,
) -> Result<T, ObjectError> {
    runtime.block_on(async {
        let mut work = std::pin::pin!(work);
        while !cancel.load(Ordering::Relaxed) {
            if let Ok(outcome) = tokio::time::timeout(CANCEL_POLL_INTERVAL, &mut work).await {
                return outcome;
            }
        }
        Err(ObjectError::failed(
            ErrorKind::Interrupted,
            "the job was cancelled",
        ))
    })
}
