//! Reads the small files that an inventory contains, and the digests of those that it only compares.

use super::is_text;
use holdfast_core::{Accounts, Result, fault};
use holdfast_engine::{detect::first_bytes, running::UNIT_DIR};
use holdfast_inventory::{
    Digest, File,
    roles::{HOST_PATHS, Role, matches},
};
use holdfast_net::durable;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

const CRONTABS: [&str; 3] = ["/etc/crontab", "/etc/cron.d", "/var/spool/cron"];
/// Only the scripts that no package provides are recorded.
const CRON_SCRIPTS: [&str; 4] = [
    "/etc/cron.hourly",
    "/etc/cron.daily",
    "/etc/cron.weekly",
    "/etc/cron.monthly",
];
pub(in crate::restore::host) const TMPFILES_DIR: &str = "/etc/tmpfiles.d";
/// The queues of `at`, whose jobs must not run a second time.
const AT_QUEUES: [&str; 2] = ["/var/spool/cron/atjobs", "/var/spool/cron/atspool"];
/// Maximum size of a file that an inventory contains, and of the part of a file that a digest covers.
const FILE_MAX: usize = 256 << 10;
/// Maximum number of entries that are examined below one path.
const ENTRIES_MAX: usize = 2048;

/// The entries of a directory, in order. It is empty if the directory cannot be listed.
pub(in crate::restore::host) fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths = Vec::from_iter(entries.map(|entry| entry.path()));
    paths.sort();
    paths
}

/// The files and links at or below a path, in order, up to [`ENTRIES_MAX`]. No link is followed.
pub(in crate::restore::host) fn walk(path: &Path) -> Vec<(PathBuf, fs::Metadata)> {
    let mut found = Vec::new();
    let mut pending = vec![path.to_owned()];
    for _ in 0..ENTRIES_MAX {
        let Some(path) = pending.pop() else { break };
        match path.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => pending.extend(entries(&path).into_iter().rev()),
            Ok(metadata) => found.push((path, metadata)),
            Err(_) => {}
        }
    }
    found
}

/// The existing paths that match a pattern, in whose names `*` matches any part.
pub(in crate::restore::host) fn expand(pattern: &str) -> Vec<PathBuf> {
    let mut paths = vec![PathBuf::from("/")];
    for name in pattern.split('/').filter(|name| !name.is_empty()) {
        let is_match = |path: &PathBuf| {
            matches(
                name.as_bytes(),
                path.file_name().unwrap_or_default().as_encoded_bytes(),
            )
        };
        paths = if name.contains('*') {
            paths
                .iter()
                .flat_map(|dir| entries(dir))
                .filter(is_match)
                .collect()
        } else {
            paths.iter().map(|dir| dir.join(name)).collect()
        };
    }
    paths.retain(|path| path.symlink_metadata().is_ok());
    paths
}

pub(in crate::restore::host) fn digest(path: &Path) -> Digest {
    let mut hasher = blake3::Hasher::new();
    for (path, metadata) in walk(path) {
        hasher.update(path.as_os_str().as_encoded_bytes());
        hasher.update(&metadata.len().to_le_bytes());
        match fs::read_link(&path) {
            Ok(target) => hasher.update(target.as_os_str().as_encoded_bytes()),
            Err(_) => hasher.update(&first_bytes(&path, FILE_MAX as u64)),
        };
    }
    let mut start = [0; 8];
    hasher.finalize_xof().fill(&mut start);
    Digest::from_le_bytes(start)
}

/// The paths in `/etc` that belong to the host.
pub(in crate::restore::host) fn host_paths() -> impl Iterator<Item = PathBuf> {
    let patterns = HOST_PATHS
        .split(' ')
        .filter(|pattern| pattern.starts_with("/etc/"));
    patterns.flat_map(expand)
}

/// The digests of the host's own configuration. Accounts are compared separately, and identities always differ.
pub(super) fn kept() -> BTreeMap<PathBuf, Digest> {
    const OMITTED: &str =
        "passwd* group* shadow* gshadow* subuid* subgid* hostname machine-id holdfast ld.so.cache mtab";
    let is_compared = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        is_text(path) && !holdfast_inventory::roles::is_listed(OMITTED, &name)
    };
    let with_digest = |path: PathBuf| {
        let digest = digest(&path);
        (path, digest)
    };
    host_paths().filter(is_compared).map(with_digest).collect()
}

pub(super) fn is_crontab(path: &Path) -> bool {
    CRONTABS
        .iter()
        .chain(&CRON_SCRIPTS)
        .any(|dir| path.starts_with(dir))
}

pub(super) fn units_and_crontabs(packaged_files: &BTreeSet<PathBuf>) -> Result<Vec<File>> {
    let is_managed = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        Role::of(name.strip_suffix(".d").unwrap_or(&name)).is_managed()
    };
    let mut paths = Vec::from_iter(entries(Path::new(UNIT_DIR)).into_iter().filter(is_managed));
    let temporary = entries(Path::new(TMPFILES_DIR));
    paths.extend(
        temporary
            .into_iter()
            .filter(|file| !packaged_files.contains(file)),
    );
    let scripts = CRON_SCRIPTS.iter().flat_map(|dir| entries(Path::new(dir)));
    paths.extend(scripts.filter(|script| !packaged_files.contains(script)));
    paths.extend(
        CRONTABS
            .iter()
            .flat_map(|path| walk(Path::new(path)))
            .map(|(path, _)| path),
    );
    // `systemctl link` installs a unit as a link to a file of the same name. Other links among the units are aliases.
    let is_linked = |link: &Path, target: &PathBuf| {
        let is_packaged = target.starts_with("/usr/lib") || target.starts_with("/lib");
        !is_packaged && (is_crontab(link) || target.file_name() == link.file_name())
    };
    let mut files = Vec::new();
    for link in paths.iter().filter(|path| path.is_symlink() && path.is_file()) {
        let target = link.canonicalize().ok().filter(|target| is_linked(link, target));
        files.extend(read(target)?.into_iter().map(|file| File {
            path: link.clone(),
            ..file
        }));
    }
    files.extend(read(paths)?);
    files.retain(|file| !AT_QUEUES.iter().any(|dir| file.path.starts_with(dir)));
    Ok(files)
}

/// The regular files at or below the paths.
pub(super) fn read(paths: impl IntoIterator<Item = PathBuf>) -> Result<Vec<File>> {
    let accounts = |file| Accounts::read(file).map_err(fault::io_at("read", Path::new(file)));
    let users = accounts(Accounts::USERS)?;
    let groups = accounts(Accounts::GROUPS)?;
    let name =
        |accounts: &Accounts, id| String::from_utf8_lossy(accounts.name(id).unwrap_or(b"root")).into_owned();
    let found = paths.into_iter().flat_map(|path| walk(&path));
    let regular = found.filter(|(path, metadata)| metadata.is_file() && is_text(path));
    let read = |(path, metadata): (PathBuf, fs::Metadata)| {
        Ok(File {
            content: durable::read(&path, FILE_MAX)?.into(),
            path,
            mode: metadata.mode() & 0o777,
            user: name(&users, metadata.uid()),
            group: name(&groups, metadata.gid()),
        })
    };
    regular.map(read).collect()
}
