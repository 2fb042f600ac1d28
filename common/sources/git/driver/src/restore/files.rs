//! Restores Git repositories as plain files, without the `git` program.
//!
//! A repository may *borrow* objects from other object directories, its *alternates*. Borrowed objects are copied into
//! the restored repository, so that it is self-contained.

use super::{describe, error, manifest::Repository};
use holdfast_core::ErrorKind;
use holdfast_fs::open_below;
use holdfast_restore::{
    Layout, RestoreOptions, RestoreReport, Result,
    files::{self, Destination},
    owned_dir::Dir,
    plan::IfExists,
    restorer::RestoreJob,
    shown,
};
use rustix::fs::{self, Mode, OFlags};
use std::{
    os::unix::{ffi::OsStrExt as _, fs::fchown},
    path::Path,
};

/// The kind of directory that is restored to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Site {
    New,
    /// Has the files of an earlier attempt, which are replaced.
    Resumed,
    /// Is never used after a crash, so it is not synced.
    Temporary,
}

/// Restores `paths`, which contain `repositories`, so that `target` corresponds to `base`. Returns notes for the user.
pub(super) fn restore(
    job: &mut RestoreJob<'_>,
    base: &str,
    paths: &[String],
    repositories: &[&Repository],
    target: &Dir,
    site: Site,
) -> Result<Vec<String>> {
    let if_exists = (site == Site::Resumed).then_some(IfExists::Replace);
    let mut report = write(job, base, paths, target, site, if_exists)?;
    for repository in repositories
        .iter()
        .filter(|repository| !repository.alternates.is_empty())
    {
        match dissociate(job, repository, base, target, site) {
            Ok(added) => report.add(added),
            // If the backup of this repository was incomplete, the caller reports that. The error must not stop the
            // other repositories.
            Err(cause) if cause.is_local() && repository.problem.is_some() => {}
            Err(cause) if cause.is_local() => report.problems.add(problem(repository, &cause)),
            Err(cause) => return Err(cause),
        }
    }
    refuse_problems(&report)?;
    Ok(report.owners_in_doubt.iter().map(ToString::to_string).collect())
}

/// The dry run of [`restore`] to the job's directory.
pub(super) fn preview(
    job: &mut RestoreJob<'_>,
    base: &str,
    paths: &[String],
    repositories: &[&Repository],
    resumes: bool,
) -> Result<()> {
    let options = RestoreOptions {
        dry_run: true,
        ..options(job, base, paths, resumes.then_some(IfExists::Replace))
    };
    let destination = Destination::path(&job.dir).claimed();
    refuse_problems(&files::run(job.opener, &job.snapshot, &destination, &options)?)?;
    let complete = repositories
        .iter()
        .filter(|repository| repository.problem.is_none());
    let borrowed: Vec<String> = complete
        .flat_map(|repository| repository.alternates.clone())
        .collect();
    if borrowed.is_empty() {
        return Ok(());
    }
    job.check_stored(&borrowed)
}

/// Fails if any file could not be restored.
fn refuse_problems(report: &RestoreReport) -> Result<()> {
    if let Some(first) = report.problems.listed.first() {
        let message = format!(
            "{} files could not be restored, so the repositories that contain them are incomplete; the first is {}: {}",
            report.problems.count,
            shown(&first.path),
            first.reason
        );
        return Err(error(first.kind, message));
    }
    Ok(())
}

fn problem(repository: &Repository, cause: &holdfast_restore::RestoreError) -> holdfast_restore::Problems {
    let problems = holdfast_restore::report::ProblemList::default();
    problems.add_text(
        repository.path.clone().into(),
        ErrorKind::Io,
        describe(repository, cause),
    );
    problems.take()
}

/// Copies the borrowed objects into the repository and removes its alternates.
fn dissociate(
    job: &mut RestoreJob<'_>,
    repository: &Repository,
    base: &str,
    target: &Dir,
    site: Site,
) -> Result<RestoreReport> {
    let relative = Path::new(&repository.path).strip_prefix(base);
    let relative =
        relative.map_err(|_| error(ErrorKind::Corrupt, "a repository is outside the snapshot's roots"))?;
    let path = relative.join("objects");
    let flags = OFlags::RDONLY | OFlags::DIRECTORY;
    let objects = Dir {
        fd: open_below(&target.fd, path.as_os_str().as_bytes(), flags, Mode::empty())
            .map_err(target.error("open", &path.to_string_lossy()))?,
        path: target.path.join(path),
    };
    let mut old_names = objects.names()?;
    // An earlier attempt may have created directories without changing their owner, so a resumed restore treats all
    // directories as new.
    old_names.retain(|name| site != Site::Resumed || objects.open_dir(name).is_err());
    let mut report = RestoreReport::default();
    for alternate in &repository.alternates {
        report.add(write(job, alternate, &[], &objects, site, Some(IfExists::Keep))?);
    }
    // New directories have the owner of the repository that lent the objects, but this repository's owner must be able
    // to write to them.
    let stat = fs::fstat(&objects.fd).map_err(objects.error("read", ""))?;
    for name in objects.names()?.iter().filter(|name| !old_names.contains(name)) {
        let dir = objects.open_dir(name)?;
        fchown(&dir.fd, Some(stat.st_uid), Some(stat.st_gid))
            .map_err(dir.error("change the owner of", ""))?;
        fs::fchmod(&dir.fd, Mode::from_raw_mode(stat.st_mode))
            .map_err(dir.error("change the mode of", ""))?;
    }
    let info = objects.open_dir("info")?;
    info.remove("alternates")?;
    info.finish(None)?;
    Ok(report)
}

/// Runs the file restore of `paths` into `target`.
fn write(
    job: &mut RestoreJob<'_>,
    base: &str,
    paths: &[String],
    target: &Dir,
    site: Site,
    if_exists: Option<IfExists>,
) -> Result<RestoreReport> {
    let options = options(job, base, paths, if_exists);
    let handle = target.fd.try_clone().map_err(target.error("open", ""))?;
    let mut destination = Destination::handle(&target.path, handle).disposable(site == Site::Temporary);
    if options.if_exists == IfExists::Replace {
        destination = destination.claimed();
    }
    files::run(job.opener, &job.snapshot, &destination, &options)
}

/// The options for the file restore. With `if_exists`, the restore is in place.
fn options(
    job: &RestoreJob<'_>,
    base: &str,
    paths: &[String],
    if_exists: Option<IfExists>,
) -> RestoreOptions {
    RestoreOptions {
        paths: paths.iter().map(|path| path.clone().into()).collect(),
        layout: Layout::Below(base.into()),
        in_place: if_exists.is_some(),
        if_exists: if_exists.unwrap_or(IfExists::Replace),
        allowed: None,
        dry_run: false,
        ..job.options.clone()
    }
}
