//! This process as a member of its cluster: the components and state that outlive a tenure.
//!
//! The *active* member is the leader while it serves clients, and a *tenure* is one such period. The *roster* is the
//! catalog's list of members.

use super::{
    leadership::{
        candidacy,
        election::is_quorum,
        rollback::FORKED,
        skew::is_skewed,
        space::{StoreSpace, should_yield},
    },
    membership::{
        credentials::Credentials,
        directory::{Directory, MemberFile},
    },
    mirror::{
        healing::HealingStore, leftovers::UNKNOWN_ROOTS, local_copy::LocalCopy, stream_mirror::StreamMirror,
    },
    network::{
        peers::{POLL_INTERVAL, Peers, STALL_TIMEOUT},
        protocol::Report,
    },
    tolerance::ToleranceSample,
};
use crate::{
    catalog::{
        Queries as _,
        model::{CLUSTER_LEVEL, Roster},
        split,
    },
    config::Config,
    error::{Error, Result},
    index::ChunkIndex,
    raft::{Catalog, machine::Machine, storage::LogStore},
    secrets::{ChannelSource, SettingsKeys},
    startup::certificate::Certificates,
    storage::ingest::reserve_of,
    stream_tail::TailSummary,
};
use holdfast_core::{Clock as _, Generation, Name, SourceRef, SystemClock, UnixMillis, unix_millis};
use holdfast_net::pki::{HostNames, ends_at};
use holdfast_store::Store;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

/// A leader that cannot confirm a read for this long has lost its quorum, or its disk is stalled.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(5);
/// A voter whose catalog lags for this long is reported as having a problem, since load alone does not explain it.
const BEHIND_MAX: Duration = Duration::from_secs(45);
/// Problems that prevent a member from serving.
pub(super) const STORE_FAILED: &str = "its store is not usable";
pub(super) const CATCH_UP_FAILED: &str = "cannot update its copy of the data";
pub(super) const LOG_DISK_FAILED: &str = "the disk of its Raft log is not usable";
pub(super) const CLOCK_WRONG: &str = "it cannot lead, because its clock is wrong";
pub(super) const ACTIVATION_FAILED: &str = "it could not start serving";

/// This controller, alone or as a cluster member.
pub struct LocalMember {
    pub(super) name: Name,
    pub(super) config: Config,
    /// A catalog handle that is not bound to a tenure.
    pub(super) catalog: Catalog,
    pub(super) log: LogStore,
    pub(super) machine: Machine,
    pub(super) peers: Arc<Peers>,
    /// This member's store, chunk index and stream tails.
    pub(super) copy: Arc<LocalCopy>,
    pub(super) credentials: Credentials,
    pub(super) settings_keys: Arc<SettingsKeys>,
    /// Its clones share the failures of deliveries.
    pub(super) channels: ChannelSource,
    pub(super) state: Mutex<State>,
    /// The version of the peer list (`Directory`) that was last saved to the member file. Locked during a refresh.
    pub(super) saved_version: Mutex<u64>,
    /// The queue for client connections while this member is active.
    pub(super) clients: watch::Sender<Option<mpsc::Sender<std::net::TcpStream>>>,
    /// The leader's address, if another member leads.
    pub(super) leader_address: watch::Sender<Option<String>>,
    /// Serialises membership changes.
    pub(super) reconfiguring: tokio::sync::Mutex<()>,
    /// The stream mirror of the current or last tenure.
    pub(super) stream_mirror: Mutex<Option<Arc<StreamMirror>>>,
}

