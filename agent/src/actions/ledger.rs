//! Records each job that must not run twice before it starts. The record outlasts restarts and catalog rollbacks.

use holdfast_core::{JobId, Result, fault};
use holdfast_engine::{blocking::blocking, job_context::JobContext};
use holdfast_net::durable;
use holdfast_proto::v1::{JobOffer, action_work::Action, job_offer::Work};
use std::{fs, path::Path};

/// The directory below `state_dir`, with one empty file per job.
const SUBDIR: &str = "started-actions";
/// Maximum number of records. Pruning older ones is safe, because any repeated offer of a job arrives long before this
/// many other jobs have run.
const RECORDS_MAX: usize = 4096;

/// Records the start of a job that changes the host. Fails if the job has started before, or if the record cannot be
/// written. Other jobs are ignored.
pub(crate) async fn record_start(context: &JobContext, offer: &JobOffer) -> Result<()> {
    let Some(Work::Action(work)) = &offer.work else {
        return Ok(());
    };
    if matches!(work.action, None | Some(Action::Check(_) | Action::Preflight(_))) {
        return Ok(());
    }
    let (dir, job) = (context.state.dir().join(SUBDIR), context.job);
    blocking(move || record(&dir, job)).await
}

fn record(dir: &Path, job: JobId) -> Result<()> {
    let path = dir.join(job.to_string());
    if path.try_exists().map_err(fault::io_at("inspect", &path))? {
        return Err(fault::denied(
            "this step has already started once on this host and is not repeated; check its effect, then retry or \
             skip it",
        ));
    }
    durable::create_private_dir(dir)?;
    prune(dir);
    Ok(durable::create(&path, b"", durable::PRIVATE_FILE)?)
}

/// Removes all but the newest `RECORDS_MAX` records, ignoring errors.
fn prune(dir: &Path) {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut records: Vec<_> = entries
        .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())))
        .collect();
    records.sort();
    for (_, path) in records.iter().rev().skip(RECORDS_MAX) {
        let _ = fs::remove_file(path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_starts_once_and_only_if_that_is_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let (records, job) = (dir.path().join(SUBDIR), JobId::generate());
        record(&records, job).unwrap();
        record(&records, JobId::generate()).unwrap();
        let error = record(&records, job).unwrap_err();
        assert!(error.to_string().contains("already started"), "{error}");
        fs::write(dir.path().join("file"), "").unwrap();
        assert!(record(&dir.path().join("file"), job).is_err());
    }
}
