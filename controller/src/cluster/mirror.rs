//! The active member's side of mirroring: sends new packs and roots to the other members, and reports who holds them.

pub(super) mod catch_up;
pub(super) mod delays;
pub(super) mod healing;
pub(super) mod leftovers;
pub(super) mod local_copy;
pub(super) mod refill;
pub(super) mod scrub;
pub(super) mod stream_copy;
pub(super) mod stream_mirror;
pub mod tail_spans;

use super::network::{
    peers::{POLL_INTERVAL, STALL_TIMEOUT},
    protocol::{PushHeader, Request},
};
use crate::{
    catalog::{
        Command, Queries as _, keys,
        model::{Member, Peer, PendingRoot, Roster, RosterChange},
        primary::PrimaryBucket,
    },
    error::{Error, Result},
    raft::{Catalog, catalog::Mirror},
    storage,
};
use futures::{StreamExt as _, future::join_all, stream};
use holdfast_core::{ErrorKind, HasKind as _, limits};
use holdfast_net::retry::Backoff;
use holdfast_store::{ObjectKind, ObjectName, StoreError};
use local_copy::LocalCopy;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How long a write waits for enough members to be in sync.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(300);
/// A member that lags by less than this receives new writes and is waited for, so that it can get back in sync under load.
const NEARLY_IN_SYNC_BYTES: u64 = 256 << 20;
/// A member whose write timed out is skipped for this long, unless it is needed.
const STALLED_PAUSE: Duration = Duration::from_secs(60);
/// How often roots that are still only in the catalog are published again.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct PeerMirror {
    copy: Arc<LocalCopy>,
    stalled_at: Mutex<BTreeMap<u64, Instant>>,
}

impl PeerMirror {
    pub(super) fn new(copy: Arc<LocalCopy>) -> Arc<Self> {
        Arc::new(Self {
            copy,
            stalled_at: Mutex::default(),
        })
    }

    /// Whether writes are sent to this member and wait for it: it is in sync, or nearly so and has not stalled
    /// recently.
    fn is_waited_for(&self, member: &Member) -> bool {
        let id = member.peer.id;
        let is_stalled = self
            .stalled_at
            .lock()
            .get(&id)
            .is_some_and(|at| at.elapsed() < STALLED_PAUSE);
        let lag = self
            .copy
            .peers
            .last_report(id)
            .map(|report| report.copy.missing_bytes);
        member.is_in_sync() || (!is_stalled && lag.is_some_and(|lag| lag <= NEARLY_IN_SYNC_BYTES))
    }

    /// Sends the objects to the members that do not hold them yet, adds those that succeed to `holders`, and returns
    /// the failures.
    async fn send_to_members(
        &self,
        roster: &Roster,
        objects: &[ObjectKind],
        holders: &mut BTreeSet<u64>,
    ) -> Vec<(String, Error)> {
        let (mut sends, started) = (Vec::new(), Instant::now());
        for member in roster.synchronous_members() {
            if !holders.contains(&member.peer.id) && self.is_waited_for(member) {
                let send = self
                    .copy
                    .peers
                    .while_reachable(member.peer.id, self.send(&member.peer, objects));
                sends.push(async move { (member, send.await.map(|()| started.elapsed())) });
            }
        }
        let mut failures = Vec::new();
        let outcomes = join_all(sends).await;
        if objects.iter().any(|kind| matches!(kind, ObjectKind::Pack(_))) {
            let times = outcomes
                .iter()
                .filter_map(|(member, time)| Some((member.peer.id, *time.as_ref().ok()?)));
            self.copy
                .delays
                .lock()
                .record(&times.collect::<Vec<_>>(), Instant::now());
        }
        for (member, outcome) in outcomes {
            let Err(error) = outcome else {
                holders.insert(member.peer.id);
                continue;
            };
            if error.kind() == ErrorKind::Timeout {
                self.stalled_at.lock().insert(member.peer.id, Instant::now());
            }
            if member.is_in_sync() {
                tracing::warn!(member = %member.name, %error, "cannot mirror to a member");
            }
            failures.push((member.name.to_string(), error));
        }
        failures
    }