/// The member's mutable state. It is held in memory, so that elections and reports work while the catalog is being
/// replaced by a snapshot.
#[derive(Default)]
pub(super) struct State {
    pub roster: Option<Arc<Roster>>,
    /// The index of the last applied Raft log entry, and the catalog's hash at that index.
    pub applied: (u64, String),
    pub ca_expires_at: UnixMillis,
    pub leadership: Option<Leadership>,
    /// The member that an operator chose as the next leader.
    pub transfer_to: Option<u64>,
    /// The member to which this one is handing over.
    pub successor: Option<u64>,
    /// How many consecutive times this member has returned leadership to the preferred site, and when it last did.
    pub returns: Option<(u32, Instant)>,
    /// When the current period without a known active member began.
    pub inactive_since: Option<Instant>,
    /// When the catalog began to lack entries that the leader has confirmed.
    pub behind_since: Option<Instant>,
    /// Members whose catalog hash differed from this one's at the same index.
    pub diverged: BTreeSet<u64>,
    /// The store's space at its last successful test.
    pub space: Option<StoreSpace>,
    /// The failure tolerance measured in the current or last tenure.
    pub tolerance: Option<ToleranceSample>,
    /// The cause of each current problem, by the problem's description.
    pub problems: BTreeMap<&'static str, String>,
}

impl State {
    fn has_any_problem(&self, problems: &[&str]) -> bool {
        problems
            .iter()
            .any(|problem| self.problems.contains_key(*problem))
    }

    /// Whether the catalog has lagged behind the leader's for longer than `limit`.
    fn is_behind_for(&self, limit: Duration) -> bool {
        self.behind_since.is_some_and(|since| since.elapsed() > limit)
    }
}

/// The most recent confirmation that this member is the leader.
#[derive(Clone, Copy)]
pub(super) struct Leadership {
    pub term: u64,
    /// When a quorum last voted for this member or confirmed one of its reads.
    pub confirmed_at: Instant,
    /// The applied index after the last confirmed read; `None` until there has been one.
    pub confirmed_index: Option<u64>,
}

impl LocalMember {
    /// Raft node ID.
    pub fn id(&self) -> u64 {
        self.peers.id
    }

    /// False for a single controller that never added a member.
    pub fn is_clustered(&self) -> bool {
        self.peers.is_clustered()
    }

    /// Whether this is a single controller or the only member, so that no other member can have a newer catalog.
    pub(crate) fn is_alone(&self) -> bool {
        self.peers.others().is_empty()
    }

