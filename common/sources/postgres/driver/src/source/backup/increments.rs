//! Decides how much of a cluster a backup reads: the pages that the WAL names, every changed file, or every file.
//!
//! The agent keeps no state for this. The parent snapshot's `backup.json` records what the decision needs.
//!
//! An increment requires that the server has run on one timeline, without a restart, since the parent snapshot.
//! Restores, `pg_rewind`, `pg_checksums`, `pg_resetwal` and `wal_level = minimal` change files without WAL, but all of
//! them need a restart.

use super::{directories::ClusterDirs, wal_changes};
use crate::{
    selection::increments::{Audit, ReadPlan},
    source::session::{Session, column},
};
use holdfast_core::{Result, fault};
use holdfast_engine::{job_context::Phase, sources::SnapshotWriter};
use holdfast_postgres::{
    ChangeScan, ChangedPages, Cluster, ControlFile, Lsn, PageCheck, SystemId, TimelineId,
};
use holdfast_postgres_spec::Options;
use holdfast_repo::{EntryKind, Root};
use holdfast_restore::{GrpcSource, RestoreError, Snapshot};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const MANIFEST_PATH: &[u8] = b"/postgresql/backup/backup.json";
const MANIFEST_MAX: usize = 4 << 20;
pub(super) const SERVER_START_QUERY: &str =
    "SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::int8";
/// The number of WAL segments that are always worth reading. Backups switch segments, which leaves them almost empty.
const FREE_SEGMENTS: u64 = 4;
/// The regular full read may start this fraction of its interval early. Otherwise a schedule with the same interval would
/// miss it by seconds, and postpone it to the next backup.
const EARLY_FULL_READ_DIVISOR: u64 = 50;

/// How a snapshot was read, as its `backup.json` records it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Reading {
    pub is_increment: bool,
    /// When the server was started, in microseconds since 1970.
    server_started_at_us: i64,
    /// The start position of the last backup that was not an increment.
    base_lsn: Lsn,
    /// When the last backup that read every file started, in catalog time.
    all_read_at_ms: u64,
}

impl Reading {
    /// Completes a decision that was made before the backup started at `start`.
    pub fn started_at(self, start: Lsn) -> Self {
        let base_lsn = if self.is_increment { self.base_lsn } else { start };
        Self { base_lsn, ..self }
    }
}

/// The fields of the parent's `backup.json` that the decision needs.
#[derive(Deserialize)]
pub(super) struct Parent {
    pub system_id: SystemId,
    pub timeline: TimelineId,
    data_checksums: bool,
    pub start_lsn: Lsn,
    pub stop_lsn: Lsn,
    /// Older agents do not record this.
    reading: Option<Reading>,
}

/// The state of a server when a backup starts.
pub(super) struct ServerState {
    pub system_id: SystemId,
    pub timeline: TimelineId,
    pub check: PageCheck,
    /// The backup's start position, or the server's current position if the backup has not been started yet.
    pub position: Lsn,
    /// The result of `SERVER_START_QUERY`.
    pub started_at_us: i64,
}

/// How an increment finds the changed pages.
pub(super) enum Changes<'c> {
    /// The agent scans the WAL.
    InWal(&'c Started<'c>),
    /// The server sends them, unless there is an obstacle. It otherwise sends every file.
    FromServer { obstacle: Option<&'c str> },
}

/// A backup that has been started on a server whose files the agent reads.
pub(super) struct Started<'s> {
    pub session: &'s Session,
    pub dirs: &'s ClusterDirs,
    pub control: &'s ControlFile,
    pub start: Lsn,
    pub is_standby: bool,
}

/// How one backup is read.
pub(in crate::source) struct Decision {
    pub plan: Arc<ReadPlan>,
    pub(super) reading: Reading,
    /// Set if the backup is an increment.
    pub(super) parent: Option<Parent>,
    /// The note for the job, if the backup was expected to be an increment and is not.
    pub note: Option<String>,
}

