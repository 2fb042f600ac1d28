//! Converts the results of a cluster restore to protocol messages, so that every caller reports them in the same form.

use super::{Backup, DamagedBlock, PostgresReport, RecoveryPath, ServerState, Started};
use holdfast_proto::v1;

impl PostgresReport {
    /// Summarises the restore for the operator. File counts and problems are not included.
    pub fn told(&self, backup: &Backup) -> v1::ClusterReport {
        let Self {
            report: _,
            notes: _,
            missing: _,
            made_elsewhere: _,
            complete,
            plan,
            wal_aside,
            way,
            last_commit_at,
            deferred_bytes,
        } = self;
        let manifest = &backup.manifest;
        let tablespaces = plan.tablespaces.iter().map(|target| v1::RestoredTablespace {
            oid: target.oid,
            name: target.name.clone(),
            dir: target.dir.display().to_string(),
        });
        let damaged = manifest
            .damaged
            .iter()
            .map(|DamagedBlock { file, block }| v1::DamagedBlock {
                file: file.clone(),
                block: *block,
            });
        v1::ClusterReport {
            dir: plan.dir.display().to_string(),
            complete: *complete,
            system_id: manifest.system_id.0,
            server_version: manifest.server_version.clone(),
            tablespaces: tablespaces.collect(),
            wal_aside: wal_aside
                .as_ref()
                .map_or_else(String::new, |path| path.display().to_string()),
            recovery: way.as_ref().map(v1::ClusterRecovery::from),
            server: None,
            damaged_count: manifest.damaged_count,
            deferred_bytes: *deferred_bytes,
            damaged: damaged.collect(),
            // `until` is the latest time up to which the restored cluster is known to have every commit.
            replayed: complete.then(|| v1::ReplayedWal {
                until: last_commit_at
                    .unwrap_or_else(|| backup.checkpoint_at())
                    .max(way.as_ref().and_then(|way| way.complete_at).unwrap_or(0)),
                backup_started_at: manifest.started_at_ms,
                from_standby: backup.is_of_standby,
            }),
        }
    }
}

impl From<&RecoveryPath> for v1::ClusterRecovery {
    fn from(path: &RecoveryPath) -> Self {
        Self {
            timeline: path.timeline.get(),
            reaches: path.reaches.map_or_else(String::new, |last| last.to_string()),
            wal_files: path.files.len() as u64,
            wal_bytes: path.bytes,
            missing: path.missing.clone().unwrap_or_default(),
            taken_over: path.taken_over.named(),
            left_aside: path.left_aside.named(),
        }
    }
}

impl From<Started> for v1::StartedServer {
    fn from(started: Started) -> Self {
        let Started {
            state,
            timeline,
            lsn,
            reason,
            log,
        } = started;
        let state = match state {
            ServerState::Ready => "ready",
            ServerState::Reading => "reading",
            ServerState::Stopped => "stopped",
        };
        Self {
            state: state.into(),
            recovered: Some(v1::Recovered {
                lsn: lsn.to_string(),
                timeline: timeline.get(),
                last_commit_at: 0,
                reason: reason.unwrap_or_default(),
            }),
            log: log.display().to_string(),
        }
    }
}
