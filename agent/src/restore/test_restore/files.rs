//! The test restore of a file snapshot: restores all of it into the scratch directory, reads it back and compares it.

use super::databases;
use crate::kinds;
use holdfast_core::{Code, Fault, Result, count_of, fault};
use holdfast_engine::{
    job_context::JobContext,
    restore::describe_problems,
    restore_job::{self, restore_stats},
    test_restore::{
        findings::Findings,
        headroom,
        scratch::{PRIVATE_DIR, Scratch, millis_since},
        verdict,
    },
};
use holdfast_proto::v1::{JobResult, TestReport};
use holdfast_restore::{
    AllowedTargets, Owners, Problems, Progress, RestoreOptions, Snapshot, read_back, restore, shown,
};
use std::{
    fs::{DirBuilder, File},
    os::unix::fs::DirBuilderExt as _,
    path::PathBuf,
    sync::Arc,
    time::Instant,
};

/// The restore target inside the private directory. It cannot be private itself, because a backup of `/` restores the
/// mode of `/` onto it.
pub(super) const TARGET_DIR: &str = "root";
/// Space that is left free for the host's other work.
const SPARE_BYTES: u64 = 256 << 20;
/// Space that the last block of a file may waste.
const BLOCK_BYTES: u64 = 4096;

/// Restores and compares a snapshot. The caller removes the restored files.
pub(super) async fn run(context: &JobContext, snapshot: &Snapshot, scratch: &Scratch) -> Result<JobResult> {
    check_space(snapshot, scratch)?;
    let target = make_target(scratch)?;
    let progress = Arc::new(Progress::default());
    let options = RestoreOptions {
        owners: Owners::ByNumber,
        allowed: Some(AllowedTargets::new(&[scratch.real_path()?])),
        ..restore_job::options(context, &progress, false)
    };
    let (mut report, mut findings) = (TestReport::default(), Findings::default());
    let (restored, restore_ms) = tokio::select! {
        restored = scratch.time_restore(restore(snapshot, &target, options)) => restored,
        never = restore_job::track_progress(context, &progress) => match never {},
    };
    let restored = match restored {
        Err(error) if verdict::is_snapshot_fault(&error) => {
            return Ok(verdict::failed(report, findings, &error));
        }
        restored => restored.map_err(without_hint)?,
    };
    (report.bytes, report.restore_ms) = (restored.bytes, restore_ms);
    let result = if restored.problems.count > 0 {
        verdict::incomplete(report, findings, &describe_problems(&restored))
    } else {
        let started = Instant::now();
        let dir = File::open(&target).map_err(fault::io_at("open a directory in", scratch.path()))?;
        let differences = read_back(snapshot, dir, Arc::clone(&context.cancel)).await?;
        report.check_ms = millis_since(started);
        add_differences(&mut findings, differences);
        findings.checked(
            "compare",
            0,
            format!(
                "read back {}, {} and {}",
                count_of(restored.files, "file"),
                count_of(restored.dirs, "directory"),
                count_of(restored.symlinks, "link")
            ),
        );
        if snapshot.root().clear.partial {
            report
                .notes
                .push("the snapshot is partial: it lacks the paths that the backup could not read".into());
        }
        databases::check(context, &target).await?.record(&mut findings);
        verdict::completed(report, findings)
    };
    Ok(JobResult {
        stats: Some(restore_stats(&restored)),
        ..result
    })
}

/// Restores the trees of a snapshot that hold applications' files, and checks the SQLite databases in them.
pub(super) async fn check_trees(
    context: &JobContext,
    snapshot: &Snapshot,
    scratch: &Scratch,
    findings: &mut Findings,
) -> Result<()> {
    let Some(prefix) = kinds::driver_of(snapshot).and_then(|driver| driver.tested_trees()) else {
        return Ok(());
    };
    let paths = snapshot.root().sealed.trees.iter().map(|tree| tree.path.clone());
    let paths: Vec<_> = paths.filter(|path| path.starts_with(prefix.as_bytes())).collect();
    if paths.is_empty() {
        return Ok(());
    }
    let target = make_target(scratch)?;
    let options = RestoreOptions {
        paths,
        owners: Owners::ByNumber,
        allowed: Some(AllowedTargets::new(&[scratch.real_path()?])),
        ..restore_job::options(context, &Arc::default(), false)
    };
    let restored = restore(snapshot, &target, options).await.map_err(without_hint)?;
    if restored.problems.count > 0 {
        findings.not_run("sqlite", describe_problems(&restored));
        return Ok(());
    }
    databases::check(context, &target).await?.record(findings);
    Ok(())
}

/// Creates the private directory and returns the path of the restore's target in it.
pub(super) fn make_target(scratch: &Scratch) -> Result<PathBuf> {
    let private = scratch.fd_path().join(PRIVATE_DIR);
    DirBuilder::new()
        .mode(0o700)
        .create(&private)
        .map_err(fault::io_at("create a directory in", scratch.path()))?;
    Ok(private.join(TARGET_DIR))
}

fn add_differences(findings: &mut Findings, differences: Problems) {
    findings.add_unlisted(differences.count - differences.listed.len() as u64);
    for difference in differences.listed {
        findings.add_coded(
            Code::TestHost,
            shown(&difference.path),
            difference.reason,
            "check the disk and the file system of `scratch` in agent.toml",
        );
    }
}

/// Fails with `NoSpace` unless the restored snapshot fits into the scratch directory.
pub(super) fn check_space(snapshot: &Snapshot, scratch: &Scratch) -> Result<()> {
    let need = headroom::restored_bytes(snapshot, BLOCK_BYTES).saturating_add(SPARE_BYTES);
    headroom::check_space(need, scratch)
}

/// The hints of a restore advise options that a test does not have.
fn without_hint(error: holdfast_restore::RestoreError) -> Fault {
    Fault {
        hint: None,
        ..error.into()
    }
}
