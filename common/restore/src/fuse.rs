//! Mounts and unmounts FUSE file systems: directly as root, and through `fusermount3` as any other user.

use crate::{RestoreError, Result, Snapshot, error::io_error};
use fuser::{Config, Filesystem, MountOption, Session, SessionACL};
use holdfast_core::{ErrorKind, Fault};
use rustix::{
    fs::{self, Mode, OFlags},
    io::Errno,
    mount::{MountFlags, UnmountFlags},
    process::{getegid, geteuid},
};
use std::{
    ffi::CString,
    io,
    os::{
        fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd},
        unix::process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Arc, Weak},
    thread::{self, JoinHandle},
    time::Duration,
};

const DEVICE: &str = "/dev/fuse";
/// The source of the mounts in the output of `mount` and `df`.
const SOURCE_NAME: &str = "holdfast";
pub(crate) const ROOT_INODE: u64 = fuser::INodeNo::ROOT.0;
pub const FUSE_SUPER_MAGIC: fs::FsWord = 0x6573_5546;
/// Interval between reports that a mounted snapshot is still in use. The controllers retain it for a day.
pub const MARK_INTERVAL: Duration = Duration::from_secs(3600);

/// Who may access a mount, and how.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Access {
    pub(crate) is_read_only: bool,
    /// All users have access, subject to the files' modes. Otherwise only this user has, regardless of the modes.
    pub(crate) is_shared: bool,
}

/// A mounted file system. It is detached on drop.
pub struct Mount {
    path: PathBuf,
    session: JoinHandle<io::Result<()>>,
    /// The session's thread owns this handle, so that the connection does not outlast it.
    device: Weak<OwnedFd>,
}

impl Mount {
    /// Mounts a file system over the directory `dir`, whose resolved path is `path`.
    pub(crate) fn new(
        filesystem: impl Filesystem,
        dir: BorrowedFd<'_>,
        path: &Path,
        access: Access,
    ) -> Result<Self> {
        let session = if geteuid().is_root() {
            let (device, acl) = mount_as_root(dir, access).map_err(|error| mount_error(&error))?;
            Session::from_fd(filesystem, device, acl, Config::default())
                .map_err(|error| abandon(path, error))?
        } else {
            let mut config = Config::default();
            let options = &mut config.mount_options;
            options.push(MountOption::FSName(SOURCE_NAME.into()));
            options.extend(access.is_read_only.then_some(MountOption::RO));
            if access.is_shared {
                options.push(MountOption::DefaultPermissions);
                config.acl = SessionACL::All;
            }
            Session::new(filesystem, path, &config).map_err(|error| mount_error(&error))?
        };
        let device = session.as_fd().try_clone_to_owned();
        let device = Arc::new(device.map_err(|error| abandon(path, error))?);
        let thread = thread::Builder::new().name("fuse".into());
        Ok(Self {
            path: path.to_owned(),
            device: Arc::downgrade(&device),
            session: thread
                .spawn(move || {
                    let _device = device;
                    session.run()
                })
                .map_err(|error| abandon(path, error))?,
        })
    }

    /// Another handle of the FUSE device. While it is open, requests wait instead of failing if this process dies.
    pub fn share_device(&self) -> io::Result<OwnedFd> {
        self.device.upgrade().ok_or(Errno::NOTCONN)?.try_clone()
    }

    /// Whether the kernel has released the file system.
    pub fn has_ended(&self) -> bool {
        self.session.is_finished()
    }

    /// Unmounts the file system unless it is in use.
    pub fn try_unmount(&self) {
        let _ = unmount(&self.path, UnmountFlags::empty());
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if !self.has_ended()
            && let Err(error) = detach(&self.path)
        {
            tracing::warn!(%error, "cannot unmount");
        }
    }
}

fn mount_error(error: &io::Error) -> RestoreError {
    refusal(
        ErrorKind::Unsupported,
        format!("cannot mount a FUSE file system: {}", error.to_string().trim()),
        "FUSE needs access to /dev/fuse; a container also needs CAP_SYS_ADMIN; a user other than root needs \
         fusermount3 (package fuse3) and write access to the directory",
    )
}

/// Detaches a mount whose session could not start, and returns the error for that failure.
fn abandon(path: &Path, cause: io::Error) -> RestoreError {
    if let Err(error) = detach(path) {
        tracing::warn!(%error, "cannot unmount");
    }
    io_error("serve", path)(cause)
}

