//! Manages the data directory during a restore: locks it with a marker file, disables the cluster that is replaced, and
//! writes the final files that let a server start.

use super::{
    TablespaceTarget,
    files::{self, Owner, failed, make_dir},
    instant,
    marker::{self, Marker, Phase},
    node_settings,
    plan::{Plan, StartMode, inspect},
};
use crate::restore::error::PostgresError;
use holdfast_fs::{open_below, open_dir};
use holdfast_postgres::{CONTROL_FILE_LEN, Recovery, RecoveryMode, SystemId};
use holdfast_restore::{AllowedTargets, RestoreError, Result, target_dir};
use rustix::{
    fs::{self, AtFlags, FlockOperation, Mode, OFlags},
    io::Errno,
};
use std::{
    ffi::OsStr,
    os::{
        fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::Path,
};

/// The temporary name of the replaced cluster's control file, which is removed when the restore completes.
pub(super) const CONTROL_ASIDE: &str = "pg_control.before-restore";
const CONTROL_FILE: &[u8] = b"pg_control";

/// The open data directory, with a lock on its marker file.
pub(super) struct LockedDataDir {
    dir: OwnedFd,
    marker_file: OwnedFd,
    system_id: SystemId,
}

impl LockedDataDir {
    /// Creates the directory if necessary, and writes the marker that shows that a restore has begun. Also returns the
    /// phase to continue with: `Aside` if the replaced cluster's files must still be moved aside, otherwise `Place`.
    ///
    /// # Errors
    /// `Conflict` if another restore is using the directory, or if it has changed since it was inspected.
    pub(super) fn begin(
        plan: &Plan,
        system_id: SystemId,
        allowed: Option<&AllowedTargets>,
    ) -> Result<(Self, Phase)> {
        let shown = || plan.dir.display().to_string();
        let dir = open_or_create(&plan.dir, allowed)?;
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NONBLOCK;
        let marker_file = open_below(&dir, marker::NAME.as_bytes(), flags, Mode::RUSR | Mode::WUSR)
            .map_err(failed("open", marker::NAME.as_bytes()))?;
        // Ignore other errors, because some network file systems do not support locks.
        if fs::flock(&marker_file, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
            return Err(PostgresError::Busy { dir: shown() }.into());
        }
        let locked = Self {
            dir,
            marker_file,
            system_id,
        };
        // An instant restore may have started its server since the inspection.
        if let Err(error) = instant::state::refuse_overwrite(&plan.dir) {
            files::remove(locked.dir(), marker::NAME.as_bytes())?;
            return Err(error);
        }
        let phase = match plan.begin {
            StartMode::Fresh => {
                let empty = files::is_empty_except(locked.dir(), marker::NAME.as_bytes());
                if !empty.map_err(failed("list", plan.dir.as_os_str().as_bytes()))? {
                    return Err(PostgresError::NotEmpty { dir: shown() }.into());
                }
                Phase::Place
            }
            StartMode::Resume => {
                let found = files::read(locked.dir(), marker::NAME.as_bytes(), marker::LEN_MAX)?;
                match found.as_deref().and_then(Marker::parse) {
                    Some((found_id, phase)) if found_id == system_id => {
                        instant::state::discard(locked.dir())?;
                        phase
                    }
                    _ => return Err(PostgresError::Foreign { dir: shown() }.into()),
                }
            }
            StartMode::Replace => Phase::Aside,
        };
        locked.record_phase(phase)?;
        Ok((locked, phase))
    }

    pub(super) fn dir(&self) -> BorrowedFd<'_> {
        self.dir.as_fd()
    }

    /// Duplicates the directory's handle.
    pub(super) fn handle(&self) -> Result<OwnedFd> {
        self.dir
            .try_clone()
            .map_err(|source| RestoreError::io("open", "the data directory", source))
    }

    /// Durably records the phase in the marker file.
    pub(super) fn record_phase(&self, phase: Phase) -> Result<()> {
        let bytes = Marker::new(self.system_id, phase).bytes();
        let written = (|| {
            let mut offset = 0;
            while offset < bytes.len() {
                offset += rustix::io::pwrite(&self.marker_file, &bytes[offset..], offset as u64)?;
            }
            fs::ftruncate(&self.marker_file, bytes.len() as u64)?;
            fs::fsync(&self.marker_file)?;
            fs::fsync(&self.dir)
        })();
        written.map_err(failed("write", marker::NAME.as_bytes()))
    }

    /// Prevents the replaced cluster from starting, by moving its control file aside.
    ///
    /// # Errors
    /// `Conflict` if the cluster has changed since it was inspected, which may have been hours ago. Nothing is modified
    /// in that case.
    pub(super) fn disable(&self, plan: &Plan) -> Result<()> {
        if let Err(error) = self.move_control_file_aside(plan) {
            // Remove the marker only if the cluster still has its control file. Otherwise only the marker identifies
            // the cluster, and the next restore needs it to resume.
            if fs::statat(&self.dir, "global/pg_control", AtFlags::SYMLINK_NOFOLLOW).is_ok() {
                // Best effort: the marker has no effect in a complete cluster.
                let _ = files::remove(self.dir(), marker::NAME.as_bytes());
            }
            return Err(error);
        }
        Ok(())
    }

    /// Empties a directory that was empty before the restore.
    pub(super) fn roll_back(&self) -> Result<()> {
        instant::state::discard(self.dir())?;
        // Go through the open handle, in case the path is swapped. Symlinks below it are not followed.
        let handle = format!("/proc/self/fd/{}", self.dir.as_raw_fd());
        for (name, _) in files::list(self.dir()).map_err(failed("list", b"the data directory"))? {
            if name == marker::NAME.as_bytes() || name == files::LOST_AND_FOUND {
                continue;
            }
            match fs::unlinkat(&self.dir, &name[..], AtFlags::empty()) {
                Err(Errno::ISDIR) => std::fs::remove_dir_all(
                    Path::new(&handle).join(OsStr::from_bytes(&name)),
                )
                .map_err(|source| RestoreError::io("remove", holdfast_restore::shown(&name), source))?,
                outcome => outcome.map_err(failed("remove", &name))?,
            }
        }
        self.remove_marker()
    }

    /// Records that the restore has ended.
    pub(super) fn remove_marker(&self) -> Result<()> {
        files::remove(self.dir(), marker::NAME.as_bytes())
    }

    /// Renames the control file, without which no server starts. Fails if a server is running or has run since the
    /// inspection.
    fn move_control_file_aside(&self, plan: &Plan) -> Result<()> {
        let global = match open_dir(&self.dir, b"global") {
            Ok(global) => global,
            Err(Errno::NOENT) => return Ok(()),
            Err(errno) => return Err(failed("enter", b"global")(errno)),
        };
        inspect::refuse_running(self.dir(), &plan.dir)?;
        let control = files::read(global.as_fd(), CONTROL_FILE, CONTROL_FILE_LEN)?;
        if plan.replaces_cluster() && control != plan.control {
            let dir = plan.dir.display().to_string();
            return Err(PostgresError::Changed { dir }.into());
        }
        match fs::renameat(&global, CONTROL_FILE, &global, CONTROL_ASIDE) {
            Ok(()) => {}
            Err(Errno::NOENT) => return Ok(()),
            Err(errno) => return Err(failed("rename", b"global/pg_control")(errno)),
        }
        // Check again. A server that read the control file just before the rename has written its PID file by now, or
        // exits because the control file is gone.
        if let Err(running) = inspect::refuse_running(self.dir(), &plan.dir) {
            fs::renameat(&global, CONTROL_ASIDE, &global, CONTROL_FILE)
                .map_err(failed("rename back", b"global/pg_control"))?;
            return Err(running);
        }
        fs::fsync(&global).map_err(failed("sync", b"global"))
    }

    /// Creates the tablespace links. Call this before the tablespace directories are filled, so that a resumed restore
    /// recognises them as part of this cluster.
    pub(super) fn link_tablespaces(&self, tablespaces: &[TablespaceTarget], owner: Owner) -> Result<()> {
        if tablespaces.is_empty() {
            return Ok(());
        }
        let links = make_dir(self.dir(), b"pg_tblspc")?;
        for target in tablespaces {
            let name = target.oid.to_string();
            let destination = target.dir.as_os_str().as_bytes();
            let is_correct =
                fs::readlinkat(&links, &name, Vec::new()).is_ok_and(|link| link.to_bytes() == destination);
            if !is_correct {
                let failed = |doing| failed(doing, name.as_bytes());
                match fs::unlinkat(&links, &name, AtFlags::empty()) {
                    Ok(()) | Err(Errno::NOENT) => {}
                    Err(errno) => return Err(failed("replace")(errno)),
                }
                fs::symlinkat(destination, &links, &name).map_err(failed("link"))?;
            }
            owner
                .apply_to_symlink(links.as_fd(), name.as_bytes())
                .map_err(failed("set the owner of", name.as_bytes()))?;
        }
        fs::fsync(&links).map_err(failed("sync", b"pg_tblspc"))
    }

    /// Writes the files that make the directory a startable cluster. The control file is written last, once everything
    /// else is on disk. `control` is its name and content.
    pub(super) fn make_startable(
        &self,
        label: &[u8],
        map: Option<&[u8]>,
        control: (&str, &[u8]),
        owner: Owner,
        recovery: Option<&Recovery>,
        is_disposable: bool,
    ) -> Result<()> {
        for mode in [RecoveryMode::Primary, RecoveryMode::Standby] {
            let name = mode.signal_file().as_bytes();
            match recovery {
                Some(recovery) if recovery.mode == mode => files::write(self.dir(), name, b"", owner)?,
                _ => files::remove(self.dir(), name)?,
            }
        }
        files::write(self.dir(), b"backup_label", label, owner)?;
        match map {
            Some(map) => files::write(self.dir(), b"tablespace_map", map, owner)?,
            None => files::remove(self.dir(), b"tablespace_map")?,
        }
        owner
            .apply_to(self.dir(), owner.dir_mode())
            .map_err(failed("set the owner of", b"the data directory"))?;
        if !is_disposable {
            fs::syncfs(&self.dir).map_err(failed("sync", b"the data directory"))?;
        }
        let global = open_dir(&self.dir, b"global").map_err(failed("enter", b"global"))?;
        files::write(global.as_fd(), control.0.as_bytes(), control.1, owner)?;
        files::remove(self.dir(), node_settings::FILE.as_bytes())?;
        files::remove(global.as_fd(), CONTROL_ASIDE.as_bytes())
    }
}

