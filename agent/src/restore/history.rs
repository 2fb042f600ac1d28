//! Remembers what this host has restored. `protect recovered` allows the agent to read only such data, whatever the
//! controllers claim.
//!
//! A restore may run in the restore service, which reports its paths and volumes as findings. The agent records them,
//! and removes them from the result.

use holdfast_core::{Code, Result, fault};
use holdfast_driver_volumes::restore::RecordedSelection;
use holdfast_engine::{blocking::blocking, job_context::JobContext, sources};
use holdfast_net::durable;
use holdfast_proto::{
    job_state,
    v1::{CheckFinding, JobOffer, JobResult, RestoreSpec, job_offer::Work},
};
use holdfast_restore::Snapshot;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

const FILE: &str = "restored.json";
/// Maximum size of the file.
const FILE_MAX: usize = 16 << 20;
/// Maximum number of restores that are remembered. A step of a plan has at most 64.
const RESTORES_MAX: usize = 256;

/// Serialises the updates of the file.
static LOCK: Mutex<()> = Mutex::new(());

/// The newest restore of a source to one target.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Restored {
    /// The source, as `AGENT/NAME`.
    pub source: String,
    /// A directory, or a section of `agent.toml`.
    pub target: String,
    /// The paths or volumes that hold restored data.
    pub items: Vec<String>,
    /// For volumes, how the source selected them.
    #[serde(default)]
    pub selection: Option<RecordedSelection>,
}

/// Reads the remembered restores, oldest first.
pub(crate) fn read(state_dir: &Path) -> Result<Vec<Restored>> {
    let file = state_dir.join(FILE);
    if !file.exists() {
        return Ok(Vec::new());
    }
    serde_json::from_slice(&durable::read(&file, FILE_MAX)?)
        .map_err(|error| fault::invalid(format!("{}: {error}", file.display())))
}

/// Records a job if it is a restore that has changed its target.
pub(crate) async fn record(context: &JobContext, offer: &JobOffer, mut result: JobResult) -> JobResult {
    let mut take = |code: Code| -> Vec<String> {
        let taken = result.findings.extract_if(.., |finding| finding.code() == code);
        taken.map(|finding| finding.why).collect()
    };
    let (mut items, selection) = (take(Code::RestoredItem), take(Code::RestoredSelection).pop());
    let target = match &offer.work {
        Some(Work::Restore(spec)) if !items.is_empty() => &spec.target,
        Some(Work::ClusterRestore(spec)) => &spec.target,
        Some(Work::SourceRestore(spec)) if !spec.dry_run => &spec.target,
        _ => return result,
    };
    let Some(source) = offer
        .source
        .as_ref()
        .filter(|_| result.state == job_state::SUCCEEDED)
    else {
        return result;
    };
    if items.is_empty() && target.starts_with('/') {
        items.push(target.clone());
    }
    let restored = Restored {
        source: format!("{}/{}", source.agent, source.source),
        target: target.clone(),
        items,
        selection: selection.and_then(|json| serde_json::from_str(&json).ok()),
    };
    let state_dir = context.config.state_dir.clone();
    if let Err(error) = blocking(move || append(&state_dir, restored)).await {
        tracing::warn!(%error, "cannot record this restore, so `protect recovered` will not accept its data");
    }
    result
}

/// The findings for the paths that a restore of files has written. An existing target may hold other files too.
pub(super) fn paths(snapshot: &Snapshot, spec: &RestoreSpec) -> Vec<CheckFinding> {
    let options = spec.options.clone().unwrap_or_default();
    if options.dry_run {
        return Vec::new();
    }
    if !spec.in_place {
        return items(vec![spec.target.clone()]);
    }
    let (target, prefix) = (
        Path::new(&spec.target),
        Path::new("/").join(&options.strip_prefix),
    );
    let trees = snapshot.root().sealed.trees.iter();
    let mut selected: Vec<PathBuf> = trees
        .map(|tree| String::from_utf8_lossy(&tree.path).into_owned().into())
        .collect();
    if !spec.paths.is_empty() {
        let both = |root: &PathBuf| {
            Vec::from_iter(spec.paths.iter().filter_map(|path| inner(root, Path::new(path))))
        };
        selected = selected.iter().flat_map(both).collect();
    }
    let written = selected.iter().filter_map(|path| {
        let path = inner(path, &prefix)?;
        Some(
            target
                .join(path.strip_prefix(&prefix).ok()?)
                .to_string_lossy()
                .into(),
        )
    });
    items(written.collect())
}

fn items(names: Vec<String>) -> Vec<CheckFinding> {
    sources::findings(Code::RestoredItem, names).collect()
}

/// The deeper of two paths, if one contains the other.
fn inner(a: &Path, b: &Path) -> Option<PathBuf> {
    let mut pairs = [(a, b), (b, a)].into_iter();
    pairs
        .find(|(inner, outer)| inner.starts_with(outer))
        .map(|(inner, _)| inner.into())
}

fn append(state_dir: &Path, restored: Restored) -> Result<()> {
    let _guard = LOCK.lock();
    let mut all = read(state_dir).unwrap_or_default();
    all.retain(|old| (&old.source, &old.target) != (&restored.source, &restored.target));
    all.push(restored);
    let bytes =
        serde_json::to_vec(&all[all.len().saturating_sub(RESTORES_MAX)..]).map_err(fault::internal)?;
    Ok(durable::write(
        &state_dir.join(FILE),
        &bytes,
        durable::PRIVATE_FILE,
    )?)
}
