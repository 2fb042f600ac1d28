//! Tracks active and interrupted pack uploads. The received part of an interrupted upload is kept for a while, so that
//! the next attempt can resume.

use super::receive::Receiving;
use crate::{
    catalog::model::Session,
    error::{Error, Result},
};
use holdfast_core::{PackId, SessionId};
use parking_lot::Mutex;
use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Shorter partial uploads are discarded, because resending them is faster than asking for the resume offset.
const RESUME_BYTES_MIN: u64 = 256 * 1024;
/// Maximum number of interrupted uploads that are kept. Each holds the last megabytes of its pack in memory.
const INTERRUPTED_MAX: usize = 16;
/// How long an interrupted upload can be resumed.
const RESUME_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How long an older upload of the same pack may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// All uploads of a controller.
#[derive(Default)]
pub(super) struct Uploads(Mutex<Table>);

#[derive(Default)]
struct Table {
    active: HashMap<PackId, ActiveUpload>,
    interrupted: VecDeque<InterruptedUpload>,
}

#[derive(Clone, Default)]
struct ActiveUpload {
    /// Cancelled when a newer upload of the same pack starts, which means that the sender has abandoned this one.
    superseded: CancellationToken,
    ended: CancellationToken,
}

struct InterruptedUpload {
    pack: PackId,
    /// The upload is discarded when this session ends. `None` for uploads from a WAL spool, which outlives its
    /// sessions.
    owner: Option<SessionId>,
    at: Instant,
    receiving: Receiving,
}

/// The exclusive right to receive a pack. Only one stream holds it at a time.
pub(super) struct UploadGuard<'u> {
    uploads: &'u Uploads,
    pack: PackId,
    running: ActiveUpload,
}

impl Uploads {
    /// Acquires the right to receive `pack`. Stops any older upload of it, because the server may not have noticed that
    /// its connection failed.
    pub(super) async fn begin(&self, pack: PackId) -> Result<UploadGuard<'_>> {
        let deadline = Instant::now() + STOP_TIMEOUT;
        loop {
            let older = {
                let mut table = self.0.lock();
                match table.active.get(&pack) {
                    Some(older) => older.clone(),
                    None => {
                        let running = ActiveUpload::default();
                        table.active.insert(pack, running.clone());
                        return Ok(UploadGuard {
                            uploads: self,
                            pack,
                            running,
                        });
                    }
                }
            };
            older.superseded.cancel();
            if tokio::time::timeout_at(deadline, older.ended.cancelled())
                .await
                .is_err()
            {
                return Err(Error::Unavailable(format!(
                    "pack {pack} is already being received"
                )));
            }
        }
    }

    /// The sessions that own interrupted uploads.
    pub(super) fn owners(&self) -> Vec<SessionId> {
        let table = self.0.lock();
        table
            .interrupted
            .iter()
            .filter_map(|upload| upload.owner)
            .collect()
    }

    /// Discards the interrupted uploads that have expired or belong to the `ended` sessions.
    pub(super) async fn discard_stale(&self, ended: &[SessionId]) {
        let discarded: VecDeque<InterruptedUpload> = {
            let mut table = self.0.lock();
            let (old, kept) = std::mem::take(&mut table.interrupted)
                .into_iter()
                .partition(|upload| {
                    upload.at.elapsed() >= RESUME_TIMEOUT
                        || upload.owner.is_some_and(|owner| ended.contains(&owner))
                });
            table.interrupted = kept;
            old
        };
        for upload in discarded {
            upload.receiving.abort().await;
        }
    }
}

impl UploadGuard<'_> {
    /// Resolves when a newer upload of the same pack wants to start.
    pub(super) async fn superseded(&self) {
        self.running.superseded.cancelled().await;
    }

    /// Takes the pack's interrupted upload, if one was kept.
    pub(super) fn resume(&self) -> Option<Receiving> {
        let mut table = self.uploads.0.lock();
        let index = table
            .interrupted
            .iter()
            .position(|upload| upload.pack == self.pack)?;
        table.interrupted.remove(index).map(|upload| upload.receiving)
    }

    /// Keeps the received bytes for the next attempt.
    pub(super) async fn keep(&self, receiving: Receiving, session: &Session) {
        let discarded = if receiving.received_len() < RESUME_BYTES_MIN {
            Some(receiving)
        } else {
            let mut table = self.uploads.0.lock();
            let oldest = (table.interrupted.len() >= INTERRUPTED_MAX).then(|| table.interrupted.pop_front());
            table.interrupted.push_back(InterruptedUpload {
                pack: self.pack,
                owner: (!session.is_journal).then_some(session.id),
                at: Instant::now(),
                receiving,
            });
            oldest.flatten().map(|upload| upload.receiving)
        };
        if let Some(receiving) = discarded {
            receiving.abort().await;
        }
    }
}

impl Drop for UploadGuard<'_> {
    fn drop(&mut self) {
        self.uploads.0.lock().active.remove(&self.pack);
        self.running.ended.cancel();
    }
}
