//! The active member's side of stream tails: writes frames to every member that could be in sync, and repairs copies.
//!
//! A *stream tail* is a file with the newest frames of a stream, which are not yet stored in a journal page.
//!
//! The roster has two Raft log indexes for each member: `missed`, the last at which it did not receive data, and
//! `filled`, up to which its data is complete. A member is in sync when `filled` has reached `missed`.
//!
//! **Architecture invariants.** A frame is acknowledged only when every member either has synced it or is *bypassed*, that
//! is, skipped by writes. A member is bypassed by a committed entry that raises its `missed`, and it cannot report a
//! later index as `filled` without calling [`StreamMirror::fill`] first. A deposed leader can neither write to its
//! successor nor commit such an entry.

use super::{local_copy::LocalCopy, stream_copy::tail_id};
use crate::{
    catalog::{
        Actor, Command, Queries as _,
        model::{Member, Roster, RosterChange},
    },
    cluster::network::{
        peers::{POLL_INTERVAL, STALL_TIMEOUT},
        protocol::{PushHeader, Request, TailCopy, TailRequest},
    },
    error::{Error, Result},
    raft::Catalog,
    stream_tail::{Reserve, StreamTails, Tail, Version, WriterSlot},
};
use bytes::Bytes;
use futures::{StreamExt as _, future::join_all, stream};
use holdfast_core::{ErrorKind, HasKind as _, Name, UnixMillis, limits};
use holdfast_net::retry::Backoff;
use holdfast_repo::{stream::Frame, tail::TAIL_DIR};
use parking_lot::Mutex;
use serde_bytes::ByteBuf;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{runtime::Handle, time::sleep};
use tokio_util::sync::CancellationToken;

/// How long a new leader tries to compare its tails with those of a reachable member that does not answer.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the repair of a damaged tail is attempted.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
/// Like WAL files, streams may use half of the store's reserve.
const RESERVE_DIVISOR: u64 = 2;

/// A member, and whether it has the tail's current version. `Ok(false)` means that its copy must be replaced.
type Answer<'a> = (&'a Member, Result<bool>);

/// Another member's copy of a damaged stream tail.
struct RepairCandidate<'a> {
    member: &'a Member,
    copy: TailCopy,
}

impl RepairCandidate<'_> {
    /// Ranks a copy by whether its member is in sync, and then by version.
    fn rank(&self) -> (bool, Version) {
        (self.member.is_in_sync(), self.copy.version)
    }
}

/// Mirrors stream tails to the other members. Exists for one tenure.
pub(crate) struct StreamMirror {
    copy: Arc<LocalCopy>,
    catalog: Catalog,
    tenure: u64,
    runtime: Handle,
    /// A one-time signal, not a cancellation: it fires once this member has compared its tails with those of the
    /// others.
    compared: CancellationToken,
    /// For each member, the highest Raft log index that it has passed to `fill` in this tenure.
    fill_requests: Mutex<BTreeMap<u64, u64>>,
    /// The number last given to a writer. It is part of a tail's version.
    last_writer: Mutex<u64>,
}

impl StreamMirror {
    /// Must be called on the runtime of the tenure.
    pub(crate) fn start(copy: Arc<LocalCopy>, catalog: Catalog, tenure: u64) -> Arc<Self> {
        let mirror = Arc::new(Self {
            copy,
            catalog,
            tenure,
            runtime: Handle::current(),
            compared: CancellationToken::new(),
            fill_requests: Mutex::default(),
            last_writer: Mutex::default(),
        });
        tokio::spawn(Arc::clone(&mirror).keep_repaired());
        mirror
    }

    /// Returns the tails, after waiting until they can be served.
    pub(crate) async fn tails(&self) -> &StreamTails {
        self.compared.cancelled().await;
        &self.copy.tails
    }

