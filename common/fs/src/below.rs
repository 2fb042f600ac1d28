//! Opens what lies below a directory: through no link, and never outside of it.
//!
//! `openat2` does that in one call. Kernels before 5.6 lack it, and filters of system calls forbid it (that of systemd's
//! `RestrictSUIDSGID=`, those of older containers). Then each name is opened in the directory before it, through no link
//! either: the same promise for more calls.

use rustix::{
    fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd},
    fs::{self, CWD, FileType, Mode, OFlags, ResolveFlags},
    io::{Errno, Result},
};
use std::{fs::File, sync::OnceLock};

/// Longest path that one call takes: `PATH_MAX` without the zero at its end.
const CALL_PATH_MAX: usize = 4095;

const CONFINED: ResolveFlags = ResolveFlags::BENEATH
    .union(ResolveFlags::NO_SYMLINKS)
    .union(ResolveFlags::NO_MAGICLINKS);

/// Opens a path of any length, relative to `dir`. The empty one is `dir` itself. Only with `O_PATH` may it name a link,
/// which is then opened itself.
///
/// # Errors
/// Those of `openat`; `XDEV` for a path that is absolute or has `..` in it; `LOOP` or `NOTDIR` where a link stands.
pub fn open_below(dir: impl AsFd, path: &[u8], flags: OFlags, mode: Mode) -> Result<OwnedFd> {
    let at_once = if has_openat2() { CALL_PATH_MAX } else { 0 };
    open_in_parts(dir.as_fd(), path, flags, mode, at_once)
}

/// Opens a regular file below a directory for reading. Whoever may write there could have put anything in its place: what is no file
/// is refused, and a pipe is not waited for.
///
/// # Errors
/// Those of [`open_below`]; `InvalidInput` for what is no regular file.
pub fn open_file(dir: impl AsFd, path: &[u8]) -> std::io::Result<File> {
    let file = open_below(dir, path, OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty())?;
    if FileType::from_raw_mode(fs::fstat(&file)?.st_mode).is_file() {
        return Ok(File::from(file));
    }
    Err(std::io::Error::new(
        std::io::ErrorKind::InvalidInput,
        "it is not a regular file",
    ))
}

/// Opens a directory by its name in another one, unless something is mounted there.
///
/// # Errors
/// Those of `openat`; `XDEV` for a mount point.
pub fn open_dir_of_same_mount(above: impl AsFd, name: &[u8]) -> Result<OwnedFd> {
    open_unmounted(above.as_fd(), name, has_openat2())
}

/// Whether `openat2` is there and may be called; asked once.
fn has_openat2() -> bool {
    static ANSWER: OnceLock<bool> = OnceLock::new();
    *ANSWER.get_or_init(|| {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        fs::openat2(CWD, "/", flags, Mode::empty(), ResolveFlags::empty()).is_ok()
    })
}

/// With at most two directories open on the way. Up to `at_once` bytes of the path are left to `openat2`.
fn open_in_parts(
    dir: BorrowedFd<'_>,
    path: &[u8],
    flags: OFlags,
    mode: Mode,
    at_once: usize,
) -> Result<OwnedFd> {
    if path.starts_with(b"/") || path.split(is_slash).any(|name| name == b"..") {
        return Err(Errno::XDEV);
    }
    let (mut above, mut rest) = (None::<OwnedFd>, path);
    while let Some(end) = end_of_part(rest, at_once) {
        let from = above.as_ref().map_or(dir, |above| above.as_fd());
        let passage = OFlags::PATH | OFlags::DIRECTORY;
        let next = open_part(from, &rest[..end], passage, Mode::empty())?;
        above = Some(next);
        rest = &rest[end + 1..];
    }
    let from = above.as_ref().map_or(dir, |above| above.as_fd());
    open_part(from, rest, flags, mode)
}

/// Where the part ends that must be open before the rest is; `None` for the last one.
fn end_of_part(path: &[u8], at_once: usize) -> Option<usize> {
    if path.len() <= at_once {
        return None;
    }
    let fitting = &path[..path.len().min(at_once + 1)];
    let end = fitting.iter().rposition(is_slash);
    end.or_else(|| path.iter().position(is_slash))
}

fn is_slash(byte: &u8) -> bool {
    *byte == b'/'
}

fn open_part(dir: BorrowedFd<'_>, part: &[u8], flags: OFlags, mode: Mode) -> Result<OwnedFd> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let part = if part.is_empty() { &b"."[..] } else { part };
    if part.iter().any(is_slash) {
        fs::openat2(dir, part, flags, mode, CONFINED)
    } else {
        // Of a single name the last flag but one says it all.
        fs::openat(dir, part, flags, mode)
    }
}

fn open_unmounted(above: BorrowedFd<'_>, name: &[u8], has_openat2: bool) -> Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    if has_openat2 {
        return fs::openat2(
            above,
            name,
            flags,
            Mode::empty(),
            CONFINED | ResolveFlags::NO_XDEV,
        );
    }
    let dir = open_part(above, name, flags, Mode::empty())?;
    let is_same = match (mount_id(above), mount_id(dir.as_fd())) {
        (Some(above), Some(here)) => above == here,
        // Without /proc at least other file systems are told apart.
        _ => fs::fstat(above)?.st_dev == fs::fstat(&dir)?.st_dev,
    };
    if is_same { Ok(dir) } else { Err(Errno::XDEV) }
}

