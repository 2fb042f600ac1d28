//! Commits a snapshot: validates the root object against its session, checks that every chunk that it references is
//! stored (the *closure check*), then makes the snapshot visible.

use super::{
    Data, access, comparison,
    roots::{denied, is_check_outdated, is_definite_refusal, missing_to_wire},
    wire,
};
use crate::{
    catalog::{
        CatalogView, Command, NewSnapshot, Queries, Reply,
        merges::Merges,
        model::{RunStats, Session, SessionState, Snapshot},
        primary::PrimaryBucket,
    },
    error::{Error, Result},
    storage::{
        closure, objects::root_object, primary::wait_for_bucket, replicas::PendingAcknowledgement,
        reuse::ReuseCheck, verify::Verify,
    },
    wire::{run_stats, stream_position},
};
use bytes::Bytes;
use holdfast_core::{SessionId, StreamPosition, limits};
use holdfast_net::retry::Backoff;
use holdfast_proto::v1 as pb;
use holdfast_repo::{Root, RootClear};
use holdfast_store::ObjectName;
use parking_lot::Mutex;
use std::{collections::HashSet, sync::Arc, time::Duration};

/// Longest backoff while a snapshot waits for a site.
const SITE_BACKOFF: Duration = Duration::from_secs(5);

impl Data {
    /// Commits a snapshot, or returns the chunks that the agent must upload first.
    pub(super) async fn commit_snapshot(
        &self,
        peer: &access::Agent,
        request: pb::CommitRequest,
    ) -> Result<pb::CommitResponse> {
        let pb::CommitRequest {
            session,
            root,
            stats,
            problems,
            partial,
            left_out,
            file_counts,
            unused_excludes,
            wal,
            position,
            measures,
            inventory,
            is_increment,
            found_missed_changes,
            state_at,
        } = request;
        let session = self.referenced_session(peer, session.as_ref()).await?;
        let guard = CommitGuard::acquire(&self.commits, session.id)?;
        let position = position.map(stream_position);
        let records_state_time =
            state_at > 0 && needs_state_time(&self.parts.catalog.view(), &session, position)?;
        let mut snapshot = NewSnapshot {
            root_hash: Root::hash(&root),
            root_len: root.len() as u64,
            prev_root_hash: None,
            stats: run_stats(stats),
            partial,
            problems: wire::problems(problems, limits::LISTED_PROBLEMS_MAX),
            left_out: wire::problems(left_out, limits::LISTED_LEFT_OUT_MAX),
            file_counts: wire::file_counts(file_counts),
            unused_excludes: wire::texts(unused_excludes, limits::LISTED_LEFT_OUT_MAX),
            wal: wal.map(wire::wal_range).transpose()?,
            position,
            comparison: comparison::for_commit(&self.parts.catalog.view(), &session.source, measures)?
                .map(Box::new),
            inventory: comparison::inventory(inventory),
            is_increment,
            found_missed_changes,
            state_at: records_state_time.then_some(state_at),
        };
        if let Some(existing) = self.earlier_commit(&session, snapshot.root_hash).await? {
            drop(guard);
            return self.acknowledge(&session, &existing, &root).await;
        }
        let mut is_root_stored = false;
        loop {
            wait_for_bucket(&self.parts.catalog.view(), &*self.parts.store).await?;
            self.parts.leases.check(session.id)?;
            tracing::debug!(target: "holdfast::phase", phase = "commit-check");
            let view = self.parts.catalog.read().await?;
            // Note the Raft log index before the closure check reads anything. The catalog refuses the commit if the
            // vault loses data after this index, and the loop then checks again.
            let as_of_index = view.applied_index();
            let (root_header, missing) = self.check_closure(&view, &session, &root, partial).await?;
            if missing.count > 0 {
                if is_root_stored {
                    // An earlier iteration stored this root. The agent will submit a different one next, so delete it.
                    self.delete_rejected_root(&ObjectName::root(&session.vault, &session.snapshot))
                        .await;
                }
                return Ok(pb::CommitResponse {
                    snapshot: Bytes::new(),
                    missing: missing_to_wire(&missing),
                    missing_count: missing.count,
                });
            }
            // An all-zero hash means that there is no previous root.
            snapshot.prev_root_hash = (root_header.previous != [0; 32]).then_some(root_header.previous);
            let committed = self.make_visible(peer, &session, &root, as_of_index, snapshot.clone());
            if let Some(committed) = committed.await? {
                drop(guard);
                return self.acknowledge(&session, &committed, &root).await;
            }
            is_root_stored = true;
        }
    }

