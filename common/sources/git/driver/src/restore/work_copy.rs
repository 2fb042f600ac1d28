//! A temporary copy of a repository that Git can read safely.
//!
//! A snapshot may come from a compromised host. The copy therefore gets a generated configuration,
//! and if this process is root, it belongs to an unprivileged user, who also runs Git.
//!
//! An error of kind `Findings` means that Git ran and exited with an error.

use super::{
    error,
    files::{self, Site},
    manifest::Repository,
    program::Git,
};
use holdfast_core::{Clock as _, ErrorKind, HasKind as _, SystemClock};
use holdfast_process::RunAs;
use holdfast_restore::{RestoreError, Result, owned_dir::Dir, restorer::RestoreJob};
use rustix::fs::Mode;
use std::{
    fmt::Write as _,
    fs::File,
    io,
    os::unix::fs::{fchown, lchown},
    path::PathBuf,
};

/// The unprivileged account that runs Git. No distribution allocates this ID. `nobody` is not used, because services
/// that run as that user could read and alter the copy.
const UNUSED_ACCOUNT: RunAs = RunAs {
    uid: 65531,
    gid: 65531,
};
/// The entries of a Git directory that are needed to read its history, besides `objects`.
const REF_ENTRIES: [&str; 6] = ["HEAD", "config", "packed-refs", "refs", "reftable", "shallow"];
/// The settings that describe the format of a repository.
const FORMAT_KEYS: [&str; 2] = ["extensions.objectformat", "extensions.refstorage"];
const ORIGINAL_CONFIG: &str = "config.original";

/// The part of a repository to copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Contents {
    All,
    History,
    /// The history without its objects.
    Refs,
}

/// A temporary copy of a repository, which is deleted when this value is dropped.
pub(super) struct WorkCopy<'p> {
    pub git: Git,
    /// The Git directory.
    dir: Dir,
    /// Contains `dir`, and is inaccessible to other users.
    pub private: Dir,
    _cleanup: Cleanup<'p>,
}

/// Removes an entry of a directory when it is dropped.
pub(super) struct Cleanup<'p> {
    pub parent: &'p Dir,
    pub name: String,
}

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.parent.remove(&self.name) {
            tracing::warn!(%error, "cannot remove a temporary file or directory");
        }
    }
}

impl<'p> WorkCopy<'p> {
    /// Restores `repository` to a new directory in `parent`.
    pub fn create(
        job: &mut RestoreJob<'_>,
        repository: &Repository,
        parent: &'p Dir,
        contents: Contents,
    ) -> Result<Self> {
        let name = format!("holdfast-git-{}-{}", std::process::id(), SystemClock.wall());
        let private = parent.create_dir(&name)?;
        let cleanup = Cleanup { parent, name };
        let dir = private.create_dir("repository")?;
        let paths = match contents {
            Contents::All => vec![repository.path.clone()],
            Contents::History | Contents::Refs => {
                let entries = job
                    .snapshot
                    .list_blocking(job.opener, repository.path.as_bytes())?;
                let exists = |name: &&str| entries.iter().any(|found| found.entry.name == name.as_bytes());
                let path = |name| format!("{}/{name}", repository.path);
                let objects = (contents == Contents::History).then_some("objects");
                let names = REF_ENTRIES.into_iter().chain(objects);
                names.filter(exists).map(path).collect()
            }
        };
        if contents == Contents::Refs {
            // No repository is named, so no borrowed objects are copied either.
            files::restore(job, &repository.path, &paths, &[], &dir, Site::Temporary)?;
            dir.create_dir("objects")?;
        } else {
            files::restore(
                job,
                &repository.path,
                &paths,
                &[repository],
                &dir,
                Site::Temporary,
            )?;
        }
        let mut git = Git::new(&dir.entry(""), &job.options.cancel);
        git.account = rustix::process::geteuid().is_root().then_some(UNUSED_ACCOUNT);
        git.config.push(("core.fsync".into(), "none".into()));
        let copy = Self {
            git,
            dir,
            private,
            _cleanup: cleanup,
        };
        copy.isolate()?;
        Ok(copy)
    }

    /// Checks every object and the connectivity of every ref.
    pub fn fsck(&self) -> Result<()> {
        let checked = self
            .git
            .run(&["fsck", "--full", "--no-dangling", "--no-progress"]);
        checked.map(drop).map_err(as_corrupt)
    }

    /// Creates a file without a name.
    pub fn temporary_file(&self) -> Result<File> {
        let file = self.private.create_file("temporary", None)?;
        self.private.remove("temporary")?;
        Ok(file)
    }

    /// Creates or replaces a file that Git can read. `parents` are the directories from the Git directory to the file.
    pub fn create_file(&self, parents: &[&str], name: &str) -> Result<File> {
        let account = self.git.account;
        let mut dir = self.dir.open_dir(".")?;
        for parent in parents {
            dir = dir.open_dir(parent).or_else(|_| dir.create_dir(parent))?;
            fchown(&dir.fd, account.map(|account| account.uid), None)
                .map_err(dir.error("change the owner of", ""))?;
        }
        dir.remove(name)?;
        dir.create_file(name, account)
    }

