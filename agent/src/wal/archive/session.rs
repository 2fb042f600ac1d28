//! An open journal: the session in which pages are appended, renewed until it is closed or dropped.

use super::{Archive, wire};
use crate::{
    error::{AgentError, Result},
    lease,
    remote::data_client,
    wal::sealing::SealedFile,
};
use bytes::Bytes;
use holdfast_core::{ErrorKind, SnapshotId};
use holdfast_net::{
    Fault,
    client::{ConnectOptions, Connection, connect_pool},
};
use holdfast_postgres::{Generation, SystemId};
use holdfast_proto::v1::{
    AppendJournalRequest, AppendJournalResponse, CloseSessionRequest, JournalEntry, OpenJournalRequest,
    OpenJournalResponse, SessionRef,
};
use holdfast_repo::{Links, Root, RootClear, RootSealed};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// Connections to the controllers.
const CONNECTIONS: usize = 2;
/// A session that nothing is appended to for so long is closed: nothing should wait for it, and it is quickly opened.
const IDLE: Duration = Duration::from_secs(30);
/// Pauses between tries to append while the controllers are away: some seconds; the server tries again itself.
const APPEND_PAUSES_MILLIS: [u64; 6] = [50, 100, 200, 500, 1000, 2000];

/// An open journal.
pub(super) struct Opened {
    pub(super) connections: Vec<Connection>,
    pub(super) session: SessionRef,
    pub(super) system_id: SystemId,
    next_page: u64,
    previous: [u8; 32],
    now: u64,
    at: Instant,
    pub(super) used: Instant,
    lease: Lease,
}

impl Opened {
    /// Whether nothing can be appended in it any more.
    pub(super) fn is_over(&self) -> bool {
        self.lease.over.load(Ordering::Relaxed)
    }

    /// Set when it is over; ends its uploads.
    pub(super) fn over(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.lease.over)
    }
}

/// Renewed until it is dropped. Uploads end with it: they would only keep others waiting.
struct Lease {
    over: Arc<AtomicBool>,
    renewal: tokio::task::JoinHandle<()>,
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
        self.renewal.abort();
    }
}

/// An upload that somebody waits for. If that ends before it does, its session is over, and it ends as well.
pub(super) struct Upload {
    over: Option<Arc<AtomicBool>>,
}

impl Upload {
    pub(super) fn begin(open: &Opened) -> Self {
        Self {
            over: Some(open.over()),
        }
    }

    /// It has ended by itself.
    pub(super) fn end(mut self) {
        self.over = None;
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Some(over) = &self.over {
            over.store(true, Ordering::Relaxed);
        }
    }
}

impl Archive {
    /// Opens the journal for WAL of that cluster.
    pub(super) async fn open(&self, system_id: SystemId) -> Result<Opened> {
        let addresses = &self.state.addresses;
        let connections = connect_pool(addresses, &self.tls, &ConnectOptions::default(), CONNECTIONS).await?;
        let request = OpenJournalRequest {
            source: Some(wire(&self.source)),
            system_id: system_id.0,
        };
        let OpenJournalResponse {
            session,
            postgres: _,
            next_page,
            previous: last,
            lease_ttl_ms,
            now,
        } = data_client(connections[0].clone())
            .open_journal(request)
            .await
            .map_err(Fault::from)?
            .into_inner();
        self.state.journal_opened(&self.source, next_page).await;
        let generation = Generation::of_page(next_page).0;
        if self.generation.swap(generation, Ordering::Relaxed) != generation {
            // The journal was reset: it has none of these.
            self.ahead.lock().clear();
            *self.history.lock() = None;
        }
        let session = session.unwrap_or_default();
        let over = Arc::new(AtomicBool::new(false));
        let renewal = lease::renew(
            Arc::clone(&self.state),
            self.tls.clone(),
            session.clone(),
            Duration::from_millis(lease_ttl_ms),
            Arc::clone(&over),
        );
        Ok(Opened {
            connections,
            session,
            system_id,
            next_page,
            previous: previous(&last),
            now,
            at: Instant::now(),
            used: Instant::now(),
            lease: Lease { over, renewal },
        })
    }