impl Decision {
    /// Describes a page that earlier increments have missed, once the files have been read.
    pub fn missed_page(&self) -> Option<&str> {
        self.plan.audit.as_ref()?.missed_page()
    }
}

/// The snapshots and the settings of a source.
pub(in crate::source) struct Planner<'p> {
    pub writer: &'p SnapshotWriter<'p>,
    pub options: &'p Options,
}

impl Planner<'_> {
    /// Decides how to read the files of a local server.
    pub(super) async fn decide(&self, backup: &Started<'_>) -> Result<Decision> {
        self.writer.context.set_phase(Phase::Walk);
        let row = backup
            .session
            .row("query the server's start time", SERVER_START_QUERY, &[])
            .await?;
        let server = ServerState {
            system_id: backup.control.system_id,
            timeline: backup.control.checkpoint.timeline,
            check: PageCheck::new(backup.control)?,
            position: backup.start,
            started_at_us: column(&row, 0)?,
        };
        self.decide_for(&server, Changes::InWal(backup)).await
    }

    /// Decides how to read the backup. A doubt never fails the backup, but makes it read more.
    pub(super) async fn decide_for(&self, server: &ServerState, changes: Changes<'_>) -> Result<Decision> {
        let now = self.writer.session.now;
        let mut reading = Reading {
            is_increment: false,
            server_started_at_us: server.started_at_us,
            base_lsn: server.position,
            all_read_at_ms: now,
        };
        let mut plan = ReadPlan {
            reads_unchanged_files: true,
            ..ReadPlan::default()
        };
        let attempt = async {
            let Some(root) = self.writer.parent else {
                return Ok(None);
            };
            let (parent, previous) = self.parent(root).await?;
            let age = now.checked_sub(previous.all_read_at_ms);
            let interval = self.options.full_read_ms();
            if age.is_some_and(|age| age < interval - interval / EARLY_FULL_READ_DIVISOR) {
                (plan.reads_unchanged_files, reading.all_read_at_ms) = (false, previous.all_read_at_ms);
            }
            check_continuity(server, &parent, &previous)?;
            if previous.is_increment {
                plan.audit = Some(Audit::new(server.check, previous.base_lsn, parent.start_lsn));
            }
            if plan.reads_unchanged_files {
                return Err("the regular full read is due".to_owned());
            }
            if !self.options.allows_increments() {
                return Ok(None);
            }
            self.check_permission()?;
            match &changes {
                Changes::InWal(backup) => plan.changes = Some(self.changes(backup, &parent).await?),
                Changes::FromServer {
                    obstacle: Some(reason),
                } => return Err((*reason).to_owned()),
                Changes::FromServer { obstacle: None } => {}
            }
            plan.audit = None;
            (reading.is_increment, reading.base_lsn) = (true, previous.base_lsn);
            Ok::<Option<Parent>, String>(Some(parent))
        };
        let result = tokio::select! {
            result = attempt => result,
            () = self.writer.context.cancelled() => {
                return Err(fault::interrupted("the job was cancelled or its lease expired"));
            }
        };
        if !reading.is_increment && matches!(changes, Changes::FromServer { .. }) {
            (plan.reads_unchanged_files, reading.all_read_at_ms) = (true, now);
        }
        let files = if plan.reads_unchanged_files {
            "all files"
        } else {
            "all changed files"
        };
        let note = result.as_ref().err().filter(|_| self.options.allows_increments());
        let note = note.map(|reason| format!("{files} were read in full: {reason}"));
        Ok(Decision {
            plan: Arc::new(plan),
            reading,
            parent: result.ok().flatten(),
            note,
        })
    }

    /// Checks that the controllers allow an increment. The error is the reason for a full read.
    fn check_permission(&self) -> Result<(), &str> {
        let session = self.writer.session;
        match session.full_read_reason.as_str() {
            _ if session.allows_increment => Ok(()),
            "" => Err("the controllers do not support increments; upgrade them"),
            reason => Err(reason),
        }
    }

    /// Reads the parent's `backup.json`. The error is the reason for a full read.
    async fn parent(&self, root: &Root) -> Result<(Parent, Reading), String> {
        let state = &self.writer.context.state;
        if root.clear.signer != state.signing.public() {
            return Err("another agent took the previous snapshot".into());
        }
        let read = async {
            let snapshot = open_snapshot(self.writer, root)?;
            let reader = snapshot.reader().clone();
            reader
                .blocking(move |opener| snapshot.read_small(opener, MANIFEST_PATH, MANIFEST_MAX))
                .await
        };
        let bytes = read
            .await
            .map_err(|error| format!("the previous snapshot cannot be read: {error}"))?;
        let parent = bytes.and_then(|bytes| serde_json::from_slice::<Parent>(&bytes).ok());
        let reading = parent.as_ref().and_then(|parent| parent.reading);
        (parent.zip(reading)).ok_or_else(|| "the previous snapshot was taken by an older agent".into())
    }

    /// Finds the pages that changed since the parent started. The error is the reason for a full read.
    async fn changes(&self, backup: &Started<'_>, parent: &Parent) -> Result<ChangedPages, String> {
        let (writer, control) = (self.writer, backup.control);
        let data_trees = writer
            .parent_trees()
            .iter()
            .filter(|tree| tree.path != b"/postgresql/wal");
        let data_len: u64 = data_trees
            .map(|tree| match tree.entry.kind {
                EntryKind::Dir { bytes, .. } => bytes,
                _ => 0,
            })
            .sum();
        // One thread reads the WAL, and may have to fetch it, whereas the files are read in parallel.
        let wal_max = data_len / 2 + FREE_SEGMENTS * u64::from(control.wal_segment_size.bytes());
        if backup
            .start
            .bytes_since(parent.start_lsn)
            .is_none_or(|len| len > wal_max)
        {
            return Err("reading the WAL since the previous snapshot would take longer".into());
        }
        let cluster = Cluster {
            system_id: control.system_id,
            version: control.version,
        };
        let first = control
            .wal_segment_size
            .segment_at(parent.timeline, parent.start_lsn);
        let backup_end = (!backup.is_standby).then_some(parent.stop_lsn);
        let scan = ChangeScan::new(cluster, first, parent.start_lsn, backup.start, backup_end);
        let mut changes = wal_changes::read(writer, backup.dirs, cluster, scan).await?;
        if let Some(page) = missed_page_for_tests() {
            changes.forget_page(page);
        }
        Ok(changes)
    }
}

