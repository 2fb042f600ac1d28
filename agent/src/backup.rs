//! One backup run: session, engine, root, commit.

mod above;
mod left_behind;
mod lost;

use crate::{
    engine::{self, Caches, Outcome, Settings, Width},
    error::{AgentError, Result},
    files::Selection,
    jobs::{JobContext, Phase},
    lease,
    postgres::{self, Held, Order, Part, Passes, Taken},
    remote::{GrpcRemote, data_client},
};
use holdfast_core::{ChunkId, ErrorKind, SnapshotId, SourceRef, limits};
use holdfast_net::{Fault, client::Connection, retry::Backoff};
use holdfast_postgres::Segment;
use holdfast_proto::v1::{
    CheckFinding, CheckWork, CloseSessionRequest, CommitRequest, FilesSpec, JobResult, OpenSessionRequest,
    OpenSessionResponse, PostgresSpec, RunStats,
};
use holdfast_repo::{Links, RepoError, Root, RootClear, RootSealed, RootTree};
use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

/// A session of an earlier, lost attempt may stand in the way until its lease ends.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2 * limits::LEASE_TTL.as_secs());
/// Longest pause between attempts to open a session or to commit: people wait for it.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// What a run left behind.
#[derive(Debug)]
pub struct Done {
    /// The new snapshot.
    pub snapshot: SnapshotId,
    /// Counters.
    pub stats: RunStats,
    /// Something could not be read.
    pub partial: bool,
}

/// What a source is.
#[derive(Debug)]
pub enum Work {
    /// Directory trees and files.
    Files(FilesSpec),
    /// A running PostgreSQL cluster.
    Postgres(PostgresSpec),
}

/// What is to be read, found to be allowed.
enum Source {
    Files(Arc<Selection>),
    Postgres(Box<Order>),
}

/// Backs a source up.
///
/// # Errors
/// When it is not allowed here, the controllers refuse, the lease is lost or the run is cancelled.
pub async fn run(context: &JobContext, source: &SourceRef, work: Work) -> Result<Done> {
    let reads = match work {
        Work::Files(spec) => files(context, spec).await?,
        Work::Postgres(spec) => Source::Postgres(Box::new(order(context, source, &spec)?)),
    };
    let connections = context.connect_data().await?;
    let server = match &reads {
        Source::Files(_) => None,
        Source::Postgres(order) => Some(postgres::look(order).await?),
    };
    let system_id = server.as_ref().map_or(0, |server| server.system_id.0);
    let opened = open_session(context, &connections[0], source, system_id).await?;
    // A lease that is lost stops the run at once.
    let renewal = lease::renew(
        Arc::clone(&context.state),
        context.tls.clone(),
        opened.session.clone().unwrap_or_default(),
        Duration::from_millis(opened.lease_ttl_ms),
        Arc::clone(&context.cancel),
    );
    let run = Run {
        context,
        source,
        connections,
        opened,
        reads,
        alone_at: server.and_then(|server| server.alone_at),
    };
    let done = run.execute().await;
    renewal.abort();
    if let Err(error) = &done {
        run.close(&error.to_string()).await;
    }
    done
}

/// Looks whether a source can be backed up as it should be.
///
/// # Errors
/// When that cannot be found out, or no backup could be taken at all.
pub async fn check(context: &JobContext, source: &SourceRef, work: &CheckWork) -> Result<JobResult> {
    let spec = work.postgres.as_ref().ok_or_else(|| {
        AgentError::Invalid("this agent does not know how to check that kind of source; update it".into())
    })?;
    let order = order(context, source, spec)?;
    let (config, own) = (&context.config, &context.state.membership.name);
    // What the server's commands name: of another agent's source its section here.
    let section = postgres::section_of(config, own, source).filter(|_| source.agent != *own);
    let (pushed_as, name) = section.map_or((source.source.as_str(), spec.cluster.as_str()), |(name, _)| {
        (name.as_str(), name.as_str())
    });
    let asked = postgres::Asked {
        source: pushed_as,
        name,
        cluster: postgres::cluster_of(config, own, source, &spec.cluster)?,
        config,
    };
    let found = postgres::check(&order, asked).await?;
    let findings = found.into_iter().map(|finding| {
        let postgres::Finding { what, why, fix } = finding;
        CheckFinding { what, why, fix }
    });
    Ok(JobResult {
        state: "succeeded".into(),
        findings: findings.collect(),
        ..JobResult::default()
    })
}

