//! Runs one backup: opens a session, captures the source with the engine, builds the root object and commits it.

use crate::kinds;
use holdfast_core::{
    ChunkId, Code, ErrorKind, Fault, Name, Result, SnapshotId, SourceRef, UnixMillis, fault, limits,
};
use holdfast_engine::{
    engine::Outcome,
    job_context::{JobContext, Phase, or_interruption, succeeded},
    journal::wire,
    lease,
    remote::data_client,
    sources::{
        self, Capture, SnapshotWriter, SourceKind, Work, ancestors,
        hooks::{self, Hooks, section_of},
        measures,
    },
};
use holdfast_inventory::Inventory;
use holdfast_job::gap::{self, Cause, Gap};
use holdfast_net::{client::Connection, retry::Backoff, status::from_status};
use holdfast_proto::v1::{
    CheckWork, CloseSessionRequest, CommitRequest, JobResult, OpenSessionRequest, OpenSessionResponse,
    Problem, RunStats, StreamPosition,
};
use holdfast_repo::{Links, RepoError, Root, RootClear, RootSealed};
use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

/// How long opening a session is retried. The session of an earlier, lost attempt may block the new one until its lease
/// expires.
const OPEN_SESSION_TIMEOUT: Duration = Duration::from_secs(2 * limits::LEASE_TTL.as_secs());
/// Maximum pause between attempts to open a session or to commit. It is short because users wait for the result.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);
/// How long the post-hook waits for a cancelled backup to end. It exceeds the time that a command gets to terminate.
const CANCEL_GRACE: Duration = Duration::from_secs(4);

/// The result of a committed backup.
#[derive(Debug)]
pub struct BackupOutcome {
    /// The new snapshot.
    pub snapshot: SnapshotId,
    /// The backup's statistics.
    pub stats: RunStats,
    /// Whether some of the source could not be read.
    pub partial: bool,
    /// Limitations of the snapshot that the operator should know.
    pub notes: Vec<String>,
    /// Problems that need attention although the snapshot was committed.
    pub warnings: Vec<String>,
    /// How the backup has left an application stopped or unreachable.
    pub disruptions: Vec<String>,
    /// The gaps of the snapshot, besides what could not be read.
    pub gaps: Vec<Gap>,
}

/// Backs up a source, running its hooks before and after. The snapshot gets the inventory `host`.
pub async fn run(
    context: &JobContext,
    source: &SourceRef,
    work: Work,
    host: Option<Box<Inventory>>,
) -> Result<BackupOutcome> {
    let driver = kinds::driver(work.kind())?;
    let labels = SnapshotLabels {
        kind: work.recorded_kind(),
        selection_hash: measures::selection(&work, |settings| driver.selecting_settings(settings)),
        host,
    };
    let implementation = open_source(context, source, work)?;
    let backup = run_capture(context, source, labels, implementation.as_ref());
    let Some(hooks) = Hooks::of(&context.config, &context.state, source) else {
        return backup.await;
    };
    // The pre-hook may pause an application, so wait for unreachable controllers first. The backup opens its own
    // connections, because the hook may take long.
    let section = section_of(&context.config, &context.state, source);
    if section.is_some_and(|section| section.pre.is_some()) {
        context.connect_data().await.map_err(or_interruption)?;
        context.outage.record(false);
    }
    context.trace.phase("pre-hook");
    let pre_hook_result = hooks.run_pre(&context.cancel).await;
    let mut backup = Box::pin(async {
        pre_hook_result?;
        backup.await.map_err(or_interruption)
    });
    // Run the backup, but cancel it if it reaches a limit that the hooks impose. `limit_error` then gives the reason.
    // `finished` is `None` if the backup was cancelled but did not end within the grace period.
    let (finished, limit_error) = tokio::select! {
        biased;
        outcome = &mut backup => (Some(outcome), None),
        limit_error = hooks.wait_for_limit(context, &context.outage) => {
            context.cancel.store(true, Ordering::Relaxed);
            (tokio::time::timeout(CANCEL_GRACE, &mut backup).await.ok(), limit_error)
        }
    };
    let committed = finished.as_ref().and_then(|outcome| outcome.as_ref().ok());
    let backup_error = finished.as_ref().and_then(|outcome| outcome.as_ref().err());
    let status = status_for_post_hook(context, committed, limit_error.as_ref().or(backup_error));
    let snapshot = committed.map(|outcome| outcome.snapshot);
    context.trace.phase("post-hook");
    // A backup that hangs, for example on a network mount, must not delay the post-hook.
    let completion = async {
        match finished {
            Some(outcome) => outcome,
            None => backup.await,
        }
    };
    let (outcome, post_hook_result) =
        tokio::join!(completion, hooks.run_post(status, snapshot, &context.cancel));
    // An exceeded limit explains the failure better than the cancellation that it caused.
    let outcome = outcome.map_err(|error| limit_error.unwrap_or(error));
    match (outcome, post_hook_result) {
        (outcome, Ok(())) => outcome,
        (Ok(mut outcome), Err(post)) => {
            outcome.warnings.push(post.to_string());
            Ok(outcome)
        }
        // A post-hook that cannot be started has already failed the backup with this message.
        (Err(error), Err(post)) if error.to_string() == post.to_string() => Err(error),
        (Err(error), Err(post)) => Err(fault::external(
            error.kind,
            format!("{error}; in addition, {post}"),
        )),
    }
}

