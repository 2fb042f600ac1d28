//! Wire conversions for restores of physical PostgreSQL backups. Agents' reports are truncated, because they are stored
//! in the catalog.

use super::{
    id, invalid,
    test_restore::{recovered, recovery_spec, wire_recovered, wire_recovery},
    truncate_chars,
};
use crate::{
    catalog::model::{
        ClusterRecovery, ClusterReport, ClusterRestoreSpec, DamagedBlock, ReplayedWal, RestoredTablespace,
        StartedServer,
    },
    error::Result,
};
use holdfast_core::limits::LISTED_PROBLEMS_MAX;
use holdfast_proto::v1;

/// Maximum length of a path or text in a report, in characters. Tablespace locations are shorter than this.
const TEXT_MAX: usize = 1024;

/// Parses a restore specification from a request.
///
/// # Errors
/// `Invalid` when the target is relative, the snapshot ID is malformed, or PostgreSQL recovery is requested without a
/// target.
pub fn cluster_restore_spec(wire: Option<v1::ClusterRestoreSpec>) -> Result<ClusterRestoreSpec> {
    let v1::ClusterRestoreSpec {
        snapshot,
        target,
        in_place,
        tablespaces,
        recovery,
        exclusive,
        action,
        accept_loss,
        no_space_check,
        start,
    } = wire.ok_or_else(|| invalid("the request does not specify what to restore"))?;
    if !target.starts_with('/') {
        return Err(invalid(format!("the target {target:?} is not an absolute path")));
    }
    Ok(ClusterRestoreSpec {
        snapshot: id(&snapshot)?,
        target,
        in_place,
        tablespaces,
        recovery: recovery.map(recovery_spec).transpose()?,
        exclusive,
        action,
        accept_loss,
        no_space_check,
        start,
    })
}

/// Converts a restore specification to its wire message.
#[must_use]
pub fn wire_cluster_restore(spec: &ClusterRestoreSpec) -> v1::ClusterRestoreSpec {
    let ClusterRestoreSpec {
        snapshot,
        target,
        in_place,
        tablespaces,
        recovery,
        exclusive,
        action,
        accept_loss,
        no_space_check,
        start,
    } = spec.clone();
    v1::ClusterRestoreSpec {
        snapshot: snapshot.as_bytes().to_vec().into(),
        target,
        in_place,
        tablespaces,
        recovery: recovery.map(wire_recovery),
        exclusive,
        action,
        accept_loss,
        no_space_check,
        start,
    }
}

/// Converts an agent's report, truncating its texts and lists.
#[must_use]
pub fn cluster_report(wire: v1::ClusterReport) -> ClusterReport {
    let v1::ClusterReport {
        dir,
        complete,
        system_id,
        server_version,
        tablespaces,
        wal_aside,
        recovery,
        server,
        damaged_count,
        damaged,
        replayed,
    } = wire;
    let tablespace = |v1::RestoredTablespace { oid, name, dir }| RestoredTablespace {
        oid,
        name: truncate_text(name),
        dir: truncate_text(dir),
    };
    let block = |v1::DamagedBlock { file, block }| DamagedBlock {
        file: truncate_text(file),
        block,
    };
    ClusterReport {
        dir: truncate_text(dir),
        complete,
        system_id,
        server_version: truncate_text(server_version),
        tablespaces: truncate_list(tablespaces, tablespace),
        wal_aside: truncate_text(wal_aside),
        recovery: recovery.map(cluster_recovery),
        server: server.map(
            |v1::StartedServer {
                 state,
                 recovered: recovery_end,
                 log,
             }| StartedServer {
                state: truncate_text(state),
                recovered: recovery_end.map(recovered),
                log: truncate_text(log),
            },
        ),
        damaged_count,
        damaged: truncate_list(damaged, block),
        replayed: replayed.map(|replayed| ReplayedWal {
            until: replayed.until,
            backup_started_at: replayed.backup_started_at,
            from_standby: replayed.from_standby,
        }),
    }
}

fn cluster_recovery(wire: v1::ClusterRecovery) -> ClusterRecovery {
    let v1::ClusterRecovery {
        timeline,
        reaches,
        wal_files,
        wal_bytes,
        missing,
        taken_over,
        left_aside,
    } = wire;
    ClusterRecovery {
        timeline,
        reaches: truncate_text(reaches),
        wal_files,
        wal_bytes,
        missing: truncate_text(missing),
        taken_over: truncate_list(taken_over, truncate_text),
        left_aside: truncate_list(left_aside, truncate_text),
    }
}

