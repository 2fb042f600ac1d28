//! Recognises running database servers, and the side files of SQLite databases.

use crate::{
    engine::{outcome::record_problem, shared::Shared, state::live_data::PathList},
    selection::{Root, Rules, open_beneath},
};
use holdfast_core::{Names, limits::LISTED_PROBLEMS_MAX};
use holdfast_job::gap::{Cause, Gap};
use holdfast_restore::{server_files::TABLESPACE_PREFIX, sqlite};
use rustix::{
    fs::{AtFlags, OFlags, Stat, statat},
    io::Errno,
    process::FlockType,
};
use std::{
    ffi::OsStr,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::{Path, PathBuf},
};

/// Opens the directory of the file at `path` below the directory of `root`. Also returns the file's name.
pub(super) fn open_parent<'p>(root: &Root, path: &'p Path) -> rustix::io::Result<(OwnedFd, &'p [u8])> {
    let parent = path.parent().unwrap_or(Path::new(""));
    let dir = open_beneath(&root.dir, parent, OFlags::RDONLY | OFlags::DIRECTORY)?;
    Ok((dir, path.file_name().unwrap_or_default().as_bytes()))
}

/// After a second pass, reports each database that does not match its separately stored log or journal.
pub(super) fn check_unmerged(shared: &Shared) {
    for root in shared
        .settings
        .selection
        .roots
        .iter()
        .filter(|_| shared.live.is_second_pass)
    {
        for (path, unmerged) in root.first_pass.take_unmerged() {
            let full_path = match root.file {
                Some(_) => root.path.clone(),
                None => holdfast_restore::join_path(&root.path, path.as_os_str().as_bytes()),
            };
            let (side_path, mut problems) =
                ([&full_path, unmerged.suffix()].concat(), shared.problems.lock());
            let is_read = problems.len() < LISTED_PROBLEMS_MAX
                && problems.iter().all(|problem| problem.path != side_path);
            if !is_read
                || !open_parent(root, &path)
                    .is_ok_and(|(dir, name)| unmerged.is_consistent(dir.as_fd(), name))
            {
                record_problem(&shared.stats, &mut problems, full_path, &unmerged.problem);
            }
        }
    }
}

/// The gaps of the files that changed each time they were read.
pub(super) fn torn_files(changed: PathList) -> Vec<Gap> {
    let gap = |path: Vec<u8>| {
        let path = String::from_utf8_lossy(&path);
        let text = format!(
            "{path} changed each time it was read, so its copy may be inconsistent; exclude it, or pause its \
             application in a hook"
        );
        Gap::new(Cause::Torn, path, text)
    };
    changed.into_sorted().into_iter().map(gap).collect()
}

/// Whether each SQLite database below a root is stored as one consistent file.
pub(super) fn merges_databases(shared: &Shared, rules: &Rules) -> bool {
    shared.live.copy_dir.is_some() && matches!(rules, Rules::Ignore(_))
}

/// Whether the regular file `name` in `dir` is a SQLite database. Fails only if that is unknown because of a lease.
pub(super) fn is_database(shared: &Shared, dir: &OwnedFd, name: &[u8]) -> rustix::io::Result<bool> {
    let Some(stat) = sqlite::stat_file(dir, name) else {
        return Ok(false);
    };
    let open = |flags| open_beneath(dir, Path::new(OsStr::from_bytes(name)), flags);
    match shared
        .access_times
        .open(stat.st_uid, OFlags::RDONLY | OFlags::NONBLOCK, open)
    {
        Err(Errno::AGAIN) => Err(Errno::AGAIN),
        opened => Ok(opened.is_ok_and(|file| sqlite::starts_with(file, sqlite::HEADER))),
    }
}

/// Whether the name at `index` has a pending log or journal, and may therefore have changed without a new timestamp.
pub(super) fn has_pending_side_file(dir: &OwnedFd, names: &Names, index: usize) -> bool {
    let Some((name, _)) = names.get(index) else {
        return false;
    };
    // The names are sorted, so those with this prefix follow directly.
    for (next, _) in (index + 1..names.len()).filter_map(|index| names.get(index)) {
        match next.strip_prefix(name).and_then(<[u8]>::first) {
            Some(b'-') => return sqlite::has_pending(dir, name),
            Some(byte) if *byte < b'-' => {}
            _ => return false,
        }
    }
    names.is_cut() && sqlite::has_pending(dir, name)
}

/// Whether a regular file shows that a database server is using its directory.
pub(super) fn marks_running_server(dir: &OwnedFd, name: &[u8], stat: &Stat) -> bool {
    match name {
        // PostgreSQL and InnoDB delete these files at shutdown, and MongoDB empties its file.
        b"postmaster.pid" | b"ibtmp1" => true,
        b"mongod.lock" => stat.st_size > 0,
        b"ibdata1" | b"WiredTiger.lock" => holdfast_fs::open_file(dir, name)
            .is_ok_and(|file| sqlite::is_locked_against(file, FlockType::ReadLock)),
        _ => false,
    }
}

/// The tablespace or separate WAL directory that the subdirectory `name` of `dir`, which is at `path`, suggests. Its
/// files do not show whether a server is running.
pub(super) fn linked_server_dir(dir: &OwnedFd, path: &Path, name: &[u8]) -> Option<PathBuf> {
    if name == b"archive_status" {
        let is_in_data_dir = statat(dir, "../PG_VERSION", AtFlags::SYMLINK_NOFOLLOW).is_ok();
        return (!is_in_data_dir || path.as_os_str().is_empty()).then(|| path.to_owned());
    }
    let version = name.strip_prefix(TABLESPACE_PREFIX)?;
    (version.first()?.is_ascii_digit()).then(|| path.join(OsStr::from_bytes(name)))
}

/// Whether the root at `index` is a side file of a database that is another root, and includes its content.
pub(super) fn is_side_file_root(shared: &Shared, index: usize) -> bool {
    let roots = &shared.settings.selection.roots;
    let Some(database) = sqlite::database_of(&roots[index].path) else {
        return false;
    };
    let mut databases = roots.iter().filter(|root| root.path == database);
    let suffix = &roots[index].path[database.len()..];
    databases.any(|root| {
        merges_databases(shared, &root.rules)
            && root.file.as_ref().is_some_and(|name| {
                let path = Path::new(OsStr::from_bytes(name));
                !(shared.live.is_second_pass
                    && root.first_pass.claim_side_file(root.dir.as_fd(), path, suffix))
                    && is_database(shared, &root.dir, name) == Ok(true)
            })
    })
}