/// Opens a snapshot of the writer's source for reading.
pub(super) fn open_snapshot(writer: &SnapshotWriter<'_>, root: &Root) -> Result<Snapshot, RestoreError> {
    let keys = writer.context.state.keys_for(writer.source);
    let blobs = GrpcSource::new(writer.connections.to_vec(), keys.vault())?;
    Ok(Snapshot::new(root.clone(), Arc::new(blobs), keys))
}

/// Returns the number of the page that increments skip, so that tests can provoke a missed change.
pub(super) fn missed_page_for_tests() -> Option<u32> {
    let page = std::env::var("HOLDFAST_TEST_MISSED_PAGE").ok();
    page.filter(|_| cfg!(debug_assertions))?.parse().ok()
}

/// Checks that the cluster's files have developed from those of the parent by WAL alone. Otherwise they can be neither
/// taken from the parent nor compared with it.
fn check_continuity(server: &ServerState, parent: &Parent, previous: &Reading) -> Result<(), &'static str> {
    if previous.server_started_at_us != server.started_at_us || parent.system_id != server.system_id {
        Err("the server was restarted or replaced since the previous snapshot")
    } else if parent.timeline != server.timeline {
        Err("the server is on another timeline than the previous snapshot")
    } else if parent.data_checksums != server.check.has_checksums() {
        Err("data checksums were enabled or disabled since the previous snapshot")
    } else if server.position < parent.stop_lsn {
        Err("the server has had no checkpoint or restartpoint since the previous snapshot")
    } else {
        Ok(())
    }
}
