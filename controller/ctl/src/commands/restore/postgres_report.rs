//! Describes a restored PostgreSQL cluster and determines the exit code, for local and agent restores alike.

use crate::{
    output::count_of,
    rows::{ClusterReportRow, DamagedBlock, RecoveryRow, ServerRow},
};
use holdfast_core::{ErrorKind, Fault, Result, fault::internal};
use holdfast_driver_postgres::restore::RETURN_TO_PRODUCTION;
use holdfast_restore::shown;

/// Maximum number of damaged blocks in text output. JSON has every block that the report lists.
const DAMAGED_SHOWN: usize = 100;

/// Prints the description on standard error and returns the outcome.
pub(super) fn finish(cluster: &ClusterReportRow, failed_paths: u64, dry_run: bool) -> Result<()> {
    let mut lines = Vec::new();
    let outcome = describe(cluster, failed_paths, dry_run, &mut lines);
    crate::report::lines(&lines);
    outcome
}

/// Appends the notes and warnings for the operator to `lines`, and returns the outcome. `failed_paths` is the number of
/// paths that could not be restored.
pub(super) fn describe(
    cluster: &ClusterReportRow,
    failed_paths: u64,
    dry_run: bool,
    lines: &mut Vec<String>,
) -> Result<()> {
    describe_preserved_wal(cluster, lines);
    describe_damaged_blocks(cluster, lines);
    if failed_paths > 0 {
        let message = format!(
            "{} could not be restored, so global/pg_control was not written and the server cannot start",
            count_of(failed_paths, "path")
        );
        return Err(Fault::new(ErrorKind::Partial, message)
            .with_hint("fix the cause and repeat the command with --in-place, or choose another snapshot"));
    }
    if !dry_run && !cluster.complete {
        return Err(internal("the restore is incomplete"));
    }
    describe_recovery(cluster, lines);
    if cluster.complete {
        describe_archiving(cluster, lines);
    }
    match cluster.damaged_count {
        0 => Ok(()),
        count => Err(Fault::new(
            ErrorKind::Partial,
            format!(
                "everything was restored, but {} already had checksum errors in the cluster when it was backed up", count_of(count, "block")
            ),
        )
        .with_hint("use pg_amcheck to find the affected relations; an older snapshot may contain intact copies")),
    }
}

fn printable(text: &str) -> String {
    shown(text.as_bytes())
}

/// Lists the blocks that had checksum errors when they were backed up.
fn describe_damaged_blocks(cluster: &ClusterReportRow, lines: &mut Vec<String>) {
    for DamagedBlock { file, block } in cluster.damaged.iter().take(DAMAGED_SHOWN) {
        lines.push(format!("DAMAGED {}: block {block}", printable(file)));
    }
    let printed = cluster.damaged.len().min(DAMAGED_SHOWN) as u64;
    if cluster.damaged_count > printed {
        lines.push(format!(
            "DAMAGED and {}",
            count_of(cluster.damaged_count - printed, "more block")
        ));
    }
}

/// Reports how far the server has replayed WAL or, if it was not started, what it will replay.
fn describe_recovery(cluster: &ClusterReportRow, lines: &mut Vec<String>) {
    if let Some(missing) = cluster
        .recovery
        .as_ref()
        .and_then(|recovery| recovery.missing.as_ref())
    {
        lines.push(format!(
            "warning: later WAL is not archived: {missing}. If the target turns out to be beyond that point, the \
             server reports an error and exits"
        ));
    }
    if let Some(ServerRow {
        state,
        timeline,
        lsn,
        reason,
        log,
    }) = &cluster.server
    {
        // While a server is in recovery, its control file gives only a lower bound of the position.
        let (server_state, progress) = match state.as_str() {
            "ready" => ("accepts writes", "recovered to"),
            "stopped" => ("has stopped at its target", "recovered to"),
            _ if reason.is_some() => ("accepts read-only queries", "recovered at least to"),
            _ => (
                "accepts read-only queries while it replays WAL, and waits at the end of the WAL or at its \
                 target (pg_is_wal_replay_paused() shows when the target is reached)",
                "recovered at least to",
            ),
        };
        let stop_reason = reason
            .as_ref()
            .map(|reason| format!(" ({})", printable(reason)))
            .unwrap_or_default();
        lines.push(format!(
            "the server {server_state}: timeline {timeline}, {progress} {lsn}{stop_reason}; its output is in {log}"
        ));
    } else if let Some(recovery) = &cluster.recovery
        && cluster.complete
    {
        lines.push(format!(
            "note: the server recovers along timeline {} when it starts; pg_wal contains {}",
            recovery.timeline,
            count_of(recovery.wal_files, "WAL file")
        ));
    }
}

/// Explains whether the restored cluster archives WAL and runs subscriptions, which could interfere with the original.
fn describe_archiving(cluster: &ClusterReportRow, lines: &mut Vec<String>) {
    if cluster.is_standby {
        lines.push("note: the standby keeps the original server's archive_command and subscriptions, and uses them once \
             it is promoted, so its host needs an agent that is a member of the source. Before promoting it for \
             a test, set archive_mode = off and max_logical_replication_workers = 0, and restart it".into());
    } else if !cluster.is_production {
        lines.push(format!(
            "note: this is an isolated copy, without archiving and subscriptions. A server that Holdfast starts cannot open \
             connections; {RETURN_TO_PRODUCTION}"
));
    }
}

/// Reports the WAL that was preserved from the replaced cluster. This applies whether or not the restore succeeded.
pub(super) fn describe_preserved_wal(cluster: &ClusterReportRow, lines: &mut Vec<String>) {
    if let Some(path) = &cluster.wal_aside {
        lines.push(format!(
            "note: the previous WAL was moved to {path}; remove it when you no longer need it"
        ));
    }
    if let Some(recovery) = &cluster.recovery {
        describe_unarchived_wal(recovery, cluster.wal_aside.as_deref(), lines);
    }
}

/// Reports WAL of the replaced cluster that is missing from the archive. `taken_over` lists the WAL files that the
/// recovery uses, and `left_aside` those that it does not.
fn describe_unarchived_wal(recovery: &RecoveryRow, preserved_dir: Option<&str>, lines: &mut Vec<String>) {
    let location = preserved_dir.unwrap_or("its preserved pg_wal");
    if !recovery.taken_over.is_empty() {
        lines.push(format!(
            "note: using unarchived WAL from the replaced cluster: {}; until the recovered cluster is backed up, \
             this WAL exists only here and in {location}, or in a directory preserved by an earlier restore",
            recovery.taken_over.join(", ")
        ));
    }
    if !recovery.left_aside.is_empty() {
        lines.push(format!(
            "warning: the replaced cluster has unarchived WAL that this recovery does not use: {}; it exists \
             only in {location}",
            recovery.left_aside.join(", ")
        ));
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
    fn damaged_blocks_and_failed_paths_exit_as_partial() {
        assert!(finish(&cluster(true, 0), 0, false).is_ok());
        assert!(finish(&cluster(false, 0), 0, true).is_ok());
        let damaged = finish(&cluster(true, 4), 0, false).unwrap_err();
        assert_eq!(damaged.kind.exit_code(), 3);
        assert!(damaged.message.contains("4 blocks"), "{damaged}");
        let partial = finish(&cluster(false, 0), 2, false).unwrap_err();
        assert_eq!(partial.kind.exit_code(), 3);
        assert!(partial.message.contains("the server cannot start"), "{partial}");
        let unfinished = finish(&cluster(false, 0), 0, false).unwrap_err();
        assert_ne!(unfinished.kind.exit_code(), 0);
    }
}