/// Which mount an open file was reached through.
fn mount_id(file: BorrowedFd<'_>) -> Option<u64> {
    let about = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    let id = about.lines().find_map(|line| line.strip_prefix("mnt_id:"))?;
    id.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{io::Read as _, os::unix::fs::symlink, path::Path};

    /// By whole paths, by parts of them, and by single names.
    fn ways() -> Vec<usize> {
        let ways = [CALL_PATH_MAX, 5, 0];
        ways.into_iter()
            .filter(|way| *way == 0 || has_openat2())
            .collect()
    }

    fn open(path: &Path) -> OwnedFd {
        File::open(path).unwrap().into()
    }

    fn text(file: OwnedFd) -> String {
        let mut text = String::new();
        File::from(file).read_to_string(&mut text).unwrap();
        text
    }

    #[test]
    fn every_way_leads_to_files_below_and_through_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let (root, outside) = (dir.path().join("root"), dir.path().join("outside"));
        std::fs::create_dir_all(root.join("one/two/three")).unwrap();
        std::fs::create_dir(&outside).unwrap();
        std::fs::write(root.join("one/two/three/file"), "inside").unwrap();
        std::fs::write(outside.join("file"), "outside").unwrap();
        symlink("two", root.join("one/near")).unwrap();
        symlink(&outside, root.join("one/far")).unwrap();
        let root = open(&root);
        for at_once in ways() {
            let open = |path: &str, flags| {
                open_in_parts(root.as_fd(), path.as_bytes(), flags, Mode::empty(), at_once)
            };
            assert_eq!(
                text(open("one/two/three/file", OFlags::RDONLY).unwrap()),
                "inside"
            );
            for through_link in ["one/near/three/file", "one/far/file", "one/near", "one/far"] {
                let refused = open(through_link, OFlags::RDONLY).unwrap_err();
                assert!(
                    matches!(refused, Errno::LOOP | Errno::NOTDIR),
                    "{through_link}: {refused}"
                );
            }
            for leading_out in ["..", "../outside/file", "one/../../outside/file", "/etc/passwd"] {
                assert_eq!(open(leading_out, OFlags::RDONLY).unwrap_err(), Errno::XDEV);
            }
            assert_eq!(open("one/no/file", OFlags::RDONLY).unwrap_err(), Errno::NOENT);
            let link = open("one/near", OFlags::PATH).unwrap();
            assert_eq!(fs::readlinkat(&link, "", Vec::new()).unwrap().to_bytes(), b"two");
            let (itself, stat) = (open("", OFlags::RDONLY).unwrap(), fs::fstat(&root).unwrap());
            assert_eq!(fs::fstat(&itself).unwrap().st_ino, stat.st_ino);
        }
    }

    #[test]
    fn paths_may_be_longer_than_one_call_takes() {
        let dir = tempfile::tempdir().unwrap();
        let (root, name) = (open(dir.path()), "n".repeat(200));
        let (mut above, mut path) = (open(dir.path()), String::new());
        for _ in 0..50 {
            fs::mkdirat(&above, &name, Mode::RWXU).unwrap();
            above = open_part(above.as_fd(), name.as_bytes(), OFlags::PATH, Mode::empty()).unwrap();
            path.push_str(&name);
            path.push('/');
        }
        path.push_str("file");
        for at_once in ways() {
            let make = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY;
            let open = |flags, mode| open_in_parts(root.as_fd(), path.as_bytes(), flags, mode, at_once);
            assert!(open(make, Mode::RUSR).is_ok(), "{at_once}");
            assert_eq!(open(make, Mode::RUSR).unwrap_err(), Errno::EXIST);
            fs::unlinkat(&above, "file", fs::AtFlags::empty()).unwrap();
            assert_eq!(open(OFlags::RDONLY, Mode::empty()).unwrap_err(), Errno::NOENT);
        }
    }

    #[test]
    fn only_files_are_read_and_pipes_not_waited_for() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "text").unwrap();
        symlink("file", dir.path().join("link")).unwrap();
        let root = open(dir.path());
        fs::mknodat(&root, "pipe", FileType::Fifo, Mode::RWXU, 0).unwrap();
        assert_eq!(text(open_file(&root, b"file").unwrap().into()), "text");
        for other in ["link", "pipe", "", "absent"] {
            assert!(open_file(&root, other.as_bytes()).is_err(), "{other}");
        }
    }

    #[test]
    fn mount_points_are_not_entered() {
        let (dir, root) = (tempfile::tempdir().unwrap(), open(Path::new("/")));
        std::fs::create_dir(dir.path().join("plain")).unwrap();
        let here = open(dir.path());
        for has_openat2 in [false, has_openat2()] {
            assert!(open_unmounted(here.as_fd(), b"plain", has_openat2).is_ok());
            let refused = open_unmounted(root.as_fd(), b"proc", has_openat2).unwrap_err();
            assert_eq!(refused, Errno::XDEV);
        }
    }
}