/// Selects the implementation of a source, unless its hooks have a setting that it would ignore.
fn open_source(context: &JobContext, source: &SourceRef, work: Work) -> Result<Box<dyn SourceKind>> {
    let hooks = Hooks::of(&context.config, &context.state, source);
    if hooks.is_some_and(|hooks| hooks.has_snapshots()) && !kinds::driver(work.kind())?.reads_trees() {
        return Err(fault::invalid(format!(
            "`read_from` applies only to files, volumes and claims; remove it from the hooks of {source} in agent.toml"
        )));
    }
    kinds::open(work)
}

/// The word that tells the post-hook how the backup ended.
fn status_for_post_hook(
    context: &JobContext,
    committed: Option<&BackupOutcome>,
    error: Option<&Fault>,
) -> &'static str {
    match (committed, error.map(|fault| fault.kind)) {
        (Some(outcome), _) if outcome.partial => "partial",
        (Some(_), _) => "succeeded",
        (None, Some(ErrorKind::Timeout)) => "failed",
        (None, kind) if context.is_cancelled() || kind == Some(ErrorKind::Interrupted) => "interrupted",
        (None, _) => "failed",
    }
}

/// Prepares the source, backs it up in a session, and releases what the preparation acquired.
async fn run_capture(
    context: &JobContext,
    source: &SourceRef,
    labels: SnapshotLabels,
    implementation: &dyn SourceKind,
) -> Result<BackupOutcome> {
    context.trace.phase("prepare");
    let mut capture = implementation.prepare(context, source).await?;
    let outcome = run_session(context, source, labels, capture.as_mut()).await;
    capture.finish(outcome.is_ok()).await;
    outcome
}

/// Opens a session and runs the backup in it, renewing its lease meanwhile. The session is closed after a failure.
async fn run_session(
    context: &JobContext,
    source: &SourceRef,
    labels: SnapshotLabels,
    capture: &mut dyn Capture,
) -> Result<BackupOutcome> {
    let connections = context.connect_data().await?;
    let system_id = capture.instance_id().unwrap_or(0);
    let session = open_session(context, &connections[0], source, system_id).await?;
    // The controllers have answered, so any outage is over.
    context.outage.record(false);
    // Losing the lease cancels the backup immediately.
    let renewal = lease::renew(
        Arc::clone(&context.state),
        context.tls.clone(),
        session.session.clone().unwrap_or_default(),
        Duration::from_millis(session.lease_ttl_ms),
        Arc::clone(&context.cancel),
        context.outage.clone(),
    );
    let run = BackupRun {
        context,
        source,
        connections,
        session,
        labels,
    };
    let outcome = run.execute(capture).await;
    renewal.abort();
    if let Err(error) = &outcome {
        run.close(&error.to_string()).await;
    }
    outcome
}

/// Checks whether a source and its hooks are set up correctly for backups.
pub async fn check(context: &JobContext, source: &SourceRef, work: &CheckWork) -> Result<JobResult> {
    let CheckWork { postgres, spec } = work.clone();
    let mut findings = open_source(context, source, Work::from_wire(None, postgres, spec)?)?
        .check(context, source)
        .await?;
    if let Some(hooks) = Hooks::of(&context.config, &context.state, source) {
        findings.extend(hooks.check());
        if hooks.has_snapshots() {
            let untried = "not tried: creating and reading the file system snapshots of `read_from`";
            findings.extend(sources::findings(Code::Note, vec![untried.into()]));
        }
    }
    Ok(succeeded(findings))
}

