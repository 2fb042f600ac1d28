//! The source kind `files`, which backs up directory trees and single files.

mod links;
mod live;
mod lost;

pub use lost::record_missing;

use crate::Driver;
use async_trait::async_trait;
use holdfast_core::{Result, SourceRef};
use holdfast_engine::{
    blocking::blocking,
    driver::AgentDriver,
    engine::{self, Outcome},
    job_context::JobContext,
    selection::Selection,
    sources::{
        Work, ancestors,
        interface::{Capture, SourceKind},
        items, unsupported,
        writer::{Pass, SnapshotWriter},
    },
};
use holdfast_proto::v1::{FilesSpec, Problem};
use holdfast_restore::shown;
use std::sync::{Arc, atomic::Ordering};

impl AgentDriver for Driver {
    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>> {
        let Work::Files(spec) = work else {
            return Err(unsupported(work.kind()));
        };
        Ok(Box::new(Files(spec)))
    }

    fn reads_trees(&self) -> bool {
        true
    }
}

struct Files(FilesSpec);

#[async_trait]
impl SourceKind for Files {
    async fn prepare(&self, context: &JobContext, _: &SourceRef) -> Result<Box<dyn Capture>> {
        let (spec, allow) = (self.0.clone(), context.config.allow.clone());
        // A directory that the administrator chose as `scratch` may hold other data, so only the default one is
        // excluded.
        let agent_dirs = [
            context.state.dir().to_owned(),
            holdfast_engine::config::default_scratch(context.state.dir()),
        ];
        let selection = blocking(move || Selection::open(&spec, &allow, &agent_dirs)).await?;
        Ok(Box::new(FilesCapture {
            selection: Arc::new(selection),
            notes: Vec::new(),
        }))
    }
}

struct FilesCapture {
    selection: Arc<Selection>,
    notes: Vec<String>,
}

#[async_trait]
impl Capture for FilesCapture {
    async fn read(&mut self, writer: &SnapshotWriter<'_>) -> Result<Outcome> {
        let mut outcome = read_trees(writer, &self.selection).await?;
        live::add_server_gaps(writer, &mut outcome).await?;
        let targets = links::uncovered(writer.context, &self.selection).await;
        let describe = |target: &Problem| {
            format!(
                "no source covers {}, which is {}",
                shown(&target.path),
                target.reason
            )
        };
        self.notes = targets.iter().map(describe).collect();
        outcome.mounts_left_out.splice(..0, targets);
        ancestors::record_ancestors(&mut outcome.trees);
        Ok(outcome)
    }

    fn notes(&self) -> Vec<String> {
        self.notes.clone()
    }

    /// The accounts of Holdfast's image have nothing to do with the files that are mounted in it.
    fn has_host_owners(&self) -> bool {
        std::env::var_os(holdfast_restore::CONTAINER_VARIABLE).is_none()
    }
}

/// Stores the selection, measures each root, and reports the roots that have lost most of their files.
pub async fn read_trees(writer: &SnapshotWriter<'_>, selection: &Arc<Selection>) -> Result<Outcome> {
    let stats = &writer.context.stats;
    let selection = &live::redirected(writer, selection).await?;
    items::reset(selection);
    let mut outcome = writer.files(Arc::clone(selection)).await?;
    let kept = items::take_kept(selection);
    if stats.files_vanished.load(Ordering::Relaxed) > 0 || selection.needs_second_pass() {
        items::reset(selection);
        outcome = rescan(writer, selection, outcome).await?;
    }
    let may_be_emptied = writer.session.ignores_anomalies;
    lost::report(writer.parent_trees(), &kept, may_be_emptied, &mut outcome, stats);
    live::add_mount_gaps(writer, &mut outcome).await?;
    outcome.inventory = Some(items::of_trees(selection, &outcome.trees, &kept));
    Ok(outcome)
}

/// Walks the selection again. A vanished file may have moved to a directory that was already read, and a database may
/// refer to files that were created there later.
async fn rescan(
    writer: &SnapshotWriter<'_>,
    selection: &Arc<Selection>,
    first_pass: Outcome,
) -> Result<Outcome> {
    let stats = &writer.context.stats;
    tracing::debug!("files vanished or databases changed during the backup; scanning again");
    // Keep the first pass's count of unchanged files. The second pass compares with the first, so it finds nearly
    // all files unchanged.
    let unchanged = stats.look_again();
    let mut outcome = writer
        .run(Pass::Repeat(first_pass.trees), Arc::clone(selection), None)
        .await?;
    stats.files_unchanged.store(unchanged, Ordering::Relaxed);
    // The second pass does not read the changed files again, so keep the measurements of the first.
    outcome.measures = first_pass.measures;
    outcome
        .file_counts
        .extend(first_pass.file_counts.into_iter().filter(|count| count.is_lost));
    for (path, reason) in first_pass.lost {
        engine::record_problem(stats, &mut outcome.problems, path, &reason);
    }
    Ok(outcome)
}