async fn files(context: &JobContext, spec: FilesSpec) -> Result<Source> {
    let allow = context.config.allow.clone();
    let own = vec![context.state.dir().to_owned()];
    let selection = tokio::task::spawn_blocking(move || Selection::open(&spec, &allow, &own))
        .await
        .map_err(|error| AgentError::Internal(error.to_string()))??;
    Ok(Source::Files(Arc::new(selection)))
}

fn order(context: &JobContext, source: &SourceRef, spec: &PostgresSpec) -> Result<Order> {
    let own = &context.state.membership.name;
    let cluster = postgres::cluster_of(&context.config, own, source, &spec.cluster)?;
    let servers = &context.state.servers;
    servers.update(source, |record| record.section = spec.cluster.parse().ok());
    servers.refresh.notify_one();
    Ok(Order {
        settings: cluster.settings_with_password()?,
        allow: context.config.allow.clone(),
        state_dir: context.state.dir().to_owned(),
        run: format!("{}_{}", hex::encode(context.job.as_bytes()), context.attempt),
        label: format!("holdfast {source}"),
        fast_checkpoint: spec.fast_checkpoint,
        cancel: Arc::clone(&context.cancel),
        stats: Arc::clone(&context.stats),
    })
}

async fn open_session(
    context: &JobContext,
    connection: &Connection,
    source: &SourceRef,
    system_id: u64,
) -> Result<OpenSessionResponse> {
    let request = OpenSessionRequest {
        source: Some(holdfast_proto::v1::SourceRef {
            agent: source.agent.to_string(),
            source: source.source.to_string(),
        }),
        job: context.job.as_bytes().to_vec().into(),
        attempt: context.attempt,
        system_id,
    };
    let mut backoff = Backoff::within(OPEN_TIMEOUT).at_most(RETRY_PAUSE);
    loop {
        let fault = match data_client(connection.clone())
            .open_session(request.clone())
            .await
        {
            Ok(answer) => return Ok(answer.into_inner()),
            Err(status) => Fault::from(status),
        };
        let may_pass = fault.kind == ErrorKind::Conflict || fault.kind.is_transient();
        if !may_pass || context.is_cancelled() || !backoff.pause().await {
            return Err(fault.into());
        }
        tracing::debug!(%fault, "waiting to open a session");
    }
}

struct Run<'a> {
    context: &'a JobContext,
    source: &'a SourceRef,
    connections: Vec<Connection>,
    opened: OpenSessionResponse,
    reads: Source,
    /// Where a standby is that gets no WAL from another server.
    alone_at: Option<Segment>,
}

/// What a walk is compared with.
struct Before {
    trees: Vec<RootTree>,
    /// Times and inodes of another host's files say nothing of ours, not even of a copy's of its disk.
    is_of_here: bool,
    is_of_this_run: bool,
}

impl Before {
    fn of(parent: Option<&(Root, [u8; 32])>, signer: &[u8; 32]) -> Self {
        Self {
            trees: parent
                .map(|(root, _)| root.sealed.trees.clone())
                .unwrap_or_default(),
            is_of_here: parent.is_some_and(|(root, _)| root.clear.signer == *signer),
            is_of_this_run: false,
        }
    }
}

/// What was read and stored, and what must last until it is committed.
struct Stored {
    outcome: Outcome,
    _held: Option<Held>,
}