    /// Lets the unprivileged account reach the copy. Git uses absolute paths, and would report a repository that it
    /// cannot reach as corrupt.
    fn grant_access(&self) -> Result<()> {
        let private = &self.private;
        if let Some(account) = self.git.account {
            fchown(&private.fd, None, Some(account.gid)).map_err(private.error("change the group of", ""))?;
            rustix::fs::fchmod(&private.fd, Mode::RWXU | Mode::XGRP)
                .map_err(private.error("change the mode of", ""))?;
        }
        let real_path = holdfast_fs::place_of(&self.dir.fd).map_err(self.dir.error("resolve", ""))?;
        // `git -C DIR version` only tests whether the account can enter the directory.
        match self.git.run(&["-C", &real_path.to_string_lossy(), "version"]) {
            Err(cause) if cause.kind() == ErrorKind::Findings => Err(error(
                ErrorKind::Denied,
                format!(
                    "an unprivileged user cannot reach {}; allow all users to enter the directories above it, or change \
                     `scratch` in agent.toml or TMPDIR",
                    real_path.display()
                ),
            )),
            result => result.map(drop),
        }
    }

    /// Replaces the repository's configuration, removes its references to other directories, and hands it to the
    /// unprivileged account.
    fn isolate(&self) -> Result<()> {
        let dir = &self.dir;
        dir.remove("commondir")?;
        if let Ok(info) = dir
            .open_dir("objects")
            .and_then(|objects| objects.open_dir("info"))
        {
            info.remove("alternates")?;
        }
        let has_config = dir.contains("config");
        if has_config {
            rustix::fs::renameat(&dir.fd, "config", &dir.fd, ORIGINAL_CONFIG)
                .map_err(dir.error("rename", "config"))?;
        }
        if let Some(account) = self.git.account {
            change_owner(dir.entry(""), account).map_err(dir.error("change the owner of", ""))?;
        }
        self.grant_access()?;
        let mut original_config = Vec::new();
        if has_config {
            let list = [
                "config",
                "--file",
                ORIGINAL_CONFIG,
                "--no-includes",
                "--null",
                "--list",
            ];
            original_config = self.git.run(&list).map_err(as_corrupt)?;
        }
        let packs = dir
            .open_dir("objects")
            .and_then(|objects| objects.open_dir("pack")?.names());
        let is_partial_clone = packs.is_ok_and(|names| names.iter().any(|name| name.ends_with(".promisor")));
        let config = safe_config(&String::from_utf8_lossy(&original_config), is_partial_clone);
        dir.write("config", &config, self.git.account)?;
        match self.git.run(&["rev-parse", "--git-dir"]) {
            Err(cause) if cause.kind() == ErrorKind::Findings => Err(error(
                ErrorKind::Unsupported,
                format!("the installed Git cannot open the repository and may be too old: {cause}"),
            )),
            result => result.map(drop),
        }
    }
}

fn as_corrupt(cause: RestoreError) -> RestoreError {
    match cause.kind() {
        ErrorKind::Findings => error(ErrorKind::Corrupt, cause.to_string()),
        _ => cause,
    }
}

/// The `git fsck` findings that are ignored: malformed author lines, which old tools and importers wrote. Such commits
/// are restored exactly and work as before.
const HARMLESS_DEFECTS: [&str; 10] = [
    "badDate",
    "badDateOverflow",
    "badEmail",
    "badName",
    "badTimezone",
    "missingEmail",
    "missingNameBeforeEmail",
    "missingSpaceBeforeDate",
    "missingSpaceBeforeEmail",
    "zeroPaddedDate",
];

/// Generates the copy's configuration. Of `original`, the output of `git config --null --list`, it retains only the
/// repository format and the severities of `git fsck`.
fn safe_config(original: &str, is_partial_clone: bool) -> String {
    let mut config = String::from("[fsck]\n");
    for defect in HARMLESS_DEFECTS {
        let _ = writeln!(config, "{defect} = ignore");
    }
    config.push_str("[core]\nrepositoryformatversion = 1\nbare = true\n");
    let is_word = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    for (key, value) in original
        .split('\0')
        .filter_map(|setting| setting.split_once('\n'))
    {
        let (section, name) = key.split_once('.').unwrap_or_default();
        let is_severity =
            section == "fsck" && name != "skiplist" && matches!(value, "error" | "warn" | "ignore");
        if (is_severity || FORMAT_KEYS.contains(&key)) && is_word(name) && is_word(value) {
            let _ = writeln!(config, "[{section}]\n{name} = {value}");
        }
    }
    if is_partial_clone {
        config.push_str("[extensions]\npartialclone = origin\n");
    }
    config
}

/// Changes the owner recursively. No other user can reach the tree, so its paths cannot change during the walk.
fn change_owner(top: PathBuf, account: RunAs) -> io::Result<()> {
    let mut pending = vec![top];
    while let Some(dir) = pending.pop() {
        lchown(&dir, Some(account.uid), Some(account.gid))?;
        for entry in std::fs::read_dir(&dir)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                pending.push(entry.path());
            } else {
                lchown(entry.path(), Some(account.uid), Some(account.gid))?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_harmless_settings_are_retained() {
        let original = "core.fsmonitor\nrun\0include.path\n/x\0extensions.objectformat\nsha256\0core.bare\0\
                        extensions.worktreeconfig\ntrue\0extensions.refstorage\na\n[core]\0fsck.baddate\nignore\0\
                        fsck.skiplist\nignore\0fsck.a]\nwarn\0";
        let config = safe_config(original, false);
        let (defaults, retained) = config.split_once("[core]\n").unwrap();
        assert!(defaults.starts_with("[fsck]\n") && defaults.contains("\nbadTimezone = ignore\n"));
        assert_eq!(
            retained,
            "repositoryformatversion = 1\nbare = true\n[extensions]\nobjectformat = sha256\n[fsck]\nbaddate = ignore\n"
        );
    }
}
