//! Uploads under way, and those whose line broke: what had arrived is kept for a while, and the next attempt goes on there.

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

/// Less than this is sent again sooner than it is asked for.
const KEPT_MIN: u64 = 256 * 1024;
/// Most broken uploads that are kept: each holds the last megabytes of its pack in memory.
const KEPT_MAX: usize = 16;
/// A line that is away for longer costs what was on it.
const KEPT_FOR: Duration = Duration::from_secs(15 * 60);
/// How long an older upload of the same pack may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// All uploads of a controller.
#[derive(Default)]
pub(super) struct Uploads(Mutex<Table>);

#[derive(Default)]
struct Table {
    under_way: HashMap<PackId, Running>,
    broken: VecDeque<Broken>,
}

#[derive(Clone, Default)]
struct Running {
    /// Cancelled when a newer upload of the same pack begins: its sender has given the older one up.
    superseded: CancellationToken,
    ended: CancellationToken,
}

struct Broken {
    pack: PackId,
    /// Nobody goes on with it after this one ended. None for what a spool sends, which lives longer than its sessions.
    owner: Option<SessionId>,
    at: Instant,
    receiving: Receiving,
}

/// The right to receive a pack, which one stream has at a time.
pub(super) struct Turn<'u> {
    uploads: &'u Uploads,
    pack: PackId,
    running: Running,
}

impl Uploads {
    /// Ends an older upload of the same pack: the server may not have seen yet that its line broke.
    pub(super) async fn begin(&self, pack: PackId) -> Result<Turn<'_>> {
        let deadline = Instant::now() + STOP_TIMEOUT;
        loop {
            let older = {
                let mut table = self.0.lock();
                match table.under_way.get(&pack) {
                    Some(older) => older.clone(),
                    None => {
                        let running = Running::default();
                        table.under_way.insert(pack, running.clone());
                        return Ok(Turn {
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

    /// Sessions that could go on with what is kept.
    pub(super) fn owners(&self) -> Vec<SessionId> {
        let table = self.0.lock();
        table.broken.iter().filter_map(|broken| broken.owner).collect()
    }

    /// Gives up what was kept for too long, and what belonged to these sessions.
    pub(super) async fn give_up(&self, ended: &[SessionId]) {
        let given_up: VecDeque<Broken> = {
            let mut table = self.0.lock();
            let (old, kept) = std::mem::take(&mut table.broken).into_iter().partition(|broken| {
                broken.at.elapsed() >= KEPT_FOR || broken.owner.is_some_and(|owner| ended.contains(&owner))
            });
            table.broken = kept;
            old
        };
        for broken in given_up {
            broken.receiving.abort().await;
        }
    }
}

impl Turn<'_> {
    /// Returns when a newer upload of the same pack wants to begin.
    pub(super) async fn superseded(&self) {
        self.running.superseded.cancelled().await;
    }

    /// What had arrived before the line broke.
    pub(super) fn resume(&self) -> Option<Receiving> {
        let mut table = self.uploads.0.lock();
        let at = table.broken.iter().position(|broken| broken.pack == self.pack)?;
        table.broken.remove(at).map(|broken| broken.receiving)
    }

    /// Keeps what has arrived for the next attempt.
    pub(super) async fn keep(&self, receiving: Receiving, session: &Session) {
        let given_up = if receiving.taken() < KEPT_MIN {
            Some(receiving)
        } else {
            let mut table = self.uploads.0.lock();
            let oldest = (table.broken.len() >= KEPT_MAX).then(|| table.broken.pop_front());
            table.broken.push_back(Broken {
                pack: self.pack,
                owner: (!session.is_journal).then_some(session.id),
                at: Instant::now(),
                receiving,
            });
            oldest.flatten().map(|broken| broken.receiving)
        };
        if let Some(receiving) = given_up {
            receiving.abort().await;
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.uploads.0.lock().under_way.remove(&self.pack);
        self.running.ended.cancel();
    }
}
