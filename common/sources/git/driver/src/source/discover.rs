//! Finds the Git repositories below a source's *roots* (its configured directories), and the reasons why any of them
//! cannot be backed up. A *problem* makes the snapshot partial; a *warning* is only reported.

use super::alternates;
use crate::restore::manifest::{Manifest, Repository, base_of, partial_clones_note};
use holdfast_core::{Result, escape, fault};
use holdfast_engine::selection::{
    git::{ALTERNATES_FILE, GitRules, read_small},
    is_pseudo, open_allowed,
};
use holdfast_fs::{open_below, open_dir};
use holdfast_git_spec::Settings;
use rustix::{
    fs::{self, AtFlags, Dir, FileType, Mode, OFlags},
    io::Errno,
};
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

/// Maximum number of repositories, problems or stored non-repository paths of one source. All are held in memory.
const PATHS_MAX: usize = 100_000;
/// Maximum number of subdirectories and links that are examined in one directory.
const ENTRIES_MAX: usize = 500_000;
/// Maximum search depth. The search keeps one directory open per level.
const DEPTH_MAX: usize = 100;
/// Maximum number of warnings that a backup reports.
const WARNINGS_MAX: usize = 10;
/// The entries that make a directory a repository.
const REQUIRED_ENTRIES: [&str; 3] = ["HEAD", "objects", "refs"];
/// The entries that hold a repository's data. If one of them is a symbolic link, the backup would lack its content.
const DATA_ENTRIES: [&str; 6] = ["config", "lfs", "objects", "packed-refs", "refs", "reftable"];
/// The other subdirectories of a repository that never contain another repository.
const INTERNAL_DIRS: [&str; 7] = [
    "annex",
    "branches",
    "hooks",
    "info",
    "logs",
    "rr-cache",
    "worktrees",
];

/// A root that was searched.
pub(super) struct SearchedRoot {
    /// The path of its tree in the snapshot.
    pub name: String,
    pub dir: OwnedFd,
    pub rules: GitRules,
}

/// Everything that a backup will read.
#[derive(Default)]
pub(super) struct Inventory {
    pub roots: Vec<SearchedRoot>,
    pub manifest: Manifest,
    /// Paths and reasons that make the snapshot partial, besides those in the manifest.
    pub problems: Vec<(String, String)>,
    /// Paths and reasons that are reported but do not make the snapshot partial.
    pub warnings: Vec<(String, String)>,
}

/// The parameters of a search.
pub(super) struct Scope<'s> {
    pub allow: &'s [PathBuf],
    pub exclude: &'s [String],
    /// The real paths of all roots.
    pub real_roots: Vec<PathBuf>,
    pub state_dir: Option<PathBuf>,
    pub cancel: &'s AtomicBool,
}

impl Inventory {
    /// Searches the configured roots. Fails if a root is not allowed, or if no root contains a repository.
    pub fn of_roots(
        settings: &Settings,
        allow: &[PathBuf],
        state_dir: &Path,
        cancel: &AtomicBool,
    ) -> Result<Self> {
        let (mut inventory, mut opened) = (Self::default(), Vec::new());
        inventory.manifest.base = base_of(&settings.roots);
        for root in &settings.roots {
            let name = Path::new(root)
                .components()
                .collect::<PathBuf>()
                .display()
                .to_string();
            match open_allowed(root.as_ref(), allow) {
                Ok((dir, real_path)) => opened.push((name, dir, real_path)),
                Err(error) => match error.io_error() {
                    Some(source) => inventory
                        .problems
                        .push((name, format!("cannot open it: {source}"))),
                    None => return Err(error),
                },
            }
        }
        let scope = Scope {
            allow,
            exclude: &settings.exclude,
            real_roots: opened.iter().map(|(_, _, real_path)| real_path.clone()).collect(),
            state_dir: state_dir.canonicalize().ok(),
            cancel,
        };
        for (name, dir, real_path) in opened {
            inventory.search(&scope, name, dir, &real_path)?;
        }
        for repository in &mut inventory.manifest.repositories {
            if repository.is_partial_clone && !settings.allow_partial_clones {
                let reason = "it is a partial clone, so some content exists only in its origin; replace it with a full \
                           clone, or set `allow_partial_clones: true` if the origin is backed up";
                repository.problem.get_or_insert_with(|| reason.into());
            }
        }
        if inventory.manifest.repositories.is_empty()
            && let Some((path, reason)) = inventory.problems.first()
        {
            return Err(fault::invalid(format!(
                "no repository was found; {}: {reason}",
                escape(path)
            )));
        }
        Ok(inventory)
    }