    /// Waits for the required sites, then builds the response. The snapshot is already visible; only its job waits.
    async fn acknowledge(
        &self,
        session: &Session,
        snapshot: &Snapshot,
        root: &Bytes,
    ) -> Result<pb::CommitResponse> {
        let mut backoff = Backoff::within(limits::INTERRUPTION_MAX).at_most(SITE_BACKOFF);
        // Retry here, because agents soon give up on a controller that returns errors.
        loop {
            let pending = PendingAcknowledgement {
                session,
                id: snapshot.id,
                root,
                checked_at: snapshot.finished_at,
            };
            let Err(error) = self.before_acknowledging(pending).await else {
                return Ok(success_response(snapshot));
            };
            if !self.is_job_running(session)? || !backoff.pause().await {
                return Err(error);
            }
        }
    }

    fn is_job_running(&self, session: &Session) -> Result<bool> {
        let job = self.parts.catalog.view().job(session.job)?;
        Ok(job.is_some_and(|job| !job.state.is_over() && job.attempt == session.attempt))
    }

    /// Whether the session is committed, but its agent is still waiting for the required sites or the bucket. Lease
    /// renewals must keep succeeding during that wait, because the agent would otherwise abort.
    pub(super) fn waits_for_sites(&self, session: &Session) -> Result<bool> {
        let job_is_running = self.is_job_running(session)?;
        if !job_is_running || session.state != SessionState::Committed {
            return Ok(false);
        }
        match &self.sites {
            _ if PrimaryBucket::read(&self.parts.catalog.view())?.is_some() => Ok(true),
            Some(sites) => sites.waits_for_sites(&session.source),
            None => Ok(false),
        }
    }

    /// Validates a root object, and finds the chunks that it references, directly or indirectly, but that are not
    /// stored. A reused chunk that cannot be read counts as not stored, unless another store repairs it.
    async fn check_closure(
        &self,
        view: &CatalogView,
        session: &Session,
        root: &[u8],
        partial: bool,
    ) -> Result<(RootClear, closure::Missing)> {
        let parent = match session.parent {
            Some(id) => view.snapshot(id)?,
            None => None,
        };
        let parent_root = self.parent_root(parent.as_ref()).await?;
        let root_header = self.check_root(session, root, partial, parent.as_ref(), parent_root.is_some())?;
        let parent_links = parent_root.as_ref().map(|parent_root| &parent_root.links);
        let reader = self.link_reader(session.vault);
        let mut reuse = ReuseCheck::new(view.clone(), session.id);
        let mut missing =
            closure::check_with(&reader, &root_header.links, parent_links, Some(&mut reuse)).await?;
        let verify = Verify {
            catalog: self.parts.catalog.clone(),
            store: Arc::clone(&self.parts.store),
            index: Arc::clone(&self.parts.index),
        };
        let mut has_damage = false;
        for pack in reuse.finish(&*self.parts.store).await {
            has_damage |= verify.examine(&pack).await?;
        }
        // That walk skipped the subtrees shared with the parent, whose damage every later snapshot would inherit.
        if let Some(parent) = parent.filter(|_| parent_links.is_some()) {
            // An unfinished merge may have imported an incomplete parent.
            has_damage |= may_be_damaged(view, &parent)? || Merges::read(view)?.is_unfinished();
        }
        if has_damage {
            missing = closure::check(&reader, &root_header.links, None).await?;
        }
        Ok((root_header, missing))
    }

    /// Returns the snapshot if this root is already committed. The agent repeats a commit whose response was lost.
    async fn earlier_commit(&self, session: &Session, root_hash: [u8; 32]) -> Result<Option<Snapshot>> {
        match session.state {
            SessionState::Open => Ok(None),
            SessionState::Committed => {
                let snapshot = self.parts.catalog.read().await?.snapshot(session.snapshot)?;
                match snapshot.filter(|snapshot| snapshot.root_hash == root_hash) {
                    // A starting controller imported the snapshot from the store, so it lacks the agent's statistics.
                    // Commit again to add them.
                    Some(snapshot) if snapshot.stats == RunStats::default() => Ok(None),
                    Some(snapshot) => Ok(Some(snapshot)),
                    None => Err(access::session_ended_error(session)),
                }
            }
            SessionState::Closed | SessionState::Expired => Err(access::session_ended_error(session)),
        }
    }

    /// The parent's root, if it can be used to shorten the walk.
    async fn parent_root(&self, parent: Option<&Snapshot>) -> Result<Option<RootClear>> {
        let Some(parent) = parent else { return Ok(None) };
        let read = root_object(&*self.parts.store, parent)
            .await
            .and_then(|bytes| Ok(RootClear::decode(&bytes)?));
        match read {
            Ok(root) => Ok(Some(root)),
            Err(Error::Store(error)) if error.is_outage() => Err(error.into()),
            Err(error) => {
                tracing::error!(snapshot = %parent.id, %error, "cannot read the root of the parent snapshot");
                Ok(None)
            }
        }
    }

