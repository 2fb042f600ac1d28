//! Finds the files of a log source, and opens them within the limits of `agent.toml`.
//!
//! A *log* is identified by the path of its current file, and also includes that file's rotated copies. A scan lists
//! these files for the *tracker* (in `holdfast_logs`), which decides what to read from them.

use crate::restore::PathFilter;
use holdfast_core::{Fault, Result, fault, now, unix_millis};
use holdfast_engine::{
    config::Config,
    selection::{is_pseudo, open_allowed},
};
use holdfast_logs::{File, FileKey, Listing, Role, Settings, Stamp, names::log_name, names::split_encoding};
use holdfast_restore::{
    join_path, names,
    pattern::{MatchState, Pattern, is_pattern},
    shown,
};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ffi::OsStr,
    fs::{self, FileType, Metadata},
    io,
    os::{
        fd::OwnedFd,
        unix::{
            ffi::{OsStrExt as _, OsStringExt as _},
            fs::{DirEntryExt as _, MetadataExt as _},
        },
    },
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

/// Maximum number of directory entries that one scan reads.
const ENTRIES_MAX: usize = 50_000;
/// Maximum number of problems, and of warnings, that one scan reports.
const MESSAGES_MAX: usize = 8;
/// Maximum number of attempts in one scan to list a directory that keeps changing.
const ATTEMPTS_MAX: usize = 3;

/// The result of one scan.
#[derive(Default)]
pub(super) struct Scan {
    pub listing: Listing,
    /// The real path of each listed file.
    pub paths: HashMap<FileKey, PathBuf>,
    /// Reasons why logs are not being stored.
    pub problems: Vec<String>,
    pub warnings: Vec<String>,
    entries_read: usize,
}

impl Scan {
    /// Records that a directory could not be listed, so that the tracker leaves its logs unchanged.
    fn skip(&mut self, dir: &[u8], problem: Option<String>) {
        self.listing.skipped.push(join_path(dir, b""));
        if self.problems.len() < MESSAGES_MAX {
            self.problems.extend(problem);
        }
    }

    fn warn(&mut self, warning: String) {
        if self.warnings.len() < MESSAGES_MAX {
            self.warnings.push(warning);
        }
    }
}

/// The entries of a directory, by name.
type Entries = BTreeMap<Vec<u8>, EntryInfo>;

#[derive(PartialEq)]
struct EntryInfo {
    inode: u64,
    kind: FileType,
}

/// A directory's path as the patterns spell it, and its real path.
type Directory = (Vec<u8>, PathBuf);

/// A file that belongs to a log: the current file, or a rotated copy.
struct LogFile {
    name: Vec<u8>,
    /// The name of the log's current file.
    log: Vec<u8>,
    metadata: Metadata,
}

/// One pattern of the setting `files`, kept separately to warn if it matches nothing.
struct PatternFilter {
    text: String,
    /// The directory before the pattern's first wildcard.
    root: Vec<u8>,
    filter: PathFilter,
}

pub(super) struct Scanner {
    /// The directories at which the search starts: for each pattern, the part before its first wildcard.
    roots: BTreeSet<Vec<u8>>,
    patterns: Vec<Pattern>,
    pattern_filters: Vec<PatternFilter>,
    /// Whether the source also reads systemd's journal.
    has_journald: bool,
    files: PathFilter,
    exclude: PathFilter,
    /// The directory to which rotation moves old files, as in logrotate. It may be relative to the log's directory.
    olddir: Option<PathBuf>,
    allow: Vec<PathBuf>,
    /// The agent's state directory. It holds the agent's keys and is never read.
    state_dir: PathBuf,
}

