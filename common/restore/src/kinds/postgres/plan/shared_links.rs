//! A copy of a data directory has its origin's links, to WAL and tablespaces: a restore over the copy would write into the origin.

use crate::{
    Result,
    error::postgres::PostgresError,
    kinds::postgres::{files, server::process::server_using, wal::directory},
};
use rustix::fs::{self, Stat};
use std::{
    os::fd::{AsFd as _, BorrowedFd},
    path::Path,
};

/// Longest `postmaster.opts`: one command line.
const OPTIONS_MAX: usize = 64 * 1024;

/// Refuses links that a running server has too, or the directory that this one was copied from. Tablespaces that are `sent_elsewhere`
/// do not count: nothing is written where their links lead.
pub(super) fn refuse(dir: BorrowedFd<'_>, path: &Path, sent_elsewhere: &[u32]) -> Result<()> {
    let listed = files::open_dir(dir, b"pg_tblspc").and_then(|links| files::list(links.as_fd()));
    let tablespaces = listed
        .unwrap_or_default()
        .into_iter()
        .filter_map(|(name, _)| String::from_utf8(name).ok()?.parse::<u32>().ok())
        .filter(|oid| !sent_elsewhere.contains(oid))
        .map(|oid| format!("pg_tblspc/{oid}"));
    let options = files::read(dir, b"postmaster.opts", OPTIONS_MAX)?.unwrap_or_default();
    let options = String::from_utf8_lossy(&options);
    let origin = started_in(&options)
        .filter(|origin| !is_same(dir, origin) && origin.join("global/pg_control").exists());
    for name in tablespaces.chain([directory::NAME.to_owned()]) {
        let Ok(place) = directory::follow(dir, &name) else {
            continue;
        };
        let user = if let Some(origin) = origin.filter(|origin| is_same(place.as_fd(), &origin.join(&name))) {
            format!("the cluster in {origin:?}, of which this directory is a copy")
        } else if let Some(pid) = server_using(place.as_fd(), &name, None) {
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
fn started_in(options: &str) -> Option<&Path> {
    let (_, rest) = options.split_once(r#" "-D" ""#)?;
    Some(Path::new(rest.split_once('"')?.0)).filter(|path| path.is_absolute())
}

fn is_same(dir: BorrowedFd<'_>, path: &Path) -> bool {
    let identity = |about: Stat| (about.st_dev, about.st_ino);
    matches!((fs::fstat(dir), fs::stat(path)), (Ok(one), Ok(other)) if identity(one) == identity(other))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::target_dir;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_copy_is_refused_while_its_stopped_origin_has_the_same_link() {
        for (link, can_be_sent) in [("pg_wal", false), ("pg_tblspc/7", true)] {
            let temporary = tempfile::tempdir().unwrap();
            let [origin, copy, disk] = ["the origin", "copy", "disk"].map(|name| temporary.path().join(name));
            std::fs::create_dir(&disk).unwrap();
            let options = format!("/bin/postgres \"-D\" \"{}\" \"-F\"\n", origin.display());
            for data in [&origin, &copy] {
                for below in ["global", "pg_tblspc"] {
                    std::fs::create_dir_all(data.join(below)).unwrap();
                }
                std::fs::write(data.join("global/pg_control"), "").unwrap();
                std::fs::write(data.join("postmaster.opts"), &options).unwrap();
                symlink(&disk, data.join(link)).unwrap();
            }
            let is_free = |path: &Path, sent: &[u32]| {
                let dir = target_dir::look(path, None).unwrap().unwrap();
                refuse(dir.as_fd(), path, sent).is_ok()
            };
            assert!(is_free(&origin, &[]) && !is_free(&copy, &[]), "{link}");
            assert_eq!(is_free(&copy, &[7]), can_be_sent, "{link}");
            std::fs::remove_dir_all(&origin).unwrap();
            assert!(is_free(&copy, &[]), "{link}");
        }
    }
}
