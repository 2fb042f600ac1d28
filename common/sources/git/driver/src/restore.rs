//! Git snapshots: their settings and layout, and restores of repositories, single refs and bundles.

mod export;
mod files;
pub mod manifest;
mod program;
mod transfer;
mod unfinished;
mod work_copy;

pub use holdfast_git_spec::{KIND, Settings};
pub use program::Git;

use files::Site;
use holdfast_core::{ErrorKind, HasKind as _, escape, fault};
use holdfast_restore::{
    RestoreError, Result,
    owned_dir::Dir,
    restorer::{Report, RestoreJob, Restorer},
    target_dir,
};
use manifest::{Manifest, Repository};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use unfinished::Marker;
use work_copy::{Contents, WorkCopy};

/// Maximum number of failed repositories that an error lists.
const LISTED_FAILURES_MAX: usize = 5;

/// The [`Restorer`] for Git. Its fields are the options that a restore job may pass to an agent.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GitRestorer {
    /// Restore only this repository.
    pub repository: Option<String>,
    /// Restore only this ref of the repository, with its history.
    pub reference: Option<String>,
    /// Write a bundle instead of a repository.
    pub bundle: bool,
    /// Holds a copy of the repository for `reference` and `bundle`. It must come from the local host.
    #[serde(skip)]
    pub temporary_dir: Option<PathBuf>,
}

impl GitRestorer {
    fn run(&self, job: &mut RestoreJob<'_>, dry_run: bool) -> Result<Report> {
        let manifest = Manifest::read(job)?;
        let repository = self.repository.as_deref().map(|name| manifest.find(name));
        if job.options.in_place && self.bundle {
            return Err(unfinished::in_place_refused());
        }
        let temporary = self.temporary_dir.as_deref().ok_or(RestoreError::Invalid(
            "--ref and --bundle need temporary space; set `scratch` in agent.toml and reload the agent",
        ));
        let result = match (repository.transpose()?, self.reference.as_deref(), self.bundle) {
            (repository, None, false) => restore_repositories(job, &manifest, repository, dry_run),
            (Some(repository), reference, true) => {
                export::bundle(job, repository, reference, temporary?, dry_run)
            }
            (Some(repository), Some(reference), false) => {
                export::restore_ref(job, repository, reference, temporary?, dry_run)
            }
            (None, ..) => Err(RestoreError::Invalid("--ref and --bundle require --repository")),
        };
        result.map_err(|cause| match cause {
            RestoreError::Interrupted => error(
                ErrorKind::Interrupted,
                "the restore was interrupted; do not use any repository that it created",
            ),
            other => other,
        })
    }
}

impl Restorer for GitRestorer {
    fn plan(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        self.run(job, true)
    }

    fn execute(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        self.run(job, false)
    }

    fn test(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        let manifest = Manifest::read(job)?;
        let scratch = create_target(job)?;
        let (mut failures, mut notes) = (Vec::new(), Vec::new());
        let (complete, incomplete): (Vec<_>, Vec<_>) =
            (manifest.repositories.iter()).partition(|repository| repository.problem.is_none());
        for repository in &complete {
            match WorkCopy::create(job, repository, &scratch, Contents::All).and_then(|copy| copy.fsck()) {
                Ok(()) => {}
                Err(cause) if cause.kind() == ErrorKind::Corrupt => {
                    failures.push(describe(repository, cause))
                }
                Err(cause) => return Err(cause),
            }
        }
        failures.extend(problems(incomplete));
        if !failures.is_empty() {
            let total = manifest.repositories.len();
            let message = format!(
                "{} of {total} repositories failed: {}",
                failures.len(),
                list(&failures)
            );
            return Err(error(ErrorKind::Corrupt, message));
        }
        notes.extend(partial_note(job));
        notes.extend(manifest::partial_clones_note(&manifest.repositories));
        Ok(Report {
            summary: format!("{} passed git fsck", count_of_repositories(complete.len())),
            notes,
            counts: [("repositories", complete.len() as u64)].into(),
            ..Report::default()
        })
    }
}

