//! Moves the files of a new installation out of the way of a restore. Nothing is deleted.

use super::layout::Layout;
use crate::restore::consent::Consent;
use holdfast_core::{Result, fault, format_size};
use holdfast_engine::config::drop_in;
use holdfast_fs::{parent_dir, sync_dir};
use holdfast_net::durable;
use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

/// The most that is copied to another file system. More than this is hardly a new installation.
const COPIED_MAX: u64 = 1 << 30;
/// The least size that an entry counts for, which also bounds the number of entries that are examined.
const ENTRY_SIZE_MIN: u64 = 4096;
/// Maximum number of attempts that may move the same path aside in one run.
const VERSIONS_MAX: usize = 100;

/// The entries that are moved to clear a path. A directory itself stays, because it may be a mount point.
fn content(path: &Path) -> io::Result<Vec<PathBuf>> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Ok(metadata) if metadata.is_dir() => {
            let mut entries = fs::read_dir(path)?
                .map(|entry| Ok(entry?.path()))
                .collect::<io::Result<Vec<_>>>()?;
            entries.retain(|entry| !entry.ends_with("lost+found"));
            Ok(entries)
        }
        other => other.map(|_| vec![path.into()]),
    }
}

/// Checks that the paths can be cleared. Returns the approximate size of their content, up to [`COPIED_MAX`] for each.
pub(super) fn check(consent: &Consent, layout: &Layout, paths: &[PathBuf]) -> Result<u64> {
    let mut total = 0;
    let mut copied = 0;
    for path in paths {
        let mut size = 0_u64;
        let mut pending = content(path).map_err(fault::io_at("list", path))?;
        while let Some(entry) = pending.pop().filter(|_| size <= COPIED_MAX) {
            // A service of the new installation may still be running, and remove its files.
            let Ok(metadata) = entry.symlink_metadata() else {
                continue;
            };
            size += metadata.len().max(ENTRY_SIZE_MIN);
            if metadata.is_dir() {
                pending.extend(content(&entry).unwrap_or_default());
            }
        }
        let mount = layout.mount_of(path);
        total += size;
        copied += if mount == layout.mount_of(&consent.aside_root()) {
            0
        } else {
            size
        };
        let reason = if let Some(inner) = layout.mounts_in(path).find(|point| *point != path) {
            format!("contains the mount point {}", inner.display())
        } else if size > 0 && mount.is_some_and(|(_, is_remote)| *is_remote) {
            "has data on a network file system".into()
        } else if copied > COPIED_MAX {
            format!(
                "is on a disk that already has more than {} of data",
                format_size(COPIED_MAX)
            )
        } else {
            continue;
        };
        return Err(fault::conflict(format!(
            "{} {reason}; empty it yourself or, if its data has survived, leave the source out with --omit",
            path.display()
        )));
    }
    Ok(total)
}

/// Moves the content of the paths aside, except where this run has done so before.
pub(super) fn clear(consent: &mut Consent, layout: &Layout, mut paths: Vec<PathBuf>) -> Result<()> {
    paths.retain(|path| !consent.progress.cleared.contains(path));
    check(consent, layout, &paths)?;
    for path in &paths {
        for entry in content(path).map_err(fault::io_at("list", path))? {
            move_away(consent, &entry)?;
        }
    }
    consent.progress.cleared.extend(paths);
    consent.save_progress()
}

/// Copies a file that is about to be rewritten.
pub(super) fn keep_copy(consent: &Consent, path: &Path) -> Result<()> {
    copy(path, &destination(consent, path)?).map_err(fault::io_at("save a copy of", path))
}

#[expect(clippy::disallowed_methods, reason = "both directories are synced")]
pub(super) fn move_away(consent: &Consent, path: &Path) -> Result<()> {
    let to = destination(consent, path)?;
    let moved = match fs::rename(path, &to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => copy(path, &to).and_then(|()| {
            if path.symlink_metadata()?.is_dir() {
                fs::remove_dir_all(path)
            } else {
                fs::remove_file(path)
            }
        }),
        renamed => renamed.and_then(|()| sync_dir(parent_dir(&to))),
    };
    moved
        .and_then(|()| sync_dir(parent_dir(path)))
        .map_err(fault::io_at("move aside", path))
}

/// Returns an unused path whose parent exists.
fn destination(consent: &Consent, path: &Path) -> Result<PathBuf> {
    durable::create_private_dir(&consent.aside_root())?;
    let plain = consent
        .progress
        .aside
        .join(path.strip_prefix("/").unwrap_or(path));
    for dir in Vec::from_iter(plain.ancestors().skip(1).take_while(|dir| !dir.exists()))
        .into_iter()
        .rev()
    {
        drop_in::create_dir(dir, 0o700)?;
    }
    let numbered = (2..=VERSIONS_MAX).map(|number| {
        let mut name = plain.clone().into_os_string();
        name.push(format!(".{number}"));
        PathBuf::from(name)
    });
    let free = [plain.clone()]
        .into_iter()
        .chain(numbered)
        .find(|to| to.symlink_metadata().is_err());
    free.ok_or_else(|| fault::conflict(format!("{} has too many versions; remove some", plain.display())))
}

pub(super) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let output = Command::new("cp").args(["-a", "--"]).args([from, to]).output()?;
    if !output.status.success() {
        return Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        ));
    }
    Ok(rustix::fs::syncfs(fs::File::open(parent_dir(to))?)?)
}