    /// Prepares a tail for a new writer. Afterwards, all members that are not bypassed have the same frames.
    ///
    /// `source_created_at` ties the tail to its source. Each of `sites` must have an in-sync copy.
    pub(crate) async fn open(
        &self,
        writer: &WriterSlot,
        source_created_at: UnixMillis,
        sites: &[Name],
    ) -> Result<Version> {
        let tail = &writer.tail;
        let _order = tail.order.lock().await;
        writer.check()?;
        let (tenure, memory) = (self.tenure, &self.copy.tails.internal);
        // Read the tail first to find damage, so that it is repaired before the other copies are replaced.
        let permit = memory.take(tail.bytes()).await?;
        tail.with_log(|log| log.read().map(drop)).await?;
        drop(permit);
        self.repair(tail).await?;
        let (permit, writer_number) = (memory.take(tail.bytes()).await?, self.next_writer(tail));
        tail.with_log(move |log| log.begin(tenure, writer_number, source_created_at))
            .await?;
        drop(permit);
        if let Some(roster) = self.copy.view.roster()? {
            // Treat every copy as stale, so that all of them are replaced.
            let answers = self
                .targets(&roster)
                .into_iter()
                .map(|member| (member, Ok(false)))
                .collect();
            self.complete_write(tail, &roster, answers, sites).await?;
        }
        Ok(tail.version())
    }

    /// Appends frames, and returns the new version once they may be acknowledged. After an error, the writer must open
    /// the tail again.
    pub(crate) async fn append(
        &self,
        writer: &WriterSlot,
        expected: Version,
        frames: Vec<Frame>,
        sites: &[Name],
    ) -> Result<Version> {
        let tail = &writer.tail;
        let _order = tail.order.lock().await;
        writer.check()?;
        let tail_changed_error = || {
            let text = format!(
                "the stream tail of {} was damaged or deleted; open it again",
                tail.id.source
            );
            Error::refused(ErrorKind::Unavailable, text)
        };
        if tail.version() != expected || tail.is_damaged() {
            return Err(tail_changed_error());
        }
        let (roster, reserve) = (self.copy.view.roster()?, self.reserve());
        let next = Version {
            frames: expected.frames + frames.len() as u64,
            ..expected
        };
        let Some(roster) = roster else {
            // A single controller has no roster, and only appends locally.
            let written = tail.append(expected, frames, reserve);
            return written.await?.then_some(next).ok_or_else(tail_changed_error);
        };
        let request = Request::StreamTail(TailRequest::Append {
            tenure: self.tenure,
            name: tail.id.file_name(),
            expected,
            frames: frames
                .iter()
                .map(|frame| ByteBuf::from(frame.to_bytes()))
                .collect(),
        });
        let (peers, mut sends) = (&self.copy.peers, Vec::new());
        for member in self.targets(&roster) {
            let send = peers.while_reachable(
                member.peer.id,
                peers.call_for_stream::<bool>(&member.peer, &request),
            );
            sends.push(async move { (member, send.await) });
        }
        let written = tail.append(expected, frames, reserve);
        // The local write may block this thread, so the requests are sent first.
        let (answers, written) = tokio::join!(biased; join_all(sends), written);
        if !written? {
            return Err(tail_changed_error());
        }
        self.complete_write(tail, &roster, answers, sites).await?;
        Ok(next)
    }

    /// Returns the frames of a tail, and a description of the damage if it cannot be repaired now.
    pub(crate) async fn read(&self, tail: &Arc<Tail>) -> Result<(Vec<Frame>, Option<String>)> {
        let read = || tail.with_log(|log| Ok((log.read()?, log.state().problem())));
        let (frames, damage) = read().await?;
        if damage.is_none() {
            return Ok((frames, None));
        }
        drop((frames, damage));
        self.try_repair(tail).await;
        read().await
    }

    /// Updates all tails of a member, which may then report `index` as filled. Returns false if `tenure` is not the
    /// current one.
    pub(crate) async fn fill(self: Arc<Self>, id: u64, tenure: u64, index: u64) -> Result<bool> {
        if tenure != self.tenure {
            return Ok(false);
        }
        // Spawn on the tenure's runtime, so that the task ends with the tenure.
        let runtime = self.runtime.clone();
        let filled = runtime
            .spawn(async move { self.fill_member(id, index).await })
            .await;
        // A cancelled task means that the tenure has ended.
        filled.map_or(Ok(false), |filled| filled.map(|()| true))
    }

