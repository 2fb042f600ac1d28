//! Preserves logs, settings, keys and other user files in a data directory during an in-place restore.
//!
//! WAL replay does not recreate these files, so those that differ from the snapshot are moved aside.

use crate::restore::{
    DATA, Note,
    files::{self, Owner, failed, make_dir},
    wal::directory,
};
use holdfast_core::Code;
use holdfast_fs::open_dir;
use holdfast_repo::{Entry, EntryKind};
use holdfast_restore::{BlobOpener, Result, Snapshot, files::is_mount, join_path, shown};
use rustix::fs::{self, AtFlags, RenameFlags};
use std::{
    os::{
        fd::{AsFd as _, BorrowedFd},
        unix::fs::MetadataExt as _,
    },
    path::Path,
};

/// Name prefix of the directories that receive the moved files.
const ASIDE_PREFIX: &str = "files.before-restore-";
/// Directories below this depth are moved as a whole.
const DEPTH_MAX: usize = 8;
/// Maximum number of files that the note for the operator lists.
const LISTED_MAX: usize = 10;
/// The top-level entries that PostgreSQL itself manages; see "Database File Layout" in its documentation.
const SERVER_ENTRIES: &str = "PG_VERSION backup_label backup_label.old backup_manifest base current_logfiles global pg_commit_ts \
    pg_dynshmem pg_logical pg_multixact pg_notify pg_replslot pg_serial pg_snapshots pg_stat pg_stat_tmp pg_subtrans pg_tblspc \
    pg_twophase pg_wal pg_xact postmaster.opts postmaster.pid promote recovery.signal standby.signal tablespace_map \
    tablespace_map.old";

fn is_server_entry(name: &[u8]) -> bool {
    name.starts_with(b".holdfast-")
        || name == crate::restore::instant::state::FETCHED_DIR.as_bytes()
        || SERVER_ENTRIES.split(' ').any(|known| known.as_bytes() == name)
}

/// The top-level names that a restore leaves untouched: directories that restores moved aside, `lost+found`, and user
/// files that are mount points.
pub(crate) fn kept_names(dir: BorrowedFd<'_>) -> Result<Vec<Vec<u8>>> {
    let all = files::list(dir).map_err(failed("list", b"the data directory"))?;
    let is_kept = |name: &Vec<u8>| {
        [ASIDE_PREFIX, directory::ASIDE_PREFIX]
            .iter()
            .any(|prefix| name.starts_with(prefix.as_bytes()))
            || name == files::LOST_AND_FOUND
            || (!is_server_entry(name) && is_mount(dir, name))
    };
    Ok(all.into_iter().map(|(name, _)| name).filter(is_kept).collect())
}

/// Moves the user files that differ from the snapshot aside, and returns a note that gives their location.
pub(crate) fn set_aside(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    (data, path): (BorrowedFd<'_>, &Path),
    owner: Owner,
) -> Result<Option<Note>> {
    let kept = kept_names(data)?;
    let numbers = kept.iter().filter_map(|name| {
        std::str::from_utf8(name)
            .ok()?
            .strip_prefix(ASIDE_PREFIX)?
            .parse::<u32>()
            .ok()
    });
    let name = format!("{ASIDE_PREFIX}{}", numbers.max().unwrap_or(0).saturating_add(1));
    let mut mover = Mover {
        opener,
        snapshot,
        owner,
        kept,
    };
    let mut moved = mover.move_changed(data, DATA.as_bytes(), (data, name.as_bytes()), 0)?;
    if moved.len() > LISTED_MAX {
        let more = moved.split_off(LISTED_MAX).len();
        moved.push(format!("and {more} more"));
    }
    Ok((!moved.is_empty()).then(|| Note {
        code: Code::Problem,
        text: format!(
            "logs, settings and other files that differ from the backup are kept in {}: {}",
            path.join(name).display(),
            moved.join(", ")
        ),
        next: "copy any newer settings and keys that you need, then remove that directory".into(),
    }))
}

/// Walks the data directory and moves changed user files aside. The top-level names in `kept` are skipped.
struct Mover<'m> {
    opener: &'m mut BlobOpener,
    snapshot: &'m Snapshot,
    owner: Owner,
    kept: Vec<Vec<u8>>,
}

impl Mover<'_> {
    /// Moves the entries of `from` that differ from the snapshot's `tree` into a new directory `aside` in `parent`.
    /// Returns the names of the entries that were moved, completely or in part. `depth` is 0 for the data directory.
    fn move_changed(
        &mut self,
        from: BorrowedFd<'_>,
        tree: &[u8],
        (parent, aside): (BorrowedFd<'_>, &[u8]),
        depth: usize,
    ) -> Result<Vec<String>> {
        let saved = self.snapshot.list_blocking(self.opener, tree)?;
        let mut names = files::list(from).map_err(failed("list", tree))?;
        names.retain(|(name, _)| {
            !is_mount(from, name) && (depth > 0 || !(is_server_entry(name) || self.kept.contains(name)))
        });
        names.sort();
        let to = make_dir(parent, aside)?;
        let mut moved = Vec::new();
        for (name, _) in names {
            let index = saved.binary_search_by(|found| found.entry.name.cmp(&name));
            let entry = index.ok().map(|index| &saved[index].entry);
            let is_dir =
                depth < DEPTH_MAX && entry.is_some_and(|entry| matches!(entry.kind, EntryKind::Dir { .. }));
            if is_dir && let Ok(subdir) = open_dir(from, &name) {
                if self
                    .move_changed(
                        subdir.as_fd(),
                        &join_path(tree, &name),
                        (to.as_fd(), &name),
                        depth + 1,
                    )?
                    .is_empty()
                {
                    continue;
                }
            } else if entry.is_some_and(|entry| is_unchanged(from, entry)) {
                continue;
            } else {
                fs::renameat_with(from, &name[..], &to, &name[..], RenameFlags::NOREPLACE)
                    .map_err(failed("move aside", &name))?;
            }
            moved.push(shown(&name));
        }
        let finished = if moved.is_empty() {
            fs::unlinkat(parent, aside, AtFlags::REMOVEDIR)
        } else {
            let result = self.owner.apply_to(to.as_fd(), self.owner.dir_mode());
            result.and_then(|()| [to.as_fd(), parent, from].into_iter().try_for_each(fs::fsync))
        };
        finished.map_err(failed("finish", aside))?;
        Ok(moved)
    }
}

/// Whether the file has the size and modification time of the snapshot's entry, or the symlink has its target.
fn is_unchanged(dir: BorrowedFd<'_>, entry: &Entry) -> bool {
    match &entry.kind {
        EntryKind::File { size, .. } => {
            let metadata = holdfast_fs::open_file(dir, &entry.name).and_then(|file| file.metadata());
            metadata.is_ok_and(|metadata| {
                // A backup over the replication protocol records whole seconds.
                (metadata.len(), metadata.mtime()) == (*size, entry.mtime.secs)
                    && [0, metadata.mtime_nsec()].contains(&entry.mtime.nanos.into())
            })
        }
        EntryKind::Symlink { target } => {
            fs::readlinkat(dir, &entry.name[..], Vec::new()).is_ok_and(|link| link.to_bytes() == &target[..])
        }
        _ => false,
    }
}