impl Run<'_> {
    async fn execute(&self) -> Result<Done> {
        if let Some(at) = self.alone_at {
            left_behind::refuse(&self.connections[0], self.source, at, self.opened.now).await?;
        }
        let parent = self.parent()?;
        let stats = Arc::clone(&self.context.stats);
        let started = Instant::now();
        let mut missing = HashSet::new();
        for _ in 0..=limits::COMMIT_RETRIES {
            self.context.set_phase(Phase::Walk);
            // Of a database all begins anew: what is read once its backup has ended is of another moment.
            let stored = self.read(parent.as_ref(), &missing).await?;
            let outcome = &stored.outcome;
            self.context.set_phase(Phase::Commit);
            tracing::debug!(target: "holdfast::phase", phase = "commit", source = %self.source);
            let partial = stats.unreadable.load(Ordering::Relaxed) > 0;
            let root = self.root(parent.as_ref(), outcome, partial, started)?;
            match self.commit(root, outcome, partial).await? {
                Ok(snapshot) => {
                    self.context
                        .state
                        .remember_head(self.source, self.opened.sequence);
                    return Ok(Done {
                        snapshot,
                        stats: stats.snapshot(),
                        partial,
                    });
                }
                Err(ids) => {
                    tracing::warn!(
                        count = ids.len(),
                        "the controllers lack chunks; reading their files again"
                    );
                    missing.extend(ids);
                }
            }
            let sent = stats.snapshot();
            stats.reset();
            stats.bytes_stored.store(sent.bytes_stored, Ordering::Relaxed);
            stats.packs.store(sent.packs, Ordering::Relaxed);
        }
        Err(AgentError::Remote(Fault::new(
            ErrorKind::Internal,
            format!(
                "the controllers still lack chunks after {} passes",
                limits::COMMIT_RETRIES + 1
            ),
        )))
    }

    /// The parent's root, if there is one and it is ours. It is a hint for speed and the link of a
    /// chain: one that does not open is an error, since the chain would break unseen.
    fn parent(&self) -> Result<Option<(Root, [u8; 32])>> {
        let seen = self.context.state.head(self.source);
        if self.opened.sequence <= seen {
            tracing::error!(
                seen,
                offered = self.opened.sequence,
                "ALARM: the controllers show an older head of {} than this agent has seen; snapshots may have been rolled back",
                self.source
            );
        }
        if self.opened.parent_root.is_empty() {
            return Ok(None);
        }
        let root = Root::open(&self.opened.parent_root, &self.context.state.keys)?;
        if root.clear.source != *self.source {
            return Err(AgentError::Invalid(
                "the parent snapshot is of another source".into(),
            ));
        }
        Ok(Some((root, Root::hash(&self.opened.parent_root))))
    }

    /// Reads the source once; all packs are acknowledged when it returns.
    async fn read(&self, parent: Option<&(Root, [u8; 32])>, missing: &HashSet<ChunkId>) -> Result<Stored> {
        match &self.reads {
            Source::Files(selection) => {
                let before = Before::of(parent, &self.context.state.signing.public());
                let mut outcome = self
                    .pass(before, missing.clone(), Arc::clone(selection), Part::Data)
                    .await?;
                if self.context.stats.files_vanished.load(Ordering::Relaxed) > 0 {
                    outcome = self.look_again(outcome, Arc::clone(selection)).await?;
                }
                let parent = parent.map(|(parent, _)| &parent.sealed.trees[..]);
                lost::report(parent.unwrap_or_default(), &mut outcome, &self.context.stats);
                Ok(Stored { outcome, _held: None })
            }
            Source::Postgres(order) => {
                if !order.fast_checkpoint {
                    self.context.set_phase(Phase::Checkpoint);
                }
                let Taken { outcome, held } = postgres::take(
                    order,
                    &Passing {
                        run: self,
                        parent,
                        missing,
                    },
                )
                .await?;
                let _held = Some(held);
                Ok(Stored { outcome, _held })
            }
        }
    }

    /// Walks a second time after something vanished: what was renamed or moved stands under a name, or in a directory, that had been
    /// read before. It costs what a run costs in which nothing changed.
    async fn look_again(&self, first: Outcome, selection: Arc<Selection>) -> Result<Outcome> {
        let stats = &self.context.stats;
        tracing::debug!("something vanished while it was read; looking again");
        let unchanged = stats.look_again();
        let before = Before {
            trees: first.trees,
            is_of_here: true,
            is_of_this_run: true,
        };
        let mut outcome = self.pass(before, HashSet::new(), selection, Part::Data).await?;
        stats.files_unchanged.store(unchanged, Ordering::Relaxed);
        for (path, reason) in &first.lost {
            engine::report(stats, &mut outcome.problems, path.clone(), reason);
        }
        Ok(outcome)
    }

    /// Walks a selection once; of a database, one part of it.
    async fn pass(
        &self,
        before: Before,
        missing: HashSet<ChunkId>,
        selection: Arc<Selection>,
        part: Part,
    ) -> Result<Outcome> {
        let context = self.context;
        let (state, source) = (&context.state, self.source);
        let caches = match part {
            Part::Data => state.caches(source),
            Part::End => state.end_caches(source),
        };
        // What the first part sent is known to the second.
        let is_first = part == Part::Data && !before.is_of_this_run;
        let nothing_known = self.opened.vault_empty && missing.is_empty() && is_first;
        let session = self.opened.session.clone().unwrap_or_default();
        let remote = Arc::new(GrpcRemote::new(
            tokio::runtime::Handle::current(),
            self.connections.clone(),
            session,
            context.state.membership.vault,
            nothing_known,
            Arc::clone(&context.limits),
            Arc::clone(&context.cancel),
        ));
        let settings = Settings {
            keys: Arc::clone(&context.state.keys),
            selection,
            parent: before.trees,
            is_parent_of_here: before.is_of_here,
            workers: context.config.pipeline.workers(),
            levels: context.config.pipeline.levels(),
            missing,
            limits: Arc::clone(&context.limits),
            width: Width::default(),
            segment_chunks: context.config.pipeline.segment_chunks(),
        };
        let has_parent = !settings.parent.is_empty();
        let (stats, cancel) = (Arc::clone(&context.stats), Arc::clone(&context.cancel));
        let span = tracing::Span::current();
        tokio::task::spawn_blocking(move || {
            let _entered = span.entered();
            let caches = Caches::open(&caches, has_parent);
            engine::run(settings, remote, caches, stats, cancel)
        })
        .await
        .map_err(|error| AgentError::Internal(error.to_string()))?
    }

    fn root(
        &self,
        parent: Option<&(Root, [u8; 32])>,
        outcome: &Outcome,
        partial: bool,
        started: Instant,
    ) -> Result<Vec<u8>> {
        let keys = &self.context.state.keys;
        let snapshot = SnapshotId::try_from(&self.opened.snapshot[..])
            .map_err(|error| AgentError::Internal(error.to_string()))?;
        let elapsed = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let clear = RootClear {
            vault: keys.vault(),
            snapshot,
            source: self.source.clone(),
            sequence: self.opened.sequence,
            previous: parent.map(|(_, hash)| *hash).unwrap_or_default(),
            started_at: self.opened.now,
            finished_at: self.opened.now.saturating_add(elapsed),
            partial,
            is_journal: false,
            signer: [0; 32],
            epoch: 0,
            links: Links::default(),
        };
        let mut sealed = RootSealed {
            hostname: rustix::system::uname().nodename().to_bytes().to_vec(),
            trees: outcome.trees.clone(),
            ..RootSealed::default()
        };
        // The trees of a database have paths of our own making.
        if matches!(self.reads, Source::Files(_)) {
            above::note(&mut sealed.trees);
        }
        above::name_owners(&mut sealed, &outcome.uids, &outcome.gids);
        let mut root = Root { clear, sealed };
        let signer = &self.context.state.signing;
        match root.encode(keys, signer) {
            Err(RepoError::TooLarge { .. }) => {
                tracing::warn!("a root of so many trees has no room for the directories above them");
                root.sealed.shorten();
                Ok(root.encode(keys, signer)?)
            }
            encoded => Ok(encoded?),
        }
    }

    /// The snapshot, or the chunks that must be sent again.
    async fn commit(
        &self,
        root: Vec<u8>,
        outcome: &Outcome,
        partial: bool,
    ) -> Result<std::result::Result<SnapshotId, Vec<ChunkId>>> {
        let request = CommitRequest {
            session: self.opened.session.clone(),
            root: root.into(),
            stats: Some(self.context.stats.snapshot()),
            problems: outcome.problems.clone(),
            left_out: outcome.mounts_left_out.clone(),
            unused_excludes: outcome.unused_excludes.clone(),
            partial,
            wal: outcome.wal.clone(),
        };
        let mut backoff = Backoff::within(limits::INTERRUPTION_MAX).at_most(RETRY_PAUSE);
        let answer = loop {
            let fault = match data_client(self.connections[0].clone())
                .commit(request.clone())
                .await
            {
                Ok(answer) => break answer.into_inner(),
                Err(status) => Fault::from(status),
            };
            if self.context.is_cancelled() || !backoff.retry_after(&fault).await {
                return Err(fault.into());
            }
        };
        if answer.snapshot.is_empty() {
            let (ids, _) = answer.missing.as_chunks::<32>();
            return Ok(Err(ids.iter().copied().map(ChunkId).collect()));
        }
        let id =
            SnapshotId::try_from(&answer.snapshot[..]).map_err(|e| AgentError::Internal(e.to_string()))?;
        Ok(Ok(id))
    }

    /// Tells the controllers that the run is over, so that the next need not wait for the lease.
    async fn close(&self, reason: &str) {
        let reason = reason.chars().take(200).collect();
        let request = CloseSessionRequest {
            session: self.opened.session.clone(),
            reason,
        };
        if let Err(status) = data_client(self.connections[0].clone())
            .close_session(request)
            .await
        {
            tracing::debug!(error = %Fault::from(status), "the session could not be closed; its lease will end");
        }
    }
}

/// The passes of one backup of a database.
struct Passing<'p> {
    run: &'p Run<'p>,
    parent: Option<&'p (Root, [u8; 32])>,
    missing: &'p HashSet<ChunkId>,
}

impl Passes for Passing<'_> {
    async fn pass(&self, selection: Selection, part: Part) -> Result<Outcome> {
        self.run.context.set_phase(Phase::Walk);
        let (missing, selection) = (self.missing.clone(), Arc::new(selection));
        let before = Before::of(self.parent, &self.run.context.state.signing.public());
        self.run.pass(before, missing, selection, part).await
    }
}