    async fn send(&self, peer: &Peer, objects: &[ObjectKind]) -> Result<()> {
        let (store, peers) = (&self.copy.store, &self.copy.peers);
        for kind in objects {
            let name = ObjectName::from(*kind);
            match *kind {
                ObjectKind::Pack(id) => {
                    let len = store
                        .head(&name)
                        .await?
                        .ok_or_else(|| StoreError::NotFound(name.clone()))?;
                    let store = Arc::clone(store);
                    let body = stream::iter((0..len).step_by(limits::FRAME_LEN)).map(move |offset| {
                        let (store, name) = (Arc::clone(&store), name.clone());
                        async move {
                            Ok(store
                                .get_range(&name, offset, limits::FRAME_LEN.min((len - offset) as usize))
                                .await?)
                        }
                    });
                    let body = body.buffered(2).boxed();
                    peers
                        .push::<()>(peer, &PushHeader::Pack { id, len }, body, STALL_TIMEOUT)
                        .await?;
                }
                ObjectKind::Root(vault, id) => {
                    let root = match self.copy.pending_root(*kind)? {
                        Some(root) => root,
                        None => PendingRoot {
                            vault,
                            id,
                            bytes: store.get(&name, limits::ROOT_MAX).await?.into(),
                        },
                    };
                    peers.call::<()>(peer, &Request::StoreRoot(root)).await?;
                }
                // Members write these from their own catalog.
                ObjectKind::Key(..) | ObjectKind::Catalog(_) | ObjectKind::Audit(_) => {}
            }
        }
        Ok(())
    }

    /// Publishes the roots that an earlier leader, or a failed attempt, left in the catalog. Runs for the whole tenure.
    pub(super) async fn keep_published(self: Arc<Self>, catalog: Catalog) {
        loop {
            match catalog.view().all(&[keys::PENDING_ROOT]) {
                Ok(roots) => {
                    for root in roots {
                        self.publish(&catalog, root).await;
                    }
                }
                Err(error) => tracing::warn!(%error, "cannot read pending roots"),
            }
            sleep(REPUBLISH_INTERVAL).await;
        }
    }

    /// Sends the objects to the other members' directories, and returns the members that hold them.
    async fn mirror_to_members(&self, objects: &[ObjectKind]) -> Result<BTreeSet<u64>> {
        let mut holders = BTreeSet::from([self.copy.peers.id]);
        let mut backoff = Backoff::within(QUORUM_TIMEOUT).at_most(POLL_INTERVAL * 4);
        while let Some(roster) = self.copy.view.roster()? {
            let failures = self.send_to_members(&roster, objects, &mut holders).await;
            if roster.has_min_copies(|id| holders.contains(&id)) {
                return Ok(holders);
            }
            // Waiting helps only while some member is returning or catching up.
            let kinds: Vec<ErrorKind> = failures.iter().map(|(_, error)| error.kind()).collect();
            let is_hopeless = failures.len() + holders.len() == roster.synchronous_members().count()
                && holders.iter().all(|id| roster.is_in_sync(*id))
                && kinds.iter().all(|kind| !kind.is_transient());
            let permanent = kinds.into_iter().find(|kind| !kind.is_transient());
            if is_hopeless || !backoff.pause().await {
                let reasons: String = failures
                    .iter()
                    .map(|(name, error)| format!("; {name}: {error}"))
                    .collect();
                return Err(Error::refused(
                    permanent.unwrap_or(ErrorKind::Unavailable),
                    format!(
                        "cannot store the data on {} in-sync controllers{reasons}; see `holdfastctl cluster members`",
                        roster.min_copies()
                    ),
                ));
            }
        }
        // Without a roster, this is a single controller, which records no holders.
        Ok(BTreeSet::new())
    }
}

#[async_trait::async_trait]
impl Mirror for PeerMirror {
    async fn mirror(&self, objects: &[ObjectKind]) -> Result<BTreeSet<u64>> {
        let Some(record) = PrimaryBucket::read(&self.copy.view)? else {
            return self.mirror_to_members(objects).await;
        };
        let mut holders = self.copy.confirm(&record, objects).await?;
        if !record.phase.is_bucket() {
            holders.extend(self.mirror_to_members(objects).await?);
        }
        Ok(holders)
    }

    async fn publish(&self, catalog: &Catalog, root: PendingRoot) {
        let PendingRoot { vault, id, bytes } = root;
        let objects = [ObjectKind::Root(vault, id)];
        let published = async {
            let holders = if PrimaryBucket::read(&self.copy.view)?.is_some() {
                storage::objects::write(&self.copy.primary(), objects[0], bytes.into()).await?;
                let holders = self.mirror(&objects).await?;
                // The claim may have been suspended during the upload, and a clone may then be deleting.
                self.copy.bucket.require_active_claim().await?;
                holders
            } else {
                tokio::try_join!(self.copy.restore(objects[0], bytes.into()), self.mirror(&objects))?.1
            };
            catalog
                .propose_mirrored(Command::Roster(RosterChange::RootStored { vault, id }), holders)
                .await
        };
        if let Err(error) = published.await {
            tracing::warn!(root = %id, %error, "cannot write a committed root to the stores; will retry");
        }
    }
}
