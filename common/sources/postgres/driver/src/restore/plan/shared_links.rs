//! Refuses an in-place restore into a directory that shares WAL or tablespace links with another cluster.
//!
//! A copied data directory has the same symlinks as its original, so restoring over the copy would write into the
//! original.

use crate::restore::{error::PostgresError, files, server::process::server_using, wal::directory};
use holdfast_fs::open_dir;
use holdfast_restore::Result;
use rustix::fs::{self, Stat};
use std::{
    os::fd::{AsFd as _, BorrowedFd},
    path::Path,
};

/// Maximum length of `postmaster.opts`, which holds one command line.
const OPTIONS_MAX: usize = 64 * 1024;

/// Fails if a link's target is also used by a running server, or by the directory from which this one was copied. The
/// tablespaces in `relocated` are skipped, because nothing is written through their links.
pub(super) fn refuse(dir: BorrowedFd<'_>, path: &Path, relocated: &[u32]) -> Result<()> {
    let listed = open_dir(dir, b"pg_tblspc").and_then(|links| files::list(links.as_fd()));
    let tablespaces = listed
        .unwrap_or_default()
        .into_iter()
        .filter_map(|(name, _)| String::from_utf8(name).ok()?.parse::<u32>().ok())
        .filter(|oid| !relocated.contains(oid))
        .map(|oid| format!("pg_tblspc/{oid}"));
    let command_line = files::read(dir, b"postmaster.opts", OPTIONS_MAX)?.unwrap_or_default();
    let command_line = String::from_utf8_lossy(&command_line);
    let origin = recorded_data_dir(&command_line)
        .filter(|origin| !is_same_dir(dir, origin) && origin.join("global/pg_control").exists());
    for name in tablespaces.chain([directory::NAME.to_owned()]) {
        let Ok(target) = directory::open_following_links(dir, &name) else {
            continue;
        };
        let user =
            if let Some(origin) = origin.filter(|origin| is_same_dir(target.as_fd(), &origin.join(&name))) {
                format!("the cluster in {origin:?}, of which this directory is a copy")
            } else if let Some(pid) = server_using(target.as_fd(), &name, None) {
                format!("a server running in another directory (process {pid})")
            } else {
                continue;
            };
        let link = path.join(name).display().to_string();
        return Err(PostgresError::LinkInUse { link, user }.into());
    }
    Ok(())
}

/// The data directory in the command line that a server recorded at its last start.
fn recorded_data_dir(options: &str) -> Option<&Path> {
    let (_, rest) = options.split_once(r#" "-D" ""#)?;
    Some(Path::new(rest.split_once('"')?.0)).filter(|path| path.is_absolute())
}

fn is_same_dir(dir: BorrowedFd<'_>, path: &Path) -> bool {
    let identity = |stat: Stat| (stat.st_dev, stat.st_ino);
    matches!((fs::fstat(dir), fs::stat(path)), (Ok(one), Ok(other)) if identity(one) == identity(other))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_restore::target_dir;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_copy_is_refused_while_its_stopped_origin_has_the_same_link() {
        for (link, can_be_relocated) in [("pg_wal", false), ("pg_tblspc/7", true)] {
            let temporary = tempfile::tempdir().unwrap();
            let [origin, copy, disk] = ["the origin", "copy", "disk"].map(|name| temporary.path().join(name));
            std::fs::create_dir(&disk).unwrap();
            let options = format!("/bin/postgres \"-D\" \"{}\" \"-F\"\n", origin.display());
            for data in [&origin, &copy] {
                for subdir in ["global", "pg_tblspc"] {
                    std::fs::create_dir_all(data.join(subdir)).unwrap();
                }
                std::fs::write(data.join("global/pg_control"), "").unwrap();
                std::fs::write(data.join("postmaster.opts"), &options).unwrap();
                symlink(&disk, data.join(link)).unwrap();
            }
            let is_accepted = |path: &Path, relocated: &[u32]| {
                let dir = target_dir::open_existing(path, None).unwrap().unwrap();
                refuse(dir.as_fd(), path, relocated).is_ok()
            };
            assert!(is_accepted(&origin, &[]) && !is_accepted(&copy, &[]), "{link}");
            assert_eq!(is_accepted(&copy, &[7]), can_be_relocated, "{link}");
            std::fs::remove_dir_all(&origin).unwrap();
            assert!(is_accepted(&copy, &[]), "{link}");
        }
    }
}
