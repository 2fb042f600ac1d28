//! Recognises the server from which a backup was taken among the processes of this host.

use crate::restore::{Backup, files};
use holdfast_postgres::{CONTROL_FILE_LEN, ControlFile};
use std::{
    fs::{self, File},
    os::fd::AsFd as _,
    path::Path,
};

/// Maximum size of `postmaster.pid`.
const PID_FILE_LEN_MAX: usize = 4096;

/// The port of the backed-up cluster, if it is running in its original data directory.
pub(super) fn running_port(backup: &Backup) -> Option<u16> {
    let original_port = |process: &Path| {
        let name = fs::read_to_string(process.join("comm")).ok()?;
        // A server's working directory is its data directory.
        let dir =
            matches!(name.trim(), "postgres" | "postmaster").then(|| File::open(process.join("cwd")))?;
        let dir = dir.ok()?;
        let read = |name: &str, max| files::read(dir.as_fd(), name.as_bytes(), max).ok().flatten();
        let control = ControlFile::decode(&read("global/pg_control", CONTROL_FILE_LEN)?).ok()?;
        let pid_file = String::from_utf8(read("postmaster.pid", PID_FILE_LEN_MAX)?).ok()?;
        // The second line is the data directory, and the fourth the port.
        let (path, its_port) = (pid_file.lines().nth(1)?, pid_file.lines().nth(3)?);
        let is_original = control.system_id == backup.manifest.system_id
            && (backup.original_dir.as_deref()).is_none_or(|original| original == Path::new(path));
        its_port.trim().parse::<u16>().ok().filter(|_| is_original)
    };
    let mut processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.find_map(|process| original_port(&process.path()))
}