fn truncate_text(text: String) -> String {
    truncate_chars(text, TEXT_MAX)
}

fn truncate_list<T, U>(items: Vec<T>, convert: impl FnMut(T) -> U) -> Vec<U> {
    items.into_iter().take(LISTED_PROBLEMS_MAX).map(convert).collect()
}

/// Converts a report to its wire message.
#[must_use]
pub fn wire_cluster_report(report: &ClusterReport) -> v1::ClusterReport {
    let ClusterReport {
        dir,
        complete,
        system_id,
        server_version,
        tablespaces,
        wal_aside,
        recovery,
        server,
        damaged_count,
        damaged,
        replayed,
    } = report.clone();
    let tablespace = |RestoredTablespace { oid, name, dir }| v1::RestoredTablespace { oid, name, dir };
    let block = |DamagedBlock { file, block }| v1::DamagedBlock { file, block };
    v1::ClusterReport {
        dir,
        complete,
        system_id,
        server_version,
        tablespaces: tablespaces.into_iter().map(tablespace).collect(),
        wal_aside,
        recovery: recovery.map(wire_cluster_recovery),
        server: server.map(
            |StartedServer {
                 state,
                 recovered,
                 log,
             }| v1::StartedServer {
                state,
                recovered: recovered.map(wire_recovered),
                log,
            },
        ),
        damaged_count,
        damaged: damaged.into_iter().map(block).collect(),
        replayed: replayed.map(|replayed| v1::ReplayedWal {
            until: replayed.until,
            backup_started_at: replayed.backup_started_at,
            from_standby: replayed.from_standby,
        }),
    }
}

fn wire_cluster_recovery(recovery: ClusterRecovery) -> v1::ClusterRecovery {
    let ClusterRecovery {
        timeline,
        reaches,
        wal_files,
        wal_bytes,
        missing,
        taken_over,
        left_aside,
    } = recovery;
    v1::ClusterRecovery {
        timeline,
        reaches,
        wal_files,
        wal_bytes,
        missing,
        taken_over,
        left_aside,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_truncated_and_round_trip() {
        let long = "x".repeat(10_000);
        let block = v1::DamagedBlock {
            file: long.clone(),
            block: 7,
        };
        let wire = v1::ClusterReport {
            dir: long.clone(),
            complete: true,
            recovery: Some(v1::ClusterRecovery {
                left_aside: vec![long.clone(); 1000],
                ..v1::ClusterRecovery::default()
            }),
            server: Some(v1::StartedServer {
                state: "ready".into(),
                recovered: Some(v1::Recovered {
                    lsn: "0/5".into(),
                    timeline: 2,
                    last_commit_at: 0,
                    reason: long,
                }),
                log: "/srv/pg/log".into(),
            }),
            damaged_count: 5000,
            damaged: vec![block; 5000],
            ..v1::ClusterReport::default()
        };
        let report = cluster_report(wire);
        assert_eq!((report.dir.len(), report.damaged_count), (TEXT_MAX, 5000));
        assert_eq!(report.damaged.len(), LISTED_PROBLEMS_MAX);
        assert_eq!(
            report.recovery.as_ref().unwrap().left_aside.len(),
            LISTED_PROBLEMS_MAX
        );
        assert_eq!(cluster_report(wire_cluster_report(&report)), report);
    }

    #[test]
    fn requests_round_trip_and_relative_targets_are_refused() {
        let wire = v1::ClusterRestoreSpec {
            snapshot: vec![1; 16].into(),
            target: "/srv/pg".into(),
            in_place: true,
            tablespaces: vec!["fast=/srv/fast".into()],
            recovery: Some(v1::RecoverySpec {
                target: "xid".into(),
                value: "733".into(),
                timeline: "2".into(),
            }),
            exclusive: true,
            action: "pause".into(),
            accept_loss: true,
            no_space_check: true,
            start: true,
        };
        let spec = cluster_restore_spec(Some(wire.clone())).unwrap();
        assert_eq!(wire_cluster_restore(&spec), wire);
        let relative = v1::ClusterRestoreSpec {
            target: "pg".into(),
            ..wire
        };
        assert!(cluster_restore_spec(Some(relative)).is_err());
        assert!(cluster_restore_spec(None).is_err());
    }
}