    /// Adds the repositories below an open root, which is located at `real_path`.
    pub fn search(&mut self, scope: &Scope<'_>, name: String, dir: OwnedFd, real_path: &Path) -> Result<()> {
        let mut search = Search {
            scope,
            root_name: name.as_ref(),
            real_path,
            rules: GitRules::default(),
            inventory: self,
        };
        search.visit(&dir, Path::new(""), false)?;
        let rules = search.rules;
        if rules.repositories.is_empty() {
            let reason = "it contains no Git repository; check that its file system is mounted";
            self.problems.push((name, reason.into()));
        } else {
            self.manifest.roots.push(name.clone());
            self.roots.push(SearchedRoot { name, dir, rules });
        }
        Ok(())
    }

    /// The problems of repositories and of other paths.
    pub fn all_problems(&self) -> impl Iterator<Item = (String, String)> {
        let repositories = self.manifest.repositories.iter();
        let failed = repositories
            .filter_map(|repository| Some((repository.path.clone(), repository.problem.clone()?)));
        self.problems.iter().cloned().chain(failed)
    }

    /// The warnings, formatted as notes for the job's result.
    pub fn notes(&self) -> Vec<String> {
        let warnings = self.warnings.iter().take(WARNINGS_MAX);
        warnings
            .map(|(path, reason)| format!("{}: {reason}", escape(path)))
            .chain(partial_clones_note(&self.manifest.repositories))
            .collect()
    }
}

type Entries = BTreeMap<PathBuf, FileType>;

/// The search of one root.
struct Search<'s> {
    scope: &'s Scope<'s>,
    /// The root's path in the snapshot.
    root_name: &'s Path,
    /// The root's path with symbolic links resolved.
    real_path: &'s Path,
    rules: GitRules,
    inventory: &'s mut Inventory,
}