/// Opens a target directory, creating it if necessary. New parent directories are searchable, so that the cluster's
/// owner can reach it.
pub(super) fn open_or_create(path: &Path, allowed: Option<&AllowedTargets>) -> Result<OwnedFd> {
    target_dir::make(path, target_dir::TRAVERSABLE, allowed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{os::unix::fs::PermissionsExt as _, path::PathBuf};

    const INSPECTED_CONTROL: &[u8] = b"as it was looked at";

    fn cluster(at: &Path) -> Plan {
        for dir in ["global", "pg_wal"] {
            std::fs::create_dir_all(at.join(dir)).unwrap();
        }
        std::fs::write(at.join("global/pg_control"), INSPECTED_CONTROL).unwrap();
        Plan {
            dir: at.to_path_buf(),
            begin: StartMode::Replace,
            tablespaces: Vec::new(),
            control: Some(INSPECTED_CONTROL.to_vec()),
        }
    }

    fn set_aside(plan: &Plan) -> Result<()> {
        let (locked, _) = LockedDataDir::begin(plan, SystemId(7), None)?;
        locked.disable(plan)
    }

    #[test]
    fn cluster_is_untouched_if_a_server_ran_since_the_inspection() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("pg");
        let plan = cluster(&dir);
        let assert_untouched = |control: &[u8]| {
            assert_eq!(std::fs::read(dir.join("global/pg_control")).unwrap(), control);
            let mut names: Vec<PathBuf> = dir
                .read_dir()
                .unwrap()
                .map(|entry| entry.unwrap().path())
                .collect();
            names.retain(|name| !name.ends_with("postmaster.pid"));
            assert_eq!(names.len(), 2, "{names:?}");
        };
        let pid = dir.join("postmaster.pid");
        std::fs::write(&pid, format!("{}\n", std::process::id())).unwrap();
        let running = set_aside(&plan).unwrap_err();
        assert!(
            running.to_string().contains("a server is using that directory"),
            "{running}"
        );
        assert_untouched(INSPECTED_CONTROL);

        std::fs::remove_file(pid).unwrap();
        std::fs::write(dir.join("global/pg_control"), "after a checkpoint").unwrap();
        let changed = set_aside(&plan).unwrap_err();
        assert!(changed.to_string().contains("has changed"), "{changed}");
        assert_untouched(b"after a checkpoint");

        // Without a control file, the next restore can identify the cluster only by the marker.
        std::fs::remove_file(dir.join("global/pg_control")).unwrap();
        assert!(set_aside(&plan).is_err() && dir.join(marker::NAME).exists());

        let _ = cluster(&dir);
        set_aside(&plan).unwrap();
        assert!(!dir.join("global/pg_control").exists());
    }

    #[test]
    fn created_parent_directories_are_searchable() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("new/pg/main");
        open_or_create(&path, None).unwrap();
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(&path), 0o700);
        assert_eq!(mode(&temporary.path().join("new")) & 0o111, 0o111);
    }
}
