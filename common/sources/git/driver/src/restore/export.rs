//! Restores one ref into a repository, or writes a bundle.
//!
//! Both run Git on a [`WorkCopy`] in a temporary directory. For an existing target, the copy starts without objects.

use super::{
    create_target, error,
    manifest::Repository,
    open_target, problems,
    program::Git,
    transfer::{Ref, Transfer, resolve_ref},
    unfinished::require_empty_target,
    work_copy::{Cleanup, Contents, WorkCopy},
};
use holdfast_core::{ErrorKind, escape};
use holdfast_restore::{
    RestoreError, Result,
    error::io_error,
    owned_dir::Dir,
    restorer::{Report, RestoreJob},
};
use rustix::fs::{self, RenameFlags};
use std::path::Path;

/// Writes `NAME.bundle` in the target, with one ref or all refs.
pub(super) fn bundle(
    job: &mut RestoreJob<'_>,
    repository: &Repository,
    name: Option<&str>,
    temporary_path: &Path,
    dry_run: bool,
) -> Result<Report> {
    let stem = Path::new(repository.top_level())
        .file_name()
        .unwrap_or("repository".as_ref());
    let file_name = format!("{}.bundle", stem.to_string_lossy().trim_end_matches(".git"));
    let path = escape(&job.dir.join(&file_name).to_string_lossy());
    if open_target(job)?.is_some_and(|dir| dir.contains(&file_name)) {
        return Err(error(ErrorKind::Conflict, format!("{path} already exists")));
    }
    let mut notes = check_source(job, repository)?;
    if dry_run {
        return Ok(report(format!("would write {path}"), notes));
    }
    let temporary = open_temporary(temporary_path)?;
    let copy = WorkCopy::create(job, repository, &temporary, Contents::History)?;
    let selected = name.map(|name| find_ref(&copy.git, name)).transpose()?;
    if copy.git.run(&["for-each-ref", "--count=1"])?.is_empty() {
        return Err(RestoreError::Invalid(
            "the repository has no refs, and a bundle cannot be empty",
        ));
    }
    let target = create_target(job)?;
    let unfinished = Cleanup {
        parent: &target,
        name: format!(".{file_name}.{}.tmp", std::process::id()),
    };
    let file = target.create_file(&unfinished.name, None)?;
    let revisions = selected.as_ref().map_or("--all", |selected| &selected.name);
    copy.git.run_with(
        &["bundle", "create", "--quiet", "-", revisions],
        None,
        Some(&file),
    )?;
    file.sync_all().map_err(target.error("sync", &file_name))?;
    fs::renameat_with(
        &target.fd,
        &unfinished.name,
        &target.fd,
        &file_name,
        RenameFlags::NOREPLACE,
    )
    .map_err(target.error("create", &file_name))?;
    target.finish(None)?;
    if selected.is_none() {
        notes.push(
            "use `git clone --mirror` to get all refs, and check HEAD: a bundle does not record its branch"
                .into(),
        );
    }
    Ok(report(format!("wrote {path}"), notes))
}

/// Adds a ref and its history to a new bare repository, or with `in_place` to an existing repository.
pub(super) fn restore_ref(
    job: &mut RestoreJob<'_>,
    repository: &Repository,
    name: &str,
    temporary_path: &Path,
    dry_run: bool,
) -> Result<Report> {
    let existing = if job.options.in_place {
        Some(open_repository(job)?)
    } else {
        require_empty_target(job)?;
        None
    };
    let mut notes = check_source(job, repository)?;
    if dry_run {
        return Ok(report(
            format!("would restore {name:?} to {}", job.dir.display()),
            notes,
        ));
    }
    let temporary = open_temporary(temporary_path)?;
    let is_new = existing.is_none();
    let contents = if is_new { Contents::History } else { Contents::Refs };
    let copy = WorkCopy::create(job, repository, &temporary, contents)?;
    let wanted = find_ref(&copy.git, name)?;
    let target = existing.map_or_else(|| create_target(job), Ok)?;
    let git = owner_git(job, &target)?;
    let format = copy.git.line(&["rev-parse", "--show-object-format"])?;
    if is_new {
        git.run(&[
            "init",
            "--quiet",
            "--bare",
            "--template=",
            &format!("--object-format={format}"),
        ])?;
    } else if git.line(&["rev-parse", "--show-object-format"])? != format {
        return Err(RestoreError::Invalid(
            "the repositories use different object formats",
        ));
    }
    let transfer = Transfer::new(&copy, &wanted, &git);
    if is_new {
        transfer.complete()?;
    }
    let is_complete = is_new || transfer.is_complete()? || transfer.try_lacking(job, repository)?;
    // The copy is deleted early, so that syncing the target's file system does not write it.
    drop(copy);
    if !is_complete {
        let copy = WorkCopy::create(job, repository, &temporary, Contents::History)?;
        Transfer::new(&copy, &wanted, &git).complete()?;
    }
    // An existing ref with another value is kept, and the restored ref gets a name below `refs/restored/`.
    let mut stored_name = wanted.name.clone();
    if resolve_ref(&git, &stored_name)?.is_some_and(|current| current != wanted.object) {
        let snapshot = job.snapshot.root().clear.snapshot;
        stored_name = wanted
            .name
            .replacen("refs/", &format!("refs/restored/{snapshot}/"), 1);
        notes.push(format!(
            "{:?} exists with a different value and was not changed; use `git update-ref` to replace it",
            wanted.name
        ));
    }
    if resolve_ref(&git, &stored_name)?.as_ref() != Some(&wanted.object) {
        // An empty old value makes the update fail if the ref was created in the meantime.
        git.run(&["update-ref", "--no-deref", &stored_name, &wanted.object, ""])?;
    }
    if is_new && stored_name.starts_with("refs/heads/") {
        git.run(&["symbolic-ref", "HEAD", &stored_name])?;
    }
    fs::syncfs(&target.fd).map_err(target.error("sync", ""))?;
    let summary = format!(
        "restored {} at {} to {}",
        escape(&stored_name),
        wanted.object,
        job.dir.display()
    );
    Ok(report(summary, notes))
}