    /// Brings each stream tail of member `id` up to date.
    async fn fill_member(&self, id: u64, index: u64) -> Result<()> {
        let tails = self.tails().await;
        self.catalog.wait_applied(index, STALL_TIMEOUT).await?;
        let roster = self.copy.view.roster()?;
        let member = roster.as_ref().and_then(|roster| roster.member(id));
        let member = member.ok_or_else(|| Error::refused(ErrorKind::Unavailable, "not a member"))?;
        // The member may have been unreachable when the tenure began.
        self.adopt_newer(id).await?;
        // Record the request before listing the tails, so that every later append, to an old or a new tail, includes
        // the member.
        {
            let mut requests = self.fill_requests.lock();
            let highest = requests.entry(id).or_default();
            *highest = index.max(*highest);
        }
        for tail in tails.all() {
            let _order = tail.order.lock().await;
            self.repair(&tail).await?;
            if !tail.exists() {
                continue;
            }
            let request = Request::StreamTail(TailRequest::Has(TailCopy::of(&tail.id, &tail.state())));
            let is_current: bool = self.copy.peers.call(&member.peer, &request).await?;
            let mut answers = vec![(member, Ok(is_current))];
            self.replace_stale(&tail, &mut answers).await?;
            if let Some((_, Err(error))) = answers.pop() {
                self.bypass(member, &error).await?;
                return Err(error);
            }
        }
        Ok(())
    }