/// Restores the files of all repositories, or of `only`. A marker file in the target shows that the restore is
/// unfinished, so that it can be resumed.
fn restore_repositories(
    job: &mut RestoreJob<'_>,
    manifest: &Manifest,
    only: Option<&Repository>,
    dry_run: bool,
) -> Result<Report> {
    let (base, paths) = match only {
        Some(repository) => (repository.top_level(), vec![repository.path.clone()]),
        None => (manifest.base.as_str(), manifest.roots.clone()),
    };
    // A repository includes those of its submodules.
    let selected: Vec<_> = (manifest.repositories.iter())
        .filter(|repository| only.is_none_or(|only| Path::new(&repository.path).starts_with(&only.path)))
        .collect();
    let marker = Marker::new(job, only.map(|repository| repository.path.as_str()));
    let resumes = marker.check_target(job)?;
    let mut notes = Vec::new();
    if dry_run {
        files::preview(job, base, &paths, &selected, resumes)?;
    } else {
        let target = create_target(job)?;
        marker.write(&target)?;
        let site = if resumes { Site::Resumed } else { Site::New };
        notes = files::restore(job, base, &paths, &selected, &target, site)
            .map_err(|cause| Marker::explain(&target, cause))?;
        notes.extend(Marker::remove(&target));
    }
    let verb = if dry_run { "would restore" } else { "restored" };
    let summary = format!(
        "{verb} {} to {}",
        count_of_repositories(selected.len()),
        job.dir.display()
    );
    let incomplete = problems(selected.iter().copied());
    if !incomplete.is_empty() {
        let message = format!(
            "{summary}, but the backup of {} was incomplete: {}; use an earlier snapshot, or check with git fsck",
            incomplete.len(),
            list(&incomplete)
        );
        return Err(error(ErrorKind::Partial, message));
    }
    if selected
        .iter()
        .any(|repository| !repository.alternates.is_empty())
    {
        notes.push(
            "objects borrowed through alternates are copied into each repository that uses them".into(),
        );
    }
    if selected
        .iter()
        .any(|repository| repository.top_level() != repository.path)
    {
        notes.push(
            "working trees are not backed up; run `git restore .` in each to check out its files".into(),
        );
    }
    if selected
        .iter()
        .any(|repository| Path::new(&repository.path).starts_with(manifest::REMOTES_DIR))
    {
        notes.push("a mirror of a remote lacks the server's configuration, hooks and hidden refs".into());
    }
    notes.extend(manifest::dependency_notes(&selected));
    if only.is_none() {
        notes.extend(partial_note(job));
    }
    Ok(Report {
        summary,
        notes,
        counts: [("repositories", selected.len() as u64)].into(),
        ..Report::default()
    })
}

fn open_target(job: &RestoreJob<'_>) -> Result<Option<Dir>> {
    let found = target_dir::open_existing(&job.dir, job.options.allowed.as_ref())?;
    let path = job.dir.clone();
    Ok(found.map(|fd| Dir { fd, path }))
}

fn create_target(job: &RestoreJob<'_>) -> Result<Dir> {
    Ok(Dir {
        fd: target_dir::make(&job.dir, target_dir::TRAVERSABLE, job.options.allowed.as_ref())?,
        path: job.dir.clone(),
    })
}

fn partial_note(job: &RestoreJob<'_>) -> Option<String> {
    let note = "the snapshot is partial, so repositories may be missing; see the backup job's problems";
    job.snapshot.root().clear.partial.then(|| note.into())
}

/// Describes the problem of each repository whose backup was incomplete.
fn problems<'r>(repositories: impl IntoIterator<Item = &'r Repository>) -> Vec<String> {
    let problem = |repository: &Repository| Some(describe(repository, escape(repository.problem.as_ref()?)));
    repositories.into_iter().filter_map(problem).collect()
}

fn describe(repository: &Repository, problem: impl std::fmt::Display) -> String {
    format!("{} ({problem})", escape(&repository.path))
}

/// Joins the first items with commas, and counts the rest.
fn list(items: &[String]) -> String {
    holdfast_restore::list_first(items, LISTED_FAILURES_MAX)
}

fn count_of_repositories(count: usize) -> String {
    format!(
        "{count} {}",
        if count == 1 { "repository" } else { "repositories" }
    )
}

fn error(kind: ErrorKind, message: impl Into<String>) -> RestoreError {
    RestoreError::from(fault::external(kind, message.into()))
}
