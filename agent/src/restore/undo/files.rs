//! The job that undoes a deletion of files.

use crate::kinds;
use holdfast_core::{Code, Result, SnapshotId, SourceRef, count_of, fault};
use holdfast_engine::{
    job_context::JobContext,
    restore::{describe_problems, privileges_finding},
    restore_job,
    sources::findings,
};
use holdfast_job::undo::Deletion;
use holdfast_proto::v1::JobResult;
use holdfast_restore::{Progress, RestoreOptions, Snapshot, shown, undo::files::Lost};
use std::{os::unix::ffi::OsStrExt as _, path::Path, sync::Arc};

/// Maximum numbers of restored and of recreated paths that are reported. The controllers see them, and keep 16 findings.
const LISTED_RESTORED_MAX: usize = 3;
const LISTED_RECREATED_MAX: usize = 8;

/// Restores the files to their original paths, which must be in `restore_targets`.
pub(crate) async fn run(
    context: &JobContext,
    source: &SourceRef,
    deletion: &Deletion,
    commit: bool,
) -> Result<JobResult> {
    let snapshot = open(context, source, deletion.snapshots[0]).await?;
    let next = open(context, source, deletion.snapshots[1]).await?;
    let mut lost = Lost::between(&snapshot, &next).await?;
    for [before, after] in &deletion.deleted_again {
        let (before, after) = (
            open(context, source, *before).await?,
            open(context, source, *after).await?,
        );
        lost.omit_deleted(&before, &after).await?;
    }
    // The audit log and an approval name the target.
    let common_dir = lost.common_dir().map(|dir| shown(dir.as_os_str().as_bytes()));
    if common_dir.is_some_and(|dir| !Path::new(&dir).starts_with(&deletion.directory)) {
        return Err(fault::invalid("the deleted files are not below the job's target"));
    }
    let progress = Arc::new(Progress::default());
    let options = RestoreOptions {
        allowed: Some(restore_job::allowed_targets(context)),
        unprivileged: !kinds::restores_privileges(context, &snapshot),
        ..restore_job::options(context, &progress, !commit)
    };
    let mut undone = tokio::select! {
        undone = lost.restore(&snapshot, options) => undone?,
        never = restore_job::track_progress(context, &progress) => match never {},
    };
    let (report, orphaned) = (&undone.report, &undone.orphaned);
    let counts = [
        report.files + report.symlinks + report.others,
        undone.same,
        undone.recreated.count + orphaned.count,
    ];
    let notes = [
        orphaned.listed.first().map(|path| {
            format!(
                "not restored: {} whose -wal or -journal file still exists and may hold later changes, such as {path}; \
                 stop the application, move those files away, and repeat the command",
                count_of(orphaned.count, "SQLite database")
            )
        }),
        privileges_finding(report).map(|finding| finding.why),
        report.owners_in_doubt.first().map(ToString::to_string),
    ];
    undone.examples.truncate(LISTED_RESTORED_MAX);
    undone.recreated.listed.truncate(LISTED_RECREATED_MAX);
    Ok(JobResult {
        snapshot: deletion.snapshots[0].as_bytes().to_vec().into(),
        stats: Some(restore_job::restore_stats(report)),
        findings: findings(Code::UndoCounts, vec![format!("{counts:?}")])
            .chain(findings(Code::Note, notes.into_iter().flatten().collect()))
            .chain(findings(Code::UndoRestored, undone.examples))
            .chain(findings(Code::UndoRecreated, undone.recreated.listed))
            .collect(),
        ..restore_job::completed_result((report.problems.count > 0).then(|| describe_problems(report)))
    })
}

async fn open(context: &JobContext, source: &SourceRef, id: SnapshotId) -> Result<Snapshot> {
    let opened = restore_job::open(context, id).await?;
    opened.check_source(source)?;
    if opened.snapshot.root().sealed.source_kind().is_some() {
        return Err(fault::invalid("only a file source can be undone on an agent"));
    }
    Ok(opened.snapshot)
}