impl Search<'_> {
    /// Searches the directory at `path`, which is relative to the root. `is_in_repository` is also true within a
    /// working tree.
    fn visit(&mut self, dir: &OwnedFd, path: &Path, is_in_repository: bool) -> Result<()> {
        self.check_limits()?;
        let entries = match list(dir) {
            Ok(entries) => entries,
            Err(error) => {
                self.report_problem(path, format!("cannot list it: {error}"));
                return Ok(());
            }
        };
        let is_repository = self.is_repository(path, &entries);
        if is_repository {
            self.add_repository(dir, path, &entries);
        } else if entries.is_empty() && !is_in_repository {
            // This may be the mount point of a missing disk. Include it, so that the engine can report it if a disk was
            // mounted there in the previous backup.
            self.include(path);
        }
        let is_in_repository = is_in_repository || is_repository || entries.contains_key(Path::new(".git"));
        for (name, kind) in &entries {
            let child = path.join(name);
            let is_internal = is_repository
                && DATA_ENTRIES
                    .iter()
                    .chain(&INTERNAL_DIRS)
                    .any(|known| name == Path::new(known));
            if is_internal || self.is_excluded(&child) {
                continue;
            }
            let is_dot_git = name == Path::new(".git");
            match kind {
                FileType::Directory => self.enter(dir, &child, is_in_repository)?,
                FileType::Symlink if is_dot_git || !is_in_repository => self.check_link(&child),
                FileType::RegularFile if is_dot_git => self.check_git_file(dir, path),
                _ => {}
            }
        }
        Ok(())
    }

    /// Whether the directory at `path` is a repository. One that lacks some of the three required entries still counts
    /// if it otherwise looks like a repository. It is then reported as damaged instead of being skipped silently.
    fn is_repository(&self, path: &Path, entries: &Entries) -> bool {
        let has = |name: &str| entries.contains_key(Path::new(name));
        let required_count = REQUIRED_ENTRIES.iter().filter(|name| has(name)).count();
        let full_path = snapshot_path(self.root_name, path);
        let is_named_git = full_path.as_os_str().as_bytes().ends_with(b".git");
        match required_count {
            3 => true,
            2 => is_named_git || has("config"),
            1 => is_named_git,
            _ => is_named_git && (has("config") || entries.is_empty()),
        }
    }

    /// Opens and searches the subdirectory at `path`.
    fn enter(&mut self, parent: &OwnedFd, path: &Path, is_in_repository: bool) -> Result<()> {
        let name = path.file_name().unwrap_or_default().as_bytes();
        match open_dir(parent, name) {
            Ok(_) if path.components().count() > DEPTH_MAX => {
                self.report_problem(path, "it is nested too deeply to search".into())
            }
            Ok(dir) if is_pseudo(&dir) => {}
            Ok(dir) => return self.visit(&dir, path, is_in_repository),
            Err(Errno::NOENT) => {}
            Err(error) => self.report_problem(path, format!("cannot open it: {error}")),
        }
        Ok(())
    }

    fn add_repository(&mut self, dir: &OwnedFd, path: &Path, entries: &Entries) {
        let Some(name) = snapshot_path(self.root_name, path).to_str().map(String::from) else {
            return self.report_problem(path, "its path is not valid UTF-8; rename it".into());
        };
        let mut repository = Repository {
            path: name,
            is_partial_clone: has_promisor_pack(dir),
            omits_lfs: has_external_lfs(&read_small(dir, "config").unwrap_or_default()),
            has_worktrees: entries.contains_key(Path::new("worktrees")),
            ..Repository::default()
        };
        let alternates_file = read_small(dir, ALTERNATES_FILE).unwrap_or_default();
        repository.problem = check_structure(dir, entries).err();
        match alternates::resolve(
            dir,
            &self.real_path.join(path),
            &alternates_file,
            self.scope.allow,
        ) {
            Ok(trees) => repository.alternates = trees,
            Err(problem) => repository.problem = repository.problem.or(Some(problem)),
        }
        if repository.omits_lfs {
            let reason = "lfs.storage is outside the repository; back up that directory with a files source";
            self.inventory
                .warnings
                .push((repository.path.clone(), reason.into()));
        }
        self.inventory.manifest.repositories.push(repository);
        self.rules
            .repositories
            .insert(path.as_os_str().as_bytes().into(), alternates_file);
        self.include(path);
    }

    /// Includes a symbolic link in the backup. Links are not followed, so one that leads out of the roots may hide
    /// repositories and is reported.
    fn check_link(&mut self, path: &Path) {
        self.include(path);
        let link = self.real_path.join(path);
        if link.is_dir() || path.as_os_str().as_bytes().ends_with(b".git") {
            self.check_destination(path, &link);
        }
    }

    /// Checks where a `.git` file points. A submodule or linked working tree has such a file instead of a Git
    /// directory.
    fn check_git_file(&mut self, dir: &OwnedFd, path: &Path) {
        let content = read_small(dir, ".git").unwrap_or_default();
        if let Some(target) = content.strip_prefix(b"gitdir: ") {
            let target = self
                .real_path
                .join(path)
                .join(OsStr::from_bytes(target.trim_ascii()));
            if target.exists() {
                self.check_destination(&path.join(".git"), &target);
            }
        }
    }

    /// Reports a problem for `path` unless its destination is below one of the roots.
    fn check_destination(&mut self, path: &Path, destination: &Path) {
        let is_covered = |real: PathBuf| self.scope.real_roots.iter().any(|root| real.starts_with(root));
        if !destination.canonicalize().is_ok_and(is_covered) {
            let reason = "it links to a directory that is missing or outside the roots; add that to `roots`, or this path to `exclude`";
            self.report_problem(path, reason.into());
        }
    }

    fn is_excluded(&self, path: &Path) -> bool {
        let named = self.root_name.join(path);
        self.scope
            .exclude
            .iter()
            .any(|excluded| named == Path::new(excluded))
            || self.scope.state_dir.as_ref() == Some(&self.real_path.join(path))
    }

    /// Includes `path` and its ancestors in the backup. `rules.outside` holds the paths that are not inside a
    /// Git directory.
    fn include(&mut self, path: &Path) {
        for path in path.ancestors() {
            self.rules.outside.insert(path.as_os_str().as_bytes().into());
        }
    }

    fn report_problem(&mut self, path: &Path, reason: String) {
        let path = snapshot_path(self.root_name, path).display().to_string();
        self.inventory.problems.push((path, reason));
    }

    fn check_limits(&self) -> Result<()> {
        if self.scope.cancel.load(Ordering::Relaxed) {
            return Err(fault::interrupted("the job was cancelled"));
        }
        let Inventory {
            manifest, problems, ..
        } = &*self.inventory;
        let counts = [
            manifest.repositories.len(),
            problems.len(),
            self.rules.outside.len(),
        ];
        if counts.iter().any(|count| *count > PATHS_MAX) {
            return Err(fault::invalid(format!(
                "the roots contain more than {PATHS_MAX} repositories, links or empty directories; use several sources"
            )));
        }
        Ok(())
    }
}