    /// The other members that must receive a write.
    fn targets<'a>(&self, roster: &'a Roster) -> Vec<&'a Member> {
        let others = roster
            .synchronous_members()
            .filter(|member| member.peer.id != self.copy.peers.id);
        others.filter(|member| !self.is_bypassed(member)).collect()
    }

    /// Whether writes skip this member: it has failed, or it has missed data and has not asked to be filled since.
    ///
    /// A miss from before this tenure does not count, because an earlier leader may already have filled the member. The
    /// tenure number is the Raft log index at which the tenure began.
    fn is_bypassed(&self, member: &Member) -> bool {
        let requested_index = self
            .fill_requests
            .lock()
            .get(&member.peer.id)
            .copied()
            .unwrap_or(0);
        member.is_failed || member.missed > requested_index.max(self.tenure).max(member.filled)
    }

    /// Completes a write: replaces the copies that differ and, if enough members hold the data, bypasses those that
    /// failed.
    async fn complete_write(
        &self,
        tail: &Arc<Tail>,
        roster: &Roster,
        mut answers: Vec<Answer<'_>>,
        sites: &[Name],
    ) -> Result<()> {
        self.replace_stale(tail, &mut answers).await?;
        let (mut holders, mut failures) = (BTreeSet::from([self.copy.peers.id]), Vec::new());
        for (member, answer) in answers {
            match answer {
                Ok(_) => {
                    holders.insert(member.peer.id);
                }
                Err(error) => failures.push((member, error)),
            }
        }
        // Check before bypassing, because a member that has missed no acknowledged data should remain able to take
        // over.
        check_holders(roster, &holders, sites, &failures)?;
        for (member, error) in &failures {
            self.bypass(member, error).await?;
        }
        Ok(())
    }

    /// Sends the whole file to each member whose answer is `Ok(false)`, and replaces that answer with the outcome.
    async fn replace_stale(&self, tail: &Arc<Tail>, answers: &mut [Answer<'_>]) -> Result<()> {
        let is_stale = |answer: &Answer<'_>| matches!(answer.1, Ok(false));
        if !answers.iter().any(is_stale) {
            return Ok(());
        }
        let _memory = self.copy.tails.internal.take(tail.bytes()).await?;
        let bytes = Bytes::from(tail.with_log(|log| log.export()).await?);
        let header = PushHeader::StreamTail {
            tenure: self.tenure,
            copy: TailCopy::of(&tail.id, &tail.state()),
        };
        let (peers, mut sends) = (&self.copy.peers, Vec::new());
        for answer in answers {
            if !is_stale(answer) {
                continue;
            }
            let member = answer.0;
            let parts: Vec<Result<Bytes>> = bytes
                .chunks(limits::FRAME_LEN)
                .map(|part| Ok(bytes.slice_ref(part)))
                .collect();
            let push = peers.push::<()>(&member.peer, &header, stream::iter(parts).boxed(), STALL_TIMEOUT);
            sends.push(async move {
                answer.1 = peers.while_reachable(member.peer.id, push).await.map(|()| true);
            });
        }
        join_all(sends).await;
        Ok(())
    }

    /// Records that a member has missed data, unless another write has done so already.
    async fn bypass(&self, member: &Member, cause: &Error) -> Result<()> {
        let (id, roster) = (member.peer.id, self.copy.view.roster()?);
        let current = roster.as_ref().and_then(|roster| roster.member(id));
        if current.is_none_or(|current| self.is_bypassed(current)) {
            return Ok(());
        }
        tracing::warn!(member = %member.name, error = %cause, "cannot mirror a stream to a member");
        let missed = Command::Roster(RosterChange::Missed { id });
        let proposed = self.catalog.propose(Actor::System, None, missed).await;
        proposed
            .map(drop)
            .map_err(|error| Error::Unavailable(error.to_string()))
    }

    /// Compares the tails with the other members', then repairs damaged ones. Runs for the whole tenure.
    async fn keep_repaired(self: Arc<Self>) {
        for peer in self.copy.peers.others() {
            let mut backoff = Backoff::within(COMPARE_TIMEOUT).at_most(POLL_INTERVAL * 4);
            while let Err(error) = self.adopt_newer(peer.id).await {
                if !backoff.pause().await {
                    tracing::warn!(address = peer.address, %error, "cannot compare stream tails with a member");
                    break;
                }
            }
        }
        self.compared.cancel();
        loop {
            for tail in self.copy.tails.all() {
                self.try_repair(&tail).await;
            }
            sleep(REPAIR_INTERVAL).await;
        }
    }

    /// Copies from member `id`, if it is reachable and in sync, each tail of which it has a later version. A truncated
    /// local file can be detected only by this comparison.
    async fn adopt_newer(&self, id: u64) -> Result<()> {
        let (roster, report) = (self.copy.view.roster()?, self.copy.peers.reachable().remove(&id));
        let member = roster.as_ref().and_then(|roster| roster.member(id));
        let is_usable = report.is_some_and(|report| report.has_stream_tails);
        let Some(member) = member.filter(|member| member.is_in_sync() && is_usable) else {
            return Ok(());
        };
        for remote in self.list_remote_tails(member).await? {
            let tail = self.copy.tails.entry(&tail_id(&remote.name)?)?;
            let _order = tail.order.lock().await;
            // Once a tail was opened in this tenure, any additional frames in another copy were never acknowledged.
            if tail.version().tenure < self.tenure && !tail.state().has(remote.version) {
                self.adopt(&tail, member, &remote).await?;
            }
        }
        Ok(())
    }

    async fn try_repair(&self, tail: &Arc<Tail>) {
        if tail.is_damaged() {
            let _order = tail.order.lock().await;
            if let Err(error) = self.repair(tail).await {
                tracing::debug!(source = %tail.id.source, %error, "cannot repair a stream tail yet");
            }
        }
    }

    /// Replaces a damaged tail with another member's copy. A loss is accepted only when every member that may have the
    /// frames has answered. The caller holds the tail's `order` lock.
    async fn repair(&self, tail: &Arc<Tail>) -> Result<()> {
        if !tail.is_damaged() {
            return Ok(());
        }
        let (name, roster) = (tail.id.file_name(), self.copy.view.roster()?);
        let members: Vec<&Member> = roster.iter().flat_map(Roster::data_members).collect();
        let mut best: Option<RepairCandidate<'_>> = None;
        let mut unreachable_member = None;
        for member in members {
            if member.peer.id == self.copy.peers.id || member.is_failed {
                continue;
            }
            let remote = match self.list_remote_tails(member).await {
                Ok(copies) => copies.into_iter().find(|copy| copy.name == name),
                Err(_) => {
                    if member.is_voter || member.is_in_sync() {
                        unreachable_member = Some(member);
                    }
                    None
                }
            };
            if let Some(copy) = remote {
                let candidate = RepairCandidate { member, copy };
                if best.as_ref().is_none_or(|best| best.rank() < candidate.rank()) {
                    best = Some(candidate);
                }
            }
        }
        // An in-sync member has every acknowledged frame.
        if let Some(best) = &best
            && best.member.is_in_sync()
        {
            return self.adopt(tail, best.member, &best.copy).await;
        }
        if let Some(member) = unreachable_member {
            let text = format!(
                "the stream tail of {} is damaged, and controller {} may have the only intact copy; start or remove it",
                tail.id.source, member.name
            );
            return Err(Error::refused(ErrorKind::Unavailable, text));
        }
        // No complete copy exists. Salvage the local file, using the best remote copy if that is newer.
        let newer = best.filter(|best| best.copy.version > tail.version());
        let len = tail
            .bytes()
            .saturating_add(newer.as_ref().map_or(0, |newer| newer.copy.len));
        let _memory = self.copy.tails.internal.take(len).await?;
        let remote_bytes = match &newer {
            Some(newer) => Some(self.pull(newer.member, &newer.copy).await?),
            None => None,
        };
        let (tenure, writer_number) = (self.tenure, self.next_writer(tail));
        tail.with_log(move |log| log.salvage(tenure, writer_number, remote_bytes.as_deref()))
            .await
    }

    async fn list_remote_tails(&self, member: &Member) -> Result<Vec<TailCopy>> {
        let (peers, request) = (&self.copy.peers, Request::StreamTail(TailRequest::List));
        peers
            .while_reachable(member.peer.id, peers.call(&member.peer, &request))
            .await
    }

    async fn pull(&self, member: &Member, remote: &TailCopy) -> Result<Bytes> {
        let (peers, name) = (&self.copy.peers, format!("{TAIL_DIR}/{}", remote.name));
        peers
            .while_reachable(member.peer.id, peers.pull(&member.peer, &name))
            .await
    }

    /// Replaces the local tail with a member's copy.
    async fn adopt(&self, tail: &Arc<Tail>, member: &Member, remote: &TailCopy) -> Result<()> {
        let _memory = self.copy.tails.internal.take(remote.len).await?;
        let (bytes, source_created_at) = (self.pull(member, remote).await?, remote.claim);
        // Use no reserve, because the active member must be able to serve restores with a full store.
        let reserve = Reserve {
            configured: Some(0),
            divisor: 1,
        };
        tail.with_log(move |log| log.install(&bytes, source_created_at, reserve))
            .await?;
        tracing::info!(source = %tail.id.source, member = %member.name, "copied a stream tail from another member");
        Ok(())
    }

    /// Returns a writer number above that of every earlier writer in this tenure. A single controller keeps its tenure
    /// across restarts.
    fn next_writer(&self, tail: &Tail) -> u64 {
        let mut last = self.last_writer.lock();
        *last = tail.version().writer.max(*last).saturating_add(1);
        *last
    }

    fn reserve(&self) -> Reserve {
        Reserve {
            configured: self.copy.reserve,
            divisor: RESERVE_DIVISOR,
        }
    }
}