async fn open_session(
    context: &JobContext,
    connection: &Connection,
    source: &SourceRef,
    system_id: u64,
) -> Result<OpenSessionResponse> {
    let request = OpenSessionRequest {
        source: Some(wire(source)),
        job: context.job.as_bytes().to_vec().into(),
        attempt: context.attempt,
        system_id,
    };
    let mut backoff = Backoff::within(OPEN_SESSION_TIMEOUT).at_most(RETRY_PAUSE_MAX);
    loop {
        let fault = match data_client(connection.clone())
            .open_session(request.clone())
            .await
        {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) => from_status(&status),
        };
        context.outage.record(fault.kind.is_transient());
        let can_retry = fault.kind == ErrorKind::Conflict || fault.kind.is_transient();
        if !can_retry || context.is_cancelled() || !backoff.pause().await {
            return Err(fault);
        }
        tracing::debug!(%fault, "waiting to open a session");
    }
}

/// Adds the gaps that do not depend on the source's kind, and bounds their number.
fn with_all_gaps(mut outcome: Outcome, missing_hooks: Option<Gap>) -> Outcome {
    let mut gaps = Vec::from_iter(missing_hooks);
    gaps.append(&mut outcome.gaps);
    for dir in &outcome.busy_server_dirs {
        let dir = String::from_utf8_lossy(dir);
        if !gaps
            .iter()
            .any(|gap| gap.cause == Cause::RunningServer && dir.starts_with(&gap.item))
        {
            let text =
                format!("a database server changed {dir} while it was read; pause it during the backup");
            gaps.push(Gap::new(Cause::RunningServer, dir, text));
        }
    }
    outcome.gaps = gap::bounded(gaps);
    outcome
}

fn with_inventory(mut root: Root, host: &Inventory, capture: &dyn Capture) -> Result<Root> {
    let inventory = Inventory {
        replicas: capture.replicas(),
        ..host.clone()
    };
    if let Some(first) = root.sealed.trees.first_mut() {
        first.entry.tree_attributes().inventory = Some(inventory.encode()?);
    }
    Ok(root)
}

/// Facts about the source's settings and its host that are recorded with the snapshot.
struct SnapshotLabels {
    /// The source kind to record in the root object.
    kind: Option<Name>,
    /// The hash of the settings that select the source's data, from [`measures::selection`].
    selection_hash: u64,
    host: Option<Box<Inventory>>,
}

/// One backup in an open session.
struct BackupRun<'a> {
    context: &'a JobContext,
    source: &'a SourceRef,
    connections: Vec<Connection>,
    session: OpenSessionResponse,
    labels: SnapshotLabels,
}

/// The root object of the parent snapshot, and its hash.
struct Parent {
    root: Root,
    hash: [u8; 32],
}

/// The controllers' response to a commit.
enum CommitOutcome {
    Committed(SnapshotId),
    /// The controllers lack these chunks, which must be sent again.
    MissingChunks(Vec<ChunkId>),
}