    /// Appends a page with these files; their packs are there.
    pub(super) async fn append(
        &self,
        open: &mut Opened,
        sealed: &[SealedFile],
    ) -> Result<AppendJournalResponse> {
        let keys = &self.state.keys;
        let now = open
            .now
            .saturating_add(u64::try_from(open.at.elapsed().as_millis()).unwrap_or(0));
        let clear = RootClear {
            vault: keys.vault(),
            snapshot: SnapshotId::generate(),
            source: self.source.clone(),
            sequence: open.next_page,
            previous: open.previous,
            started_at: now,
            finished_at: now,
            partial: false,
            is_journal: true,
            signer: [0; 32],
            epoch: 0,
            links: Links::default(),
        };
        let page = RootSealed {
            hostname: rustix::system::uname().nodename().to_bytes().to_vec(),
            trees: sealed.iter().map(|file| file.tree.clone()).collect(),
            ..RootSealed::default()
        };
        let root: Bytes = Root { clear, sealed: page }
            .encode(keys, &self.state.signing)?
            .into();
        let entries = sealed.iter().map(|file| JournalEntry {
            name: String::from_utf8_lossy(&file.tree.path[1..]).into_owned(),
            len: file.len,
            written_at: file.tree.entry.mtime.unix_millis(),
            content: Bytes::copy_from_slice(&file.content),
        });
        let request = AppendJournalRequest {
            session: Some(open.session.clone()),
            root,
            files: entries.collect(),
        };
        let mut pauses = APPEND_PAUSES_MILLIS.iter();
        let answer = loop {
            // The same page again, in case its answer was lost: it acts once.
            let fault = match data_client(open.connections[0].clone())
                .append_journal(request.clone())
                .await
            {
                Ok(answer) => break answer.into_inner(),
                Err(status) => Fault::from(status),
            };
            match pauses.next() {
                Some(millis) if fault.kind.is_transient() => {
                    tokio::time::sleep(Duration::from_millis(*millis)).await;
                }
                _ => return Err(fault.into()),
            }
        };
        if !answer.missing.is_empty() {
            return Err(AgentError::Remote(Fault::new(
                ErrorKind::Fenced,
                "the controllers are missing chunks of this page; it will be sent again",
            )));
        }
        open.next_page = answer.next_page;
        open.previous = previous(&answer.previous);
        self.state.journal_grew(&self.source, open.next_page).await;
        Ok(answer)
    }

    /// Closes a session that was not used for a while, so that nobody waits for its end.
    pub async fn close_idle(&self) {
        let mut turn = self.turn.lock().await;
        let is_idle = turn.as_ref().is_some_and(|open| open.used.elapsed() >= IDLE);
        if is_idle && let Some(open) = turn.take() {
            close(&open, "idle timeout").await;
        }
    }
}

/// Closes the session at the controllers.
pub(super) async fn close(open: &Opened, reason: &str) {
    let request = CloseSessionRequest {
        session: Some(open.session.clone()),
        reason: reason.into(),
    };
    if let Err(status) = data_client(open.connections[0].clone())
        .close_session(request)
        .await
    {
        tracing::debug!(error = %Fault::from(status), "cannot close the journal; its lease will expire");
    }
}

/// Empty stands for the first page, before which there is none.
fn previous(hash: &[u8]) -> [u8; 32] {
    hash.try_into().unwrap_or([0; 32])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn uploads_end_with_their_session_and_with_who_waits_for_them() {
        let over = Arc::new(AtomicBool::new(false));
        let upload = || Upload {
            over: Some(Arc::clone(&over)),
        };
        upload().end();
        assert!(!over.load(Ordering::Relaxed));
        drop(upload());
        assert!(over.swap(false, Ordering::Relaxed));
        drop(Lease {
            over: Arc::clone(&over),
            renewal: tokio::spawn(std::future::pending()),
        });
        assert!(over.load(Ordering::Relaxed));
    }
}