    /// Waits until this controller is part of a cluster.
    pub(super) async fn wait_until_clustered(&self) {
        while !self.is_clustered() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn is_witness(&self) -> bool {
        self.config.node.witness
    }

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    /// The store for the services of a tenure.
    pub(crate) fn store(&self) -> Arc<dyn Store> {
        let directory = Arc::new(HealingStore::new(Arc::clone(&self.copy)));
        Arc::new(self.copy.primary_with(directory))
    }

    /// This member's directory, also while the primary store is a bucket.
    pub(crate) fn directory(&self) -> &dyn Store {
        &*self.copy.store
    }

    /// Another member that is not known to have applied the tombstones up to this Raft log index.
    pub(crate) async fn lagging_in_deletions(&self, index: u64) -> Result<Option<Name>> {
        let Some(roster) = self.catalog.view().roster()? else {
            return Ok(None);
        };
        // The directories that a bucket has replaced hold the same objects, until they are emptied.
        let knows_former_objects = self.copy.has_former_objects().await?;
        let (reports, needed) = (self.peers.reachable(), index.min(roster.deleted_at));
        let lagging = roster.members.into_iter().find(|member| {
            let applied = reports
                .get(&member.peer.id)
                .filter(|report| knows_former_objects || !report.copy.has_former_objects)
                .map_or(0, |report| report.copy.tombstones_applied);
            member.peer.id != self.id() && !member.is_witness && applied < needed
        });
        Ok(lagging.map(|member| member.name))
    }

    pub(crate) fn index(&self) -> Arc<ChunkIndex> {
        Arc::clone(&self.copy.index)
    }

    /// Summarises this member's copy of a journal's stream tail, if it has one. Performs no I/O.
    pub fn stream_tail(&self, source: &SourceRef, generation: Generation) -> Option<TailSummary> {
        self.copy.tails.summary(source, generation.0)
    }

    /// The stream tails for the services of a tenure.
    pub(crate) fn stream_mirror(&self) -> Result<Arc<StreamMirror>> {
        let mirror = self.stream_mirror.lock().clone();
        mirror.ok_or_else(|| Error::Unavailable("this controller is not active".into()))
    }

    pub(crate) fn certificates(&self) -> Result<Arc<Certificates>> {
        self.credentials.get().cloned()
    }

    /// What this member contributes to the audit objects.
    pub(crate) fn identity_source(self: &Arc<Self>) -> crate::storage::audit_copy::IdentitySource {
        Arc::clone(self) as _
    }

    /// The roster as of the last refresh.
    pub(super) fn roster(&self) -> Option<Arc<Roster>> {
        self.state.lock().roster.clone()
    }

    /// Updates the cached state from the catalog, and saves the peer list to the member file if it has changed. Blocks
    /// on disk I/O.
    pub(super) fn refresh(&self) -> Result<()> {
        let mut saved_version = self.saved_version.lock();
        let view = self.catalog.view();
        // Read the cluster generation before the roster, so that an old roster is never attributed to a new generation.
        let generation = split::generation(&view)?;
        let (applied, roster) = (view.hash(), view.roster()?);
        if let Some(roster) = &roster {
            let mut directory = Directory::from(roster);
            // The generation goes into the high bits, so that a forced failover supersedes every earlier peer list.
            directory.version += holdfast_core::cluster_generation::first_counter(generation);
            self.peers.learn(&directory);
        }
        self.update_certificate();
        let ca_expiry = self
            .credentials
            .get()
            .ok()
            .and_then(|certificates| ends_at(certificates.current().issuing.certificate()).ok());
        {
            let mut state = self.state.lock();
            (state.applied, state.roster) = (applied, roster.map(Arc::new));
            state.ca_expires_at = ca_expiry.map_or(0, unix_millis);
        }
        let directory = self.peers.directory();
        if directory.version > *saved_version {
            let file = MemberFile {
                id: self.id(),
                name: self.name.clone(),
                store: Some(self.copy.store.id()),
                directory,
            };
            file.save(&self.config.identity_dir)?;
            *saved_version = file.directory.version;
        }
        Ok(())
    }

    /// Makes the certificate valid for every address at which clients can reach this member. That includes the other
    /// members' addresses, because they relay connections without terminating TLS. Blocks on disk I/O.
    pub(crate) fn update_certificate(&self) {
        let Ok(certificates) = self.credentials.get() else {
            return;
        };
        let updated = certificates.set_hosts(|| {
            let (view, node) = (self.catalog.view(), &self.config.node);
            let mut hosts = HostNames::default();
            hosts.add_listener(&node.listen);
            if self.is_clustered() {
                hosts.add(holdfast_net::client::MEMBER_DNS_NAME);
            }
            let advertised = view.meta()?.into_iter().flat_map(|meta| meta.addresses);
            let members = view.roster()?.into_iter().flat_map(|roster| roster.members);
            let configured = node.advertise.iter().chain(&node.tls_names).cloned();
            for address in advertised
                .chain(members.map(|member| member.peer.address))
                .chain(configured)
            {
                hosts.add(&address);
            }
            Ok(hosts)
        });
        let updated =
            updated.and_then(|()| certificates.set_generation(split::generation(&self.catalog.view())?));
        self.set_problem("cannot update the names in its certificate", updated.err());
    }

    /// Raft's voter sets: two during a membership change.
    pub(super) fn voter_sets(&self) -> Vec<BTreeSet<u64>> {
        self.catalog
            .raft()
            .server_metrics()
            .borrow_watched()
            .membership_config
            .membership()
            .get_joint_config()
            .clone()
    }

    pub(super) fn reaches_quorum(&self) -> bool {
        let reachable = self.peers.reachable();
        is_quorum(&self.voter_sets(), |id| {
            id == self.id() || reachable.contains_key(&id)
        })
    }

    /// The term in which openraft considers this member the leader. An isolated leader keeps that status indefinitely.
    pub(super) fn leader_term(&self) -> Option<u64> {
        self.catalog
            .leader()
            .filter(|(id, _)| *id == self.id())
            .map(|(_, term)| term)
    }

    fn leadership(&self) -> Option<Leadership> {
        let term = self.leader_term()?;
        self.state
            .lock()
            .leadership
            .filter(|leadership| leadership.term == term)
    }

    /// Whether this member is the Raft leader and a quorum has confirmed that recently.
    pub(super) fn is_confirmed_leader(&self) -> bool {
        match self.leadership() {
            Some(leadership) => {
                leadership.confirmed_at.elapsed() < UNCONFIRMED_MAX
                    // The only voter needs no confirmation.
                    || is_quorum(&self.voter_sets(), |id| id == self.id())
            }
            // The member has just been elected.
            None => self.leader_term().is_some(),
        }
    }

    /// Whether this member is a working leader, so that the others should not start an election.
    pub(super) fn leads(&self) -> bool {
        self.is_confirmed_leader() && self.reaches_quorum() && self.state.lock().successor.is_none()
    }

    /// A recent Raft commit index of the cluster; `None` without a leader.
    pub(super) fn confirmed_index(&self) -> Option<u64> {
        if self.leads() {
            self.leadership()?.confirmed_index
        } else {
            self.peers.leader()?.1.confirmed_index
        }
    }

    pub(super) fn is_active(&self) -> bool {
        self.clients.borrow().is_some()
    }

    /// Whether this member could become active: it is an in-sync voter with a complete store and no blocking problem.
    pub(super) fn can_serve(&self) -> bool {
        // As the leader, a diverged member would hide backups that the majority has acknowledged.
        if self.is_diverged(self.id()) {
            return false;
        }
        let copy_state = self.copy.state.lock().clone();
        let state = self.state.lock();
        let roster_entry = state.roster.as_ref().and_then(|roster| roster.member(self.id()));
        copy_state.missing == 0
            && (copy_state.is_verified || !state.problems.contains_key(CATCH_UP_FAILED))
            && !self.log.is_disk_full()
            && roster_entry.is_some_and(|entry| entry.is_voter && entry.is_in_sync())
            && !state.has_any_problem(&[
                STORE_FAILED,
                LOG_DISK_FAILED,
                CLOCK_WRONG,
                ACTIVATION_FAILED,
                FORKED,
            ])
    }

    /// The other voters that could take over now, those at the preferred site first.
    pub(super) fn successors(&self) -> Vec<u64> {
        let mut ready: Vec<u64> = self.candidates().into_keys().collect();
        ready.retain(|id| !self.yields_for_space(*id));
        let roster = self.roster();
        ready.sort_by_key(|id| !roster.as_ref().is_some_and(|roster| roster.is_preferred(*id)));
        ready
    }

    /// Updates the free space that this member reports.
    pub(super) async fn measure_store(&self) -> Result<()> {
        let space = self.copy.store.space().await?;
        self.state.lock().space = Some(StoreSpace {
            free: space.free,
            total: space.total,
            reserve: reserve_of(self.copy.reserve, space.total),
        });
        Ok(())
    }

    /// Whether this member should hand over leadership, because its store is full and enough others have free space.
    pub(super) fn is_too_full_to_lead(&self) -> bool {
        let is_full = self.state.lock().space.is_some_and(StoreSpace::is_full);
        is_full && self.yields_for_space(self.id())
    }

    /// Whether member `id` should leave leadership to another member because its store is full.
    fn yields_for_space(&self, id: u64) -> bool {
        let Some(roster) = self.roster() else {
            return false;
        };
        let (mut reports, voters) = (self.peers.reachable(), roster.voters());
        reports.insert(self.id(), Arc::new(self.report()));
        reports.retain(|id, report| {
            voters.contains(id) && roster.is_in_sync(*id) && !report.has_disk_failure && !report.is_behind
        });
        let stores = reports
            .iter()
            .filter_map(|(id, report)| Some((*id, report.space?)));
        let can_lead = |id: u64| reports.get(&id).is_some_and(|report| report.can_serve);
        should_yield(id, &stores.collect(), roster.min_copies(), can_lead)
    }

    /// The other voters that are able to serve, by node ID.
    fn candidates(&self) -> BTreeMap<u64, Arc<Report>> {
        let (roster, voters) = (self.roster(), self.voter_sets());
        let mut ready = self.peers.reachable();
        ready.retain(|id, report| {
            report.can_serve
                && !report.is_behind
                && !report.has_bucket_failure
                && voters.iter().all(|set| set.contains(id))
                && roster.as_ref().is_some_and(|roster| roster.is_in_sync(*id))
        });
        ready
    }

    /// Waits for the test of a disk, and records `problem` if the test takes longer than `STALL_TIMEOUT`.
    pub(super) async fn await_probe<F: Future>(&self, problem: &'static str, probe: F) -> F::Output {
        let mut probe = std::pin::pin!(probe);
        if let Ok(outcome) = tokio::time::timeout(STALL_TIMEOUT, &mut probe).await {
            return outcome;
        }
        self.set_problem(problem, Some("it does not respond"));
        probe.await
    }

    /// Records or clears a problem for `status`, and logs it when it first appears.
    pub(super) fn set_problem(&self, problem: &'static str, cause: Option<impl Display>) {
        let Some(cause) = cause else {
            self.state.lock().problems.remove(problem);
            return;
        };
        if self
            .state
            .lock()
            .problems
            .insert(problem, cause.to_string())
            .is_none()
        {
            tracing::warn!(problem, %cause, "this controller has a problem");
        }
    }

    /// The state that this member reports to its peers.
    pub(super) fn report(&self) -> Report {
        let (leads, can_serve) = (self.leads(), self.can_serve());
        let openraft::metrics::RaftDataMetrics {
            last_log,
            last_applied,
            ..
        } = *self.catalog.raft().data_metrics().borrow_watched();
        let confirmed_index = self.leadership().and_then(|known| known.confirmed_index);
        let copy = self.copy.state.lock().clone();
        let migration = self.bucket().progress();
        let state = self.state.lock();
        let mut problems: Vec<_> = state
            .problems
            .iter()
            .map(|(problem, cause)| format!("{problem}: {cause}"))
            .collect();
        problems.extend(
            self.log
                .is_disk_full()
                .then(|| "the disk of its Raft log is full".to_owned()),
        );
        let is_voter = state
            .roster
            .as_ref()
            .and_then(|roster| roster.member(self.id()))
            .is_some_and(|entry| entry.is_voter);
        if is_voter && state.is_behind_for(BEHIND_MAX) {
            problems.push(
                "its catalog does not keep up with the leader's; check its disk and its log".to_owned(),
            );
        }
        let clock_offsets = self.peers.clock_offsets();
        Report {
            version: env!("CARGO_PKG_VERSION").into(),
            level: CLUSTER_LEVEL,
            directory: self.peers.directory(),
            leads,
            is_active: self.is_active(),
            sees_leader: leads || self.peers.leader().is_some(),
            successor: state.successor,
            confirmed_index,
            store: Some(self.copy.store.id()),
            can_serve,
            is_preferred: state
                .roster
                .as_ref()
                .is_some_and(|roster| roster.is_preferred(self.id())),
            is_witness: self.is_witness(),
            has_disk_failure: self.log.is_disk_full()
                || state.has_any_problem(&[STORE_FAILED, LOG_DISK_FAILED, FORKED]),
            is_behind: state.is_behind_for(UNCONFIRMED_MAX),
            last_log,
            last_applied,
            instance: candidacy::instance(),
            instances: Some(
                self.peers
                    .reachable()
                    .iter()
                    .map(|(id, report)| (*id, report.instance))
                    .collect(),
            ),
            has_lost_backups: state.has_any_problem(&[FORKED, UNKNOWN_ROOTS]),
            applied_index: state.applied.0,
            catalog_hash: state.applied.1.clone(),
            log_sync_ms: self.log.sync_millis(),
            copy,
            ca_expires_at: state.ca_expires_at,
            channels: self.config.notify.keys().cloned().collect(),
            settings_keys: self.settings_keys.ids(),
            problems,
            wall: Some(SystemClock.wall()),
            agreeing_clocks: clock_offsets
                .values()
                .filter(|offset| !is_skewed(**offset))
                .count(),
            space: state.space,
            has_stream_tails: true,
            has_bucket_failure: self.has_bucket_failure(),
            migrated: if migration.is_caught_up {
                migration.began
            } else {
                0
            },
            migration_obstacle: migration.obstacle,
        }
    }
}