/// Refuses a repository whose history cannot be exported, and returns notes about what is omitted.
fn check_source(job: &mut RestoreJob<'_>, repository: &Repository) -> Result<Vec<String>> {
    let entries = job
        .snapshot
        .list_blocking(job.opener, repository.path.as_bytes())?;
    let has_data = |name: &[u8]| {
        entries.iter().any(|found| {
            let (_, bytes) = holdfast_restore::read::wanted::totals(&found.entry);
            found.entry.name == name && bytes > 0
        })
    };
    if has_data(b"shallow") {
        return Err(RestoreError::Invalid(
            "the repository is shallow, so a bundle or a single ref would be unusable; omit --ref and --bundle",
        ));
    }
    if repository.is_partial_clone {
        return Err(RestoreError::Invalid(
            "the repository is a partial clone, so a bundle or a single ref would lack objects; omit --ref and --bundle",
        ));
    }
    let mut notes: Vec<_> = (problems([repository]).iter())
        .map(|problem| format!("the backup was incomplete and refs may be out of date: {problem}"))
        .collect();
    if has_data(b"lfs") {
        notes.push("LFS objects are not included; restore the whole repository to get them".into());
    }
    Ok(notes)
}

fn open_temporary(path: &Path) -> Result<Dir> {
    let traversable = fs::Mode::from_raw_mode(0o711);
    let opened = holdfast_fs::Named::find(path).and_then(|named| named.make(traversable, traversable));
    Ok(Dir {
        fd: opened.map_err(io_error("open", path))?,
        path: path.into(),
    })
}

/// Opens the existing repository of an in-place restore. Refuses one in which running Git would be unsafe.
fn open_repository(job: &RestoreJob<'_>) -> Result<Dir> {
    let refused = |reason| RestoreError::Target {
        target: job.dir.display().to_string(),
        reason,
    };
    let dir = open_target(job)?.map(|dir| dir.open_dir(".git").unwrap_or(dir));
    let is_repository = |dir: &Dir| ["HEAD", "objects", "refs"].iter().all(|name| dir.contains(name));
    let dir = dir
        .filter(is_repository)
        .ok_or_else(|| refused("it is not a Git repository; omit --in-place to create one"))?;
    let stat = fs::fstat(&dir.fd).map_err(dir.error("read", ""))?;
    let is_agent = job.options.allowed.is_some();
    // Git follows symbolic links in a repository, so as root it could be made to write anywhere.
    if stat.st_uid == 0 && (is_agent || !holdfast_fs::is_ours_alone(&stat)) {
        return Err(refused(
            "it belongs to root, so Git would run as root; restore a --bundle and fetch from it",
        ));
    }
    // `core.hooksPath` does not disable hooks that are defined in the configuration.
    let keys = owner_git(job, &dir)?.line(&["config", "--name-only", "--list"])?;
    if keys.lines().any(|key| key.starts_with("hook.")) {
        return Err(refused(
            "its configuration defines hooks; restore a --bundle and fetch from it",
        ));
    }
    Ok(dir)
}

/// Runs Git as the owner of `dir`. New files are as accessible as the directory.
fn owner_git(job: &RestoreJob<'_>, dir: &Dir) -> Result<Git> {
    let mut git = Git::new(&dir.entry(""), &job.options.cancel);
    git.account = dir.unprivileged_owner();
    // Mask the group and other permissions that the directory lacks, and always write access for others.
    let mode = fs::fstat(&dir.fd).map_err(dir.error("read", ""))?.st_mode;
    git.umask = (!mode & 0o077) | 0o002;
    // Grafts, shallow boundaries and promisor remotes would hide that objects are missing.
    git.env = vec![
        ("GIT_GRAFT_FILE", "/nonexistent".into()),
        ("GIT_SHALLOW_FILE", "/nonexistent".into()),
        ("GIT_NO_LAZY_FETCH", "1".into()),
    ];
    Ok(git)
}

/// Looks up a ref by its full name, or by the name of a branch or tag.
fn find_ref(git: &Git, name: &str) -> Result<Ref> {
    let candidates = if name.starts_with("refs/") {
        vec![name.into()]
    } else {
        vec![format!("refs/heads/{name}"), format!("refs/tags/{name}")]
    };
    let mut found = Vec::new();
    for name in candidates {
        found.extend(resolve_ref(git, &name)?.map(|object| Ref { name, object }));
    }
    match (found.pop(), found.is_empty()) {
        (Some(only), true) => Ok(only),
        (Some(_), false) => Err(error(
            ErrorKind::Invalid,
            format!("{name:?} is both a branch and a tag; prefix it with refs/heads/ or refs/tags/"),
        )),
        (None, _) => Err(error(
            ErrorKind::NotFound,
            format!(
                "the repository has no ref {name:?} in this snapshot; if it was deleted, select an earlier one with --at"
            ),
        )),
    }
}

fn report(summary: String, notes: Vec<String>) -> Report {
    Report {
        summary,
        notes,
        counts: [("repositories", 1)].into(),
        ..Report::default()
    }
}