    /// Decodes a root object, and checks that it matches the session, the request and the parent snapshot.
    fn check_root(
        &self,
        session: &Session,
        bytes: &[u8],
        partial: bool,
        parent: Option<&Snapshot>,
        parent_readable: bool,
    ) -> Result<RootClear> {
        let root_header = self.decode_root(session, bytes)?;
        if session.is_journal {
            return denied("a journal session cannot commit snapshots");
        }
        if root_header.snapshot != session.snapshot {
            return denied("its snapshot ID differs from that of the session");
        }
        if root_header.sequence != session.sequence {
            return denied(format_args!(
                "its sequence number is {}, but the session has {}",
                root_header.sequence, session.sequence
            ));
        }
        // An all-zero hash starts a new chain, which is also allowed if the parent's root cannot be read.
        let is_first = root_header.previous == [0; 32];
        let follows_parent = match parent {
            Some(parent) => root_header.previous == parent.root_hash || (is_first && !parent_readable),
            None => is_first,
        };
        if !follows_parent {
            return denied("its previous root differs from the one recorded when the session started");
        }
        if root_header.partial != partial {
            return denied("its partial flag differs from that of the request");
        }
        Ok(root_header)
    }

    /// Proposes the commit. Returns `None` if the closure check is outdated and must be repeated.
    async fn make_visible(
        &self,
        peer: &access::Agent,
        session: &Session,
        root: &Bytes,
        as_of_index: u64,
        snapshot: NewSnapshot,
    ) -> Result<Option<Snapshot>> {
        let name = ObjectName::root(&session.vault, &session.snapshot);

        let command = Command::CommitSnapshot {
            session: session.id,
            fence: session.fence,
            as_of_index,
            snapshot,
        };
        let catalog = &self.parts.catalog;
        match self
            .propose_root(peer.actor(), command, (session.vault, session.snapshot), root)
            .await?
        {
            Ok((_, Reply::Snapshot(snapshot))) => Ok(Some(*snapshot)),
            Ok((_, other)) => Err(Error::Internal(format!(
                "unexpected reply to a commit: {other:?}"
            ))),
            Err(error) if is_check_outdated(&catalog.view(), session.vault, as_of_index, &error)? => Ok(None),
            Err(error) => {
                if is_definite_refusal(&error) {
                    self.delete_rejected_root(&name).await;
                }
                Err(error)
            }
        }
    }
}

/// Whether a snapshot has lost data, or may need a pack that was found damaged after its commit check.
fn may_be_damaged(view: &CatalogView, snapshot: &Snapshot) -> Result<bool> {
    // Read the packs first, because a pack is marked as traced after its snapshots were recorded.
    let packs = view.damaged_packs(Some(snapshot.vault))?;
    let is_suspect =
        (packs.iter()).any(|damage| !damage.is_traced && damage.noted_at >= snapshot.finished_at);
    Ok(is_suspect || view.root_damage(&snapshot.source, snapshot.id)?.is_some())
}

/// Whether a new snapshot must serve the times during its own backup. An earlier base in the same stream is the safer
/// choice for them, because the new one may turn out to be suspect.
fn needs_state_time(view: &CatalogView, session: &Session, position: Option<StreamPosition>) -> Result<bool> {
    let parent = session.parent.map(|id| view.snapshot(id)).transpose()?.flatten();
    let earlier = parent
        .and_then(|parent| parent.position)
        .map(|earlier| earlier.stream);
    Ok(position.is_some_and(|position| Some(position.stream) != earlier))
}

fn success_response(snapshot: &Snapshot) -> pb::CommitResponse {
    pb::CommitResponse {
        snapshot: Bytes::copy_from_slice(snapshot.id.as_bytes()),
        missing: Bytes::new(),
        missing_count: 0,
    }
}

/// A guard that allows one commit per session at a time. Concurrent commits could store different root objects.
struct CommitGuard {
    sessions: Arc<Mutex<HashSet<SessionId>>>,
    session: SessionId,
}

impl CommitGuard {
    fn acquire(sessions: &Arc<Mutex<HashSet<SessionId>>>, session: SessionId) -> Result<Self> {
        if !sessions.lock().insert(session) {
            return Err(Error::Unavailable(format!(
                "session {session} is already being committed"
            )));
        }
        Ok(Self {
            sessions: Arc::clone(sessions),
            session,
        })
    }
}

impl Drop for CommitGuard {
    fn drop(&mut self) {
        self.sessions.lock().remove(&self.session);
    }
}