/// Refuses an acknowledgement unless `min_copies` in-sync voters, and an in-sync member at each site, hold the data.
fn check_holders(
    roster: &Roster,
    holders: &BTreeSet<u64>,
    sites: &[Name],
    failures: &[(&Member, Error)],
) -> Result<()> {
    let is_in_sync_holder = |member: &&Member| member.is_in_sync() && holders.contains(&member.peer.id);
    let lacks_holder = |site: &&Name| {
        !roster
            .members
            .iter()
            .filter(is_in_sync_holder)
            .any(|member| member.site == **site)
    };
    let mut text = if !roster.has_min_copies(|id| holders.contains(&id)) {
        format!(
            "cannot store the stream on {} in-sync controllers",
            roster.min_copies()
        )
    } else if let Some(site) = sites.iter().find(lacks_holder) {
        format!(
            "the source's policy is waiting for site {site}: no in-sync controller there has stored the stream"
        )
    } else {
        return Ok(());
    };
    for (member, error) in failures {
        text += &format!("; {}: {error}", member.name);
    }
    let is_full = failures
        .iter()
        .any(|(_, error)| error.kind() == ErrorKind::NoSpace);
    Err(Error::refused(
        if is_full {
            ErrorKind::NoSpace
        } else {
            ErrorKind::Unavailable
        },
        text + "; see `holdfastctl cluster members`",
    ))
}
