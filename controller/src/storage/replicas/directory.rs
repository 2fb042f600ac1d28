//! Creates a secondary store in a directory, or explains how to make the directory writable for the controller.

use super::location::device;
use crate::{
    error::{Error, Result},
    wire::invalid,
};
use holdfast_core::{StoreId, shell};
use holdfast_store::{DirStore, MARKER, StoreError};
use rustix::fs::{Access, StatVfsMountFlags, access, statvfs};
use std::{io, path::Path};

/// Directories that the packaged unit hides or replaces, whatever `ReadWritePaths=` lists.
const HIDDEN_BY_UNIT: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];
const DROP_IN_DIR: &str = "/etc/systemd/system/holdfast-controller.service.d";

/// Opens or creates the store. A dry run returns `None` instead of creating it.
pub(super) fn create_or_open(path: &Path, is_removable: bool, is_dry_run: bool) -> Result<Option<DirStore>> {
    let refused = |reason: &str| invalid(format!("{}: {reason}", path.display()));
    let unwritable =
        |error: io::Error| refused(&format!("{error}; {}", remedy(path, is_removable, error.kind())));
    let canonical = path.canonicalize().map_err(unwritable)?;
    if !canonical.is_dir() {
        return Err(refused("it is not a directory"));
    }
    if canonical
        .ancestors()
        .skip(1)
        .any(|ancestor| ancestor.join(MARKER).exists())
    {
        return Err(refused("it is inside another store"));
    }
    let writable = access(path, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK)
        .map_err(|errno| unwritable(errno.into()));
    if canonical.join(MARKER).exists() {
        // `apply` can attach a read-only store for repairs. The commands that test first expect to copy to it.
        if is_dry_run {
            writable?;
        }
        return Ok(Some(DirStore::open_read_only(path)?));
    }
    if is_removable && device(path) == device(Path::new("/")) {
        return Err(refused(
            "it is on the root file system; mount the removable disk first",
        ));
    }
    // Checked first, so that nobody is advised to change the owner of a directory that is in use.
    if matches!(DirStore::is_unused(path), Ok(false)) {
        return Err(Error::conflict(format!(
            "{} contains other files; a new store needs an empty directory",
            path.display()
        )));
    }
    writable?;
    if is_dry_run {
        return Ok(None);
    }
    match DirStore::create(path, StoreId::generate()) {
        Err(error @ StoreError::Io { .. }) => Err(invalid(error.to_string())),
        store => Ok(Some(store?)),
    }
}

/// Returns all steps that make `path` writable, so that the next attempt succeeds.
fn remedy(path: &Path, is_removable: bool, cause: io::ErrorKind) -> String {
    let is_read_only = |path: &Path| {
        let nearest = path.ancestors().find_map(|ancestor| statvfs(ancestor).ok());
        nearest.is_some_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY))
    };
    // systemd sets this variable, and `ProtectSystem=strict` makes the root read-only.
    let is_sandboxed = std::env::var_os("INVOCATION_ID").is_some() && is_read_only(Path::new("/"));
    if is_sandboxed && let Some(hidden) = HIDDEN_BY_UNIT.iter().find(|hidden| path.starts_with(hidden)) {
        return format!("the controller's systemd unit hides {hidden}; use a directory below /mnt or /srv");
    }
    let (dir, user) = (
        shell::quoted(&path.to_string_lossy()),
        rustix::process::geteuid().as_raw(),
    );
    let mut commands = format!("mkdir -p {dir} && chown {user} {dir} && chmod u+rwx {dir}");
    if is_sandboxed && is_read_only(path) {
        // Listing a path on a removable disk would keep that disk mounted inside the unit.
        let outside_disk = path.ancestors().find(|ancestor| {
            is_removable && ancestor.parent().is_some() && device(ancestor) == device(Path::new("/"))
        });
        let allowed = outside_disk.unwrap_or(path).to_string_lossy();
        let allowed = allowed
            .replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('%', "%%");
        // With `-`, the controller also starts while the directory is missing.
        let setting = shell::quoted(&format!("ReadWritePaths=\"-{allowed}\""));
        commands.push_str(&format!(
            " && mkdir -p {DROP_IN_DIR} && (echo '[Service]' && echo {setting}) >> {DROP_IN_DIR}/stores.conf && \
             systemctl daemon-reload && systemctl restart holdfast-controller"
        ));
    }
    let first = match cause {
        io::ErrorKind::NotFound => "mount the disk on the controller's host",
        io::ErrorKind::ReadOnlyFilesystem => {
            "check that the disk is mounted read-write on the controller's host"
        }
        _ => {
            "check that nothing else uses this directory on the controller's host and that its parents are accessible"
        }
    };
    format!("{first}, then run there as root: {commands}")
}