impl Scanner {
    pub fn new(settings: &Settings, config: &Config, state_dir: &Path) -> Self {
        let files = || settings.files.iter().map(String::as_bytes);
        let root_of = |pattern: &[u8]| {
            let mut parts = names(pattern);
            parts.pop();
            let fixed = parts.iter().take_while(|part| !is_pattern(part));
            fixed.fold(b"/".to_vec(), |path, part| join_path(&path, part))
        };
        let pattern_filters = settings.files.iter().map(|text| PatternFilter {
            text: text.clone(),
            root: root_of(text.as_bytes()),
            filter: PathFilter::new([text.as_bytes()]),
        });
        Self {
            roots: files().map(root_of).collect(),
            pattern_filters: pattern_filters.collect(),
            has_journald: settings.journald.is_some(),
            patterns: files().map(Pattern::new).collect(),
            files: PathFilter::new(files()),
            exclude: PathFilter::new(settings.exclude.iter().map(String::as_bytes)),
            olddir: settings.olddir.as_ref().map(PathBuf::from),
            allow: config.allow.clone(),
            state_dir: state_dir.canonicalize().unwrap_or_else(|_| state_dir.to_owned()),
        }
    }

    /// Whether the settings include a log.
    pub fn selects(&self, log: &[u8]) -> bool {
        self.files.matches(log) && !self.exclude.matches(log)
    }

    /// Lists the files. `is_followed` returns whether the tracker already follows the log at a path.
    pub fn scan(&self, is_followed: &dyn Fn(&[u8]) -> bool) -> Scan {
        let (mut scan, mut visited) = (Scan::default(), BTreeSet::new());
        for root in &self.roots {
            let mut pending = match self.open_dir(Path::new(OsStr::from_bytes(root))) {
                Ok((_, real_dir)) => vec![(root.clone(), real_dir)],
                Err(error) if is_missing(&error) => {
                    scan.warn(format!("the directory {} does not exist", shown(root)));
                    scan.skip(root, None);
                    scan.listing.missing.push(join_path(root, b""));
                    continue;
                }
                Err(error) => {
                    scan.skip(root, Some(error.to_string()));
                    continue;
                }
            };
            while let Some((dir, real_dir)) = pending.pop() {
                if real_dir.starts_with(&self.state_dir) || !visited.insert(dir.clone()) {
                    continue;
                }
                match self.visit(&mut scan, &dir, &real_dir, is_followed) {
                    Ok(Some(subdirs)) => pending.extend(subdirs),
                    Ok(None) => scan.skip(&dir, None),
                    Err(error) if is_missing(&error) => {}
                    Err(error) => scan.skip(&dir, Some(error.to_string())),
                }
            }
        }
        self.report_unmatched_patterns(&mut scan);
        scan
    }

    /// Warns of each pattern that matches no file, and reports a problem if the source has nothing to read at all.
    fn report_unmatched_patterns(&self, scan: &mut Scan) {
        for PatternFilter { text, root, filter } in &self.pattern_filters {
            let root = join_path(root, b"");
            let is_skipped = scan
                .listing
                .skipped
                .iter()
                .any(|dir| dir.starts_with(&root) || root.starts_with(dir));
            if !is_skipped && !scan.listing.logs.keys().any(|log| filter.matches(log)) {
                scan.warn(format!("the pattern {text:?} matches no regular file"));
            }
        }
        // Every directory that exists was listed.
        let is_fully_listed = scan.listing.skipped.len() == scan.listing.missing.len();
        if is_fully_listed && scan.paths.is_empty() && !self.has_journald {
            scan.problems
                .push("nothing is being stored, because `files` matches no regular file".into());
        }
    }

    /// Opens a listed file. Its directory is checked again, because it may have been replaced since the listing.
    pub fn open(&self, path: &Path) -> Result<fs::File> {
        let (dir, _) = self.open_dir(path.parent().unwrap_or(path))?;
        let name = path.file_name().unwrap_or_default();
        holdfast_fs::open_file(&dir, name.as_bytes()).map_err(fault::io_at("open", path))
    }

    fn open_dir(&self, path: &Path) -> Result<(OwnedFd, PathBuf)> {
        let (dir, real) = open_allowed(path, &self.allow)?;
        if real.starts_with(&self.state_dir) || is_pseudo(&dir) {
            return Err(fault::denied(format!(
                "{} is the agent's state directory or a pseudo file system",
                path.display()
            )));
        }
        Ok((dir, real))
    }