impl BackupRun<'_> {
    /// Captures and commits the source, and repeats both while the controllers report missing chunks.
    async fn execute(&self, capture: &mut dyn Capture) -> Result<BackupOutcome> {
        let parent = self.parent()?;
        let (config, state) = (&self.context.config, &self.context.state);
        // The nodes of a database cluster take turns, and each has its own hooks.
        if let Some(parent) = &parent
            && capture.instance_id().is_none()
            && self.source.agent == state.membership.name
        {
            hooks::inherit(state, &parent.root)?;
        }
        let missing_hooks = hooks::gap(config, state, self.source);
        let stats = Arc::clone(&self.context.stats);
        let started = Instant::now();
        let mut missing = HashSet::new();
        for _ in 0..=limits::COMMIT_RETRIES {
            self.context.set_phase(Phase::Walk);
            // Each retry captures the whole source again. Data that is read after a database has ended its backup would
            // be from a different point in time.
            let writer = SnapshotWriter {
                context: self.context,
                source: self.source,
                connections: &self.connections,
                session: &self.session,
                parent: parent.as_ref().map(|parent| &parent.root),
                missing: &missing,
            };
            let outcome = &with_all_gaps(capture.read(&writer).await?, missing_hooks.clone());
            // After a cancellation, the post-hook may already have run, so the last reads may be inconsistent with the
            // earlier ones. Do not commit them.
            if self.context.is_cancelled() {
                return Err(fault::interrupted("the job was cancelled or its lease expired"));
            }
            self.context.set_phase(Phase::Commit);
            tracing::debug!(target: "holdfast::phase", phase = "commit", source = %self.source);
            let partial = stats.unreadable.load(Ordering::Relaxed) > 0;
            let root = self.encode_root(parent.as_ref(), outcome, capture, partial, started)?;
            let (position, state_at) = (capture.position(), capture.state_at());
            let selection_hash = capture
                .selection()
                .map_or(self.labels.selection_hash, |text| measures::hash(&text));
            match self
                .commit(root, outcome, partial, position, state_at, selection_hash)
                .await?
            {
                CommitOutcome::Committed(snapshot) => {
                    self.context
                        .state
                        .remember_head(self.source, self.session.sequence);
                    let mut notes = capture.notes();
                    if !outcome.kits.is_empty() {
                        let kits = holdfast_core::count_of(outcome.kits.len() as u64, "file");
                        notes.push(format!(
                            "skipped {kits} with a recovery kit or an administrator's keys, which no backup may contain"
                        ));
                    }
                    return Ok(BackupOutcome {
                        snapshot,
                        stats: stats.snapshot(),
                        partial,
                        notes,
                        warnings: capture.warnings(),
                        disruptions: outcome.disruptions.clone(),
                        gaps: outcome.gaps.clone(),
                    });
                }
                CommitOutcome::MissingChunks(missing_ids) => {
                    tracing::warn!(
                        count = missing_ids.len(),
                        "the controllers lack chunks; reading their files again"
                    );
                    missing.extend(missing_ids);
                }
            }
            // Reset the counters for the next pass, except those of the data that was already uploaded.
            let sent = stats.snapshot();
            stats.reset();
            stats.bytes_stored.store(sent.bytes_stored, Ordering::Relaxed);
            stats.packs.store(sent.packs, Ordering::Relaxed);
        }
        Err(Fault::new(
            ErrorKind::Internal,
            format!(
                "the controllers still lack chunks after {} passes",
                limits::COMMIT_RETRIES + 1
            ),
        ))
    }

    /// Returns the parent snapshot's root object and its hash, if there is a parent. It must belong to this source.
    ///
    /// The parent speeds up the backup, and is also the previous link in the snapshot chain. A root object that cannot
    /// be opened is therefore an error, because the chain would otherwise break unnoticed.
    fn parent(&self) -> Result<Option<Parent>> {
        // The *head* is the sequence number of the source's newest snapshot.
        let known_head = self.context.state.head(self.source);
        if self.session.sequence <= known_head {
            tracing::error!(
                seen = known_head,
                offered = self.session.sequence,
                "ALARM: the controllers show an older head of {} than this agent has seen; snapshots may have been rolled back",
                self.source
            );
        }
        if self.session.parent_root.is_empty() {
            return Ok(None);
        }
        let root = Root::open(
            &self.session.parent_root,
            &self.context.state.keys_for(self.source),
        )?;
        if root.clear.source != *self.source {
            return Err(fault::invalid("the parent snapshot is of another source"));
        }
        let hash = Root::hash(&self.session.parent_root);
        Ok(Some(Parent { root, hash }))
    }

    /// Builds, encrypts and signs the snapshot's root object.
    fn encode_root(
        &self,
        parent: Option<&Parent>,
        outcome: &Outcome,
        capture: &dyn Capture,
        partial: bool,
        started: Instant,
    ) -> Result<Vec<u8>> {
        let keys = &self.context.state.keys_for(self.source);
        let snapshot = SnapshotId::try_from(&self.session.snapshot[..]).map_err(fault::internal)?;
        let elapsed = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let clear = RootClear {
            vault: keys.vault(),
            snapshot,
            source: self.source.clone(),
            sequence: self.session.sequence,
            previous: parent.map(|parent| parent.hash).unwrap_or_default(),
            started_at: self.session.now,
            finished_at: self.session.now.saturating_add(elapsed),
            partial,
            is_journal: false,
            // Placeholders: `encode` sets the signer, the epoch and the links.
            signer: [0; 32],
            epoch: 0,
            links: Links::default(),
        };
        let mut sealed = RootSealed {
            hostname: rustix::system::uname().nodename().to_bytes().to_vec(),
            trees: outcome.trees.clone(),
            ..RootSealed::default()
        };
        if let (Some(kind), Some(first)) = (&self.labels.kind, sealed.trees.first_mut()) {
            first.entry.tree_attributes().source_kind = Some(kind.clone());
        }
        let hooks = section_of(&self.context.config, &self.context.state, self.source);
        if let (Some(_), Some(first)) = (hooks, sealed.trees.first_mut()) {
            first.entry.tree_attributes().has_hooks = true;
        }
        if let (false, Some(first)) = (outcome.gaps.is_empty(), sealed.trees.first_mut()) {
            first.entry.tree_attributes().has_gaps = true;
        }
        match capture.foreign_owner() {
            Some(name) => ancestors::record_foreign_owner(&mut sealed, name),
            None if capture.has_host_owners() => {
                ancestors::record_owner_names(&mut sealed, &outcome.uids, &outcome.gids)
            }
            None => {}
        }
        let mut root = Root { clear, sealed };
        let signer = &self.context.state.signing;
        if let Some(host) = &self.labels.host {
            let complete = with_inventory(root.clone(), host, capture);
            match complete.and_then(|complete| Ok(complete.encode(keys, signer)?)) {
                Ok(encoded) => return Ok(encoded),
                Err(error) => tracing::warn!(%error, "the backup has no inventory of this host"),
            }
        }
        match root.encode(keys, signer) {
            Err(RepoError::TooLarge { .. }) if self.labels.kind.is_none() => {
                tracing::warn!("the source has too many roots to record their parent directories");
                root.sealed.shorten();
                Ok(root.encode(keys, signer)?)
            }
            encoded => Ok(encoded?),
        }
    }

    /// Commits the snapshot.
    async fn commit(
        &self,
        root: Vec<u8>,
        outcome: &Outcome,
        partial: bool,
        position: Option<StreamPosition>,
        state_at: Option<UnixMillis>,
        selection_hash: u64,
    ) -> Result<CommitOutcome> {
        let gaps = outcome.gaps.iter().map(|gap| Problem {
            path: gap.item.clone().into(),
            reason: gap.stored_reason(),
        });
        let request = CommitRequest {
            session: self.session.session.clone(),
            root: root.into(),
            stats: Some(self.context.stats.snapshot()),
            problems: outcome.problems.clone(),
            file_counts: outcome.file_counts.clone(),
            // The controller truncates this list, so the gaps come first.
            left_out: gaps.chain(outcome.mounts_left_out.clone()).collect(),
            unused_excludes: outcome.unused_excludes.clone(),
            partial,
            wal: outcome.wal.clone(),
            is_increment: outcome.is_increment,
            found_missed_changes: outcome.found_missed_changes,
            position,
            state_at: state_at.unwrap_or_default(),
            measures: Some(measures::to_wire(&outcome.measures, selection_hash)),
            inventory: (outcome.inventory.as_ref())
                .map(|inventory| sources::items::to_wire(inventory, self.labels.selection_hash)),
        };
        let mut backoff = Backoff::within(limits::INTERRUPTION_MAX).at_most(RETRY_PAUSE_MAX);
        let response = loop {
            let fault = match data_client(self.connections[0].clone())
                .commit(request.clone())
                .await
            {
                Ok(response) => break response.into_inner(),
                Err(status) => from_status(&status),
            };
            if self.context.is_cancelled() || !backoff.retry_after(&fault).await {
                return Err(fault);
            }
        };
        if response.snapshot.is_empty() {
            let (ids, _) = response.missing.as_chunks::<32>();
            return Ok(CommitOutcome::MissingChunks(
                ids.iter().copied().map(ChunkId).collect(),
            ));
        }
        let id = SnapshotId::try_from(&response.snapshot[..]).map_err(fault::internal)?;
        Ok(CommitOutcome::Committed(id))
    }

    /// Closes the session, so that the next backup need not wait for the lease to expire.
    async fn close(&self, reason: &str) {
        let reason = reason.chars().take(200).collect();
        let request = CloseSessionRequest {
            session: self.session.session.clone(),
            reason,
        };
        if let Err(status) = data_client(self.connections[0].clone())
            .close_session(request)
            .await
        {
            tracing::debug!(error = %from_status(&status), "the session could not be closed; its lease will end");
        }
    }
}
