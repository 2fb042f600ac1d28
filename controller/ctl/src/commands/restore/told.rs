//! What is said of a restored PostgreSQL cluster, and the exit code of it; the same whoever restored it.

use crate::{
    error::{Result, fault},
    output::count_of,
    rows::{ClusterReportRow, DamagedRow, RecoveryRow, ServerRow},
};
use holdfast_core::{ErrorKind, message};
use holdfast_restore::shown;

/// Damaged blocks that are printed one by one; JSON has all that are listed.
const DAMAGED_SHOWN: usize = 100;

/// Says on standard error what an operator must know, and how it ended.
pub(super) fn finish(cluster: &ClusterReportRow, problems: u64, dry_run: bool) -> Result<()> {
    tell_kept(cluster);
    let printable = |text: &str| shown(text.as_bytes());
    for DamagedRow { file, block } in cluster.damaged.iter().take(DAMAGED_SHOWN) {
        message!("DAMAGED {}: block {block}", printable(file));
    }
    let told = cluster.damaged.len().min(DAMAGED_SHOWN) as u64;
    if cluster.damaged_count > told {
        message!("DAMAGED and {} blocks more", cluster.damaged_count - told);
    }
    if problems > 0 {
        let what = format!(
            "{} could not be restored, so global/pg_control is not there and no server starts",
            count_of(problems, "path")
        );
        return Err(fault(ErrorKind::Partial, what).with_hint(
            "remove the cause, and run the same command with --in-place; or choose another snapshot",
        ));
    }
    if !dry_run && !cluster.complete {
        return Err(fault(ErrorKind::Internal, "the restore is not complete"));
    }
    if let Some(missing) = cluster
        .recovery
        .as_ref()
        .and_then(|recovery| recovery.missing.as_ref())
    {
        message!(
            "warning: WAL is not archived from there on: {missing}. If the target lies behind it after all, the server says so \
             and ends"
        );
    }
    if let Some(ServerRow {
        state,
        timeline,
        lsn,
        reason,
        log,
    }) = &cluster.server
    {
        let how = match state.as_str() {
            "ready" => "takes writes",
            "stopped" => "has stopped at its target",
            _ => {
                "answers queries while it replays, and waits where its WAL or its target ends (at a target, pg_is_wal_replay_paused() tells when)"
            }
        };
        let why = reason
            .as_ref()
            .map(|reason| format!(" ({})", printable(reason)))
            .unwrap_or_default();
        message!("the server {how}: timeline {timeline}, recovered to {lsn}{why}; its output is in {log}");
    } else if let Some(recovery) = &cluster.recovery
        && cluster.complete
    {
        message!(
            "note: the server recovers along timeline {} when it starts; {} files of WAL are in pg_wal",
            recovery.timeline,
            recovery.wal_files
        );
    }
    if cluster.complete && cluster.is_standby {
        message!(
            "note: the standby keeps its origin's archive_command and subscriptions, and uses them once it is promoted: its host needs an \
             agent that is a member of the source. Before you promote it only for a test, set archive_mode = off and \
             max_logical_replication_workers = 0, and restart it"
        );
    } else if cluster.complete {
        message!(
            "note: the restored cluster archives no WAL and its subscriptions get nothing, so that it takes nothing from the one it came \
             from (postgresql.auto.conf); if it takes that one's place: ALTER SYSTEM SET archive_mode = on, ALTER SYSTEM RESET \
             max_logical_replication_workers, a restart, and a backup"
        );
    }
    match cluster.damaged_count {
        0 => Ok(()),
        count => Err(fault(
            ErrorKind::Partial,
            format!(
                "everything was restored, but {count} blocks had wrong checksums in the cluster itself when it was \
                 backed up"
            ),
        )
        .with_hint("pg_amcheck shows what they concern; an older snapshot may have them whole")),
    }
}

/// Says what is kept of the cluster that was replaced, however the restore ended.
pub(super) fn tell_kept(cluster: &ClusterReportRow) {
    if let Some(path) = &cluster.wal_aside {
        message!("note: the WAL that lay there before is kept in {path}; remove it when you do not need it");
    }
    if let Some(recovery) = &cluster.recovery {
        tell_wal(recovery, cluster.wal_aside.as_deref());
    }
}

/// Says what the archive lacks of the cluster that was replaced.
fn tell_wal(recovery: &RecoveryRow, aside: Option<&str>) {
    let place = aside.unwrap_or("its pg_wal, aside");
    if !recovery.taken_over.is_empty() {
        message!(
            "note: WAL that is archived nowhere was taken over from the cluster that lay there: {}; until the next backup of \
             what it recovers to, it is only here and in {place}, or in what an earlier restore put aside",
            recovery.taken_over.join(", ")
        );
    }
    if !recovery.left_aside.is_empty() {
        message!(
            "warning: WAL of the cluster that lay there is archived nowhere and no part of this recovery: {}; it is only in \
             {place}",
            recovery.left_aside.join(", ")
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_proto::v1;

    fn cluster(complete: bool, damaged_count: u64) -> ClusterReportRow {
        let damaged = v1::DamagedBlock {
            file: "data/base/5/1\n".into(),
            block: 3,
        };
        v1::ClusterReport {
            complete,
            damaged_count,
            damaged: vec![damaged],
            ..v1::ClusterReport::default()
        }
        .into()
    }

    #[test]
    fn damage_and_gaps_exit_with_3() {
        assert!(finish(&cluster(true, 0), 0, false).is_ok());
        assert!(finish(&cluster(false, 0), 0, true).is_ok());
        let damaged = finish(&cluster(true, 4), 0, false).unwrap_err();
        assert_eq!(damaged.kind.exit_code(), 3);
        assert!(damaged.message.contains("4 blocks"), "{damaged}");
        let gaps = finish(&cluster(false, 0), 2, false).unwrap_err();
        assert_eq!(gaps.kind.exit_code(), 3);
        assert!(gaps.message.contains("no server starts"), "{gaps}");
        let unfinished = finish(&cluster(false, 0), 0, false).unwrap_err();
        assert_ne!(unfinished.kind.exit_code(), 0);
    }
}