    /// Adds the files of one directory, and returns the subdirectories to visit. Returns `None` if the directory kept
    /// changing. `dir` is its path as the patterns spell it, and `real_dir` its resolved path.
    fn visit(
        &self,
        scan: &mut Scan,
        dir: &[u8],
        real_dir: &Path,
        is_followed: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Option<Vec<Directory>>> {
        let parts = names(dir);
        let state_after_dir = |pattern: &Pattern| {
            parts
                .iter()
                .fold(pattern.start(), |state, part| pattern.next(&state, part))
        };
        // The patterns that can still match below this directory, each with its state after matching `dir`.
        let live_patterns: Vec<(&Pattern, MatchState)> = self
            .patterns
            .iter()
            .map(|pattern| (pattern, state_after_dir(pattern)))
            .filter(|(_, state)| state.is_alive())
            .collect();
        let is_match = |name: &[u8]| {
            live_patterns
                .iter()
                .any(|(pattern, state)| pattern.next(state, name).is_match())
        };
        let may_match_below = |name: &[u8]| {
            live_patterns
                .iter()
                .any(|(pattern, state)| pattern.next(state, name).is_alive())
        };
        let is_known_log =
            |entries: &Entries, log: &[u8]| entries.contains_key(log) || is_followed(&join_path(dir, log));
        // Returns the name of the log to which a file belongs, unless the file or the log is excluded.
        let log_of = |entries: &Entries, name: &[u8]| {
            let log = log_name(name, is_match, |log| is_known_log(entries, log))?;
            let is_excluded = [name, &log]
                .iter()
                .any(|name| self.exclude.matches(&join_path(dir, name)));
            (!is_excluded).then_some(log)
        };
        let Some((entries, log_files)) = list_until_stable(scan, real_dir, log_of)? else {
            return Ok(None);
        };
        add_log_files(scan, dir, real_dir, log_files, true);
        // List `olddir` last. Rotation moves files into it, so a file that moves between the two listings is not
        // missed.
        let opened_olddir = self
            .olddir
            .as_ref()
            .map(|olddir| self.open_dir(&real_dir.join(olddir)));
        match opened_olddir {
            Some(Ok((_, olddir))) => {
                let log_of_rotated = |_: &Entries, name: &[u8]| {
                    log_of(&entries, name).filter(|log| is_known_log(&entries, log))
                };
                let Some((_, log_files)) = list_until_stable(scan, &olddir, log_of_rotated)? else {
                    return Ok(None);
                };
                add_log_files(scan, dir, &olddir, log_files, false);
            }
            Some(Err(error)) if !is_missing(&error) => return Err(error),
            _ => {}
        }
        let mut subdirs = Vec::new();
        for (name, entry) in entries.iter().filter(|(_, entry)| !entry.kind.is_file()) {
            let (path, real_path) = (join_path(dir, name), real_dir.join(OsStr::from_bytes(name)));
            if !may_match_below(name) || self.exclude.matches(&path) {
                continue;
            }
            if entry.kind.is_dir() {
                subdirs.push((path, real_path));
            } else if entry.kind.is_symlink() && real_path.is_dir() {
                scan.warn(format!("the symbolic link {} is not followed", shown(&path)));
            }
        }
        Ok(Some(subdirs))
    }
}

/// Lists a directory until two listings agree on the log files, because a listing that overlaps a rotation can miss a
/// file. `log_of` maps a file name to its log. Returns `None` if the directory keeps changing.
fn list_until_stable(
    scan: &mut Scan,
    dir: &Path,
    log_of: impl Fn(&Entries, &[u8]) -> Option<Vec<u8>>,
) -> Result<Option<(Entries, Vec<LogFile>)>> {
    let max_entries = ENTRIES_MAX.saturating_sub(scan.entries_read);
    let read = || read_entries(dir, max_entries).map_err(fault::io_at("list", dir));
    let mut entries = read()?;
    scan.entries_read += entries.len();
    for _ in 0..ATTEMPTS_MAX {
        let (mut log_files, mut has_file_vanished) = (Vec::new(), false);
        for (name, _) in entries.iter().filter(|(_, entry)| !entry.kind.is_dir()) {
            let Some(log) = log_of(&entries, name) else {
                continue;
            };
            let path = dir.join(OsStr::from_bytes(name));
            match fs::symlink_metadata(&path) {
                Ok(metadata) => log_files.push(LogFile {
                    name: name.clone(),
                    log,
                    metadata,
                }),
                Err(error) if error.kind() == io::ErrorKind::NotFound => has_file_vanished = true,
                Err(error) => return Err(fault::io_at("inspect", &path)(error)),
            }
        }
        let second_listing = read()?;
        let differs = |name: &&Vec<u8>| entries.get(*name) != second_listing.get(*name);
        let mut changed_names = entries.keys().chain(second_listing.keys()).filter(differs);
        if !has_file_vanished && changed_names.all(|name| log_of(&second_listing, name).is_none()) {
            return Ok(Some((entries, log_files)));
        }
        entries = second_listing;
    }
    Ok(None)
}

fn read_entries(dir: &Path, max_entries: usize) -> io::Result<Entries> {
    let mut entries = Entries::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entries.len() == max_entries {
            return Err(io::Error::other(format!(
                "the patterns cover more than {ENTRIES_MAX} directory entries"
            )));
        }
        match entry.file_type() {
            Ok(kind) => {
                entries.insert(
                    entry.file_name().into_vec(),
                    EntryInfo {
                        inode: entry.ino(),
                        kind,
                    },
                );
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(entries)
}

/// Adds listed files to the scan. `may_be_current` is false for `olddir`, which holds only rotated copies.
fn add_log_files(
    scan: &mut Scan,
    dir: &[u8],
    real_dir: &Path,
    log_files: Vec<LogFile>,
    may_be_current: bool,
) {
    for LogFile { name, log, metadata } in log_files {
        let path = real_dir.join(OsStr::from_bytes(&name));
        if !metadata.is_file() {
            let reason = if metadata.is_symlink() {
                "a symbolic link; use its target in `files`"
            } else {
                "not a regular file"
            };
            scan.warn(format!(
                "{} is skipped: it is {reason}",
                shown(path.as_os_str().as_bytes())
            ));
            continue;
        }
        let role = if may_be_current && name == log {
            Role::Current
        } else {
            Role::Rotated
        };
        let file = describe(name, role, &metadata);
        // A file with several names is followed under the first.
        if let std::collections::hash_map::Entry::Vacant(slot) = scan.paths.entry(file.key) {
            slot.insert(path);
            scan.listing
                .logs
                .entry(join_path(dir, &log))
                .or_default()
                .push(file);
        }
    }
}

/// Builds the tracker's description of a file.
pub(super) fn describe(name: Vec<u8>, role: Role, metadata: &Metadata) -> File {
    let nanos = |seconds: i64, nanos: i64| seconds.saturating_mul(1_000_000_000).saturating_add(nanos);
    // The creation time distinguishes files that reuse an inode number. Unlike the device number, it survives a reboot.
    let created = metadata
        .created()
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let origin = created.map_or(metadata.dev(), |time| time.as_nanos() as u64);
    let changed_at = nanos(metadata.ctime(), metadata.ctime_nsec()).unsigned_abs() / 1_000_000;
    File {
        key: (metadata.dev(), metadata.ino()),
        encoding: split_encoding(&name).1,
        name,
        role,
        stamp: Stamp {
            // The multiplier is the usual 64-bit hashing constant, which spreads `origin` over all bits.
            inode: metadata.ino() ^ origin.wrapping_mul(0x9e37_79b9_7f4a_7c15),
            size: metadata.len(),
            modified: nanos(metadata.mtime(), metadata.mtime_nsec()),
        },
        idle: Duration::from_millis(unix_millis(now()).abs_diff(changed_at)),
    }
}

pub(super) fn is_missing(error: &Fault) -> bool {
    error
        .io_error()
        .is_some_and(|source| source.kind() == io::ErrorKind::NotFound)
}