/// Mounts through the directory's handle, because the owner of a parent directory could redirect its path. Returns the
/// device and the access rule for the session.
fn mount_as_root(dir: BorrowedFd<'_>, access: Access) -> io::Result<(OwnedFd, SessionACL)> {
    let device = fs::open(DEVICE, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    let (sharing, acl) = if access.is_shared {
        (",allow_other,default_permissions", SessionACL::All)
    } else {
        ("", SessionACL::Owner)
    };
    let (fd, gid) = (device.as_raw_fd(), getegid().as_raw());
    let options = CString::new(format!(
        "fd={fd},rootmode=40000,user_id=0,group_id={gid}{sharing}"
    ))?;
    let mut flags = MountFlags::NOSUID | MountFlags::NODEV;
    flags.set(MountFlags::RDONLY, access.is_read_only);
    let target = format!("/proc/self/fd/{}", dir.as_raw_fd());
    rustix::mount::mount(SOURCE_NAME, target, "fuse", flags, options.as_c_str())?;
    Ok((device, acl))
}

/// Removes the FUSE mount at `path`, even if it is in use.
pub fn detach(path: &Path) -> Result<()> {
    unmount(path, UnmountFlags::DETACH).map_err(io_error("unmount", path))
}

fn unmount(path: &Path, flags: UnmountFlags) -> io::Result<()> {
    // If the mount is already gone, the directory below it may be the mount point of a disk.
    match fs::statfs(path) {
        Ok(stats) if stats.f_type != FUSE_SUPER_MAGIC => return Ok(()),
        Err(Errno::NOENT) => return Ok(()),
        _ => {}
    }
    if geteuid().is_root() {
        return Ok(rustix::mount::unmount(path, flags | UnmountFlags::NOFOLLOW)?);
    }
    let options = if flags.is_empty() { "-uq" } else { "-uqz" };
    let run = |program| {
        let mut command = Command::new(program);
        // A signal to the process group of a mount must not interrupt its unmount.
        command.process_group(0);
        command
            .args([options, "--"])
            .arg(path)
            .stdin(Stdio::null())
            .status()
    };
    match run("fusermount3").or_else(|_| run("fusermount"))? {
        status if status.success() => Ok(()),
        status => Err(io::Error::other(format!("fusermount3 failed ({status})"))),
    }
}

/// Whether `path` is a FUSE mount whose process has exited.
pub fn is_disconnected(path: &Path) -> bool {
    // Unlike `stat`, this is never answered from the kernel's cache.
    matches!(fs::statfs(path), Err(Errno::NOTCONN | Errno::CONNABORTED))
}

/// Resolves the symlinks in the path of a mount point, even if its mount is disconnected.
pub fn resolve(path: &Path) -> Result<PathBuf> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    // A trailing slash would make the kernel ask the file system whether it is a directory.
    let handle = fs::open(path.components().collect::<PathBuf>(), flags, Mode::empty());
    let resolved = handle.map_err(io::Error::from).and_then(holdfast_fs::place_of);
    resolved.map_err(io_error("resolve", path))
}

/// Checks that this process can mount, by mounting an empty file system on a temporary directory in `parent`.
pub fn probe(parent: &Path) -> Result<()> {
    struct Empty;
    impl Filesystem for Empty {}

    let dir = tempfile::TempDir::with_prefix_in("holdfast-", parent);
    let dir = dir.map_err(io_error("create a directory in", parent))?;
    let handle = std::fs::File::open(dir.path()).map_err(io_error("open", dir.path()))?;
    let access = Access {
        is_read_only: true,
        is_shared: false,
    };
    Mount::new(Empty, handle.as_fd(), &resolve(dir.path())?, access).map(drop)
}

/// Tells the controllers that a snapshot is in use. A failure is only logged, because it does not affect reads.
pub async fn mark_in_use(snapshot: Snapshot) {
    let id = snapshot.root().clear.snapshot;
    if let Err(error) = snapshot.reader().source().mark_in_use(id).await {
        tracing::warn!(snapshot = %id, %error, "cannot protect the snapshot from retention");
    }
}

/// An error of a mount or an instant restore, with its hint.
pub fn refusal(kind: ErrorKind, message: String, hint: impl Into<String>) -> RestoreError {
    RestoreError::Fault(Fault::new(kind, message).with_hint(hint.into()))
}