/// The path in the snapshot of a path relative to the root `name`.
pub(super) fn snapshot_path(name: &Path, path: &Path) -> PathBuf {
    name.join(path).components().collect()
}

/// Lists the subdirectories, the links, and the files that identify a repository.
fn list(dir: &OwnedFd) -> std::io::Result<Entries> {
    let mut entries = Entries::new();
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        let kind = match entry.file_type() {
            _ if matches!(name, b"." | b"..") => continue,
            FileType::Unknown => match fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) => continue,
                stat => FileType::from_raw_mode(stat?.st_mode),
            },
            kind => kind,
        };
        if kind != FileType::RegularFile || matches!(name, b"HEAD" | b"config" | b".git") {
            entries.insert(OsStr::from_bytes(name).into(), kind);
        }
        if entries.len() > ENTRIES_MAX {
            return Err(std::io::Error::other("too many subdirectories"));
        }
    }
    Ok(entries)
}

/// Returns the reason why a repository is invalid or cannot be backed up completely, as an error.
fn check_structure(dir: &OwnedFd, entries: &Entries) -> Result<(), String> {
    if let Some(name) = REQUIRED_ENTRIES
        .iter()
        .find(|name| !entries.contains_key(Path::new(name)))
    {
        return Err(format!("it is not a valid repository: {name} is missing"));
    }
    let is_link = |path: &&str| {
        let stat = fs::statat(dir, *path, AtFlags::SYMLINK_NOFOLLOW);
        stat.is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_symlink())
    };
    if let Some(name) = DATA_ENTRIES.into_iter().chain(["lfs/objects"]).find(is_link) {
        return Err(format!(
            "{name} is a symbolic link, so its content is not backed up; use a bind mount"
        ));
    }
    let head = read_small(dir, "HEAD").unwrap_or_default();
    // A detached `HEAD` holds an object ID, which has at least 40 hexadecimal digits.
    let is_detached = head
        .get(..40)
        .is_some_and(|id| id.iter().all(u8::is_ascii_hexdigit));
    if head.starts_with(b"ref:") || is_detached || is_link(&"HEAD") {
        Ok(())
    } else {
        Err("it is not a valid repository: HEAD is corrupt or unreadable".into())
    }
}

/// Whether the repository is a partial clone. Git tolerates missing objects if a pack with a `.promisor` marker refers
/// to them.
fn has_promisor_pack(dir: &OwnedFd) -> bool {
    let packs = open_below(
        dir,
        b"objects/pack",
        OFlags::RDONLY | OFlags::DIRECTORY,
        Mode::empty(),
    );
    packs.and_then(Dir::new).is_ok_and(|packs| {
        (packs.map_while(std::result::Result::ok))
            .any(|entry| entry.file_name().to_bytes().ends_with(b".promisor"))
    })
}

/// Whether the Git configuration sets `lfs.storage` to a path that may be outside the repository. Only the layout that
/// `git config` writes is recognised.
fn has_external_lfs(config: &[u8]) -> bool {
    let config = String::from_utf8_lossy(config);
    let section = config
        .lines()
        .map(str::trim)
        .skip_while(|line| *line != "[lfs]")
        .skip(1);
    let mut settings = section
        .take_while(|line| !line.starts_with('['))
        .filter_map(|line| line.split_once('='));
    settings.any(|(key, value)| {
        key.trim() == "storage" && value.trim_start_matches([' ', '"']).starts_with(['/', '.', '~'])
    })
}
