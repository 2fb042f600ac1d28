//! Reads `global/pg_control` of a running server, and retries until its checksum matches.

use super::directories::ClusterDirs;
use holdfast_core::{Result, fault};
use holdfast_fs::open_file;
use holdfast_postgres::{CONTROL_FILE_LEN, ControlFile, PgError};
use std::{io::Read as _, os::fd::OwnedFd, path::Path, time::Duration};

const CONTROL_FILE_PATH: &str = "global/pg_control";
/// Maximum number of reads while the checksum does not match. The server writes the file rarely, and in a single write.
const ATTEMPTS_MAX: usize = 20;
/// The pause between reads.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Returns the raw and the decoded control file of a data directory.
///
/// # Errors
/// `Io`, or the decoding error. A checksum error is returned only after all attempts.
pub(super) async fn read(dirs: &ClusterDirs) -> Result<(Vec<u8>, ControlFile)> {
    read_in(&dirs.data, &dirs.data_dir).await
}

async fn read_in(data: &Path, dir: &OwnedFd) -> Result<(Vec<u8>, ControlFile)> {
    let display_path = data.join(CONTROL_FILE_PATH);
    let mut attempts_left = ATTEMPTS_MAX;
    loop {
        let bytes = read_once(dir, &display_path)?;
        match ControlFile::decode(&bytes) {
            Ok(control) => return Ok((bytes, control)),
            Err(PgError::ChecksumWrong { .. }) if attempts_left > 1 => {}
            Err(error) => return Err(error.into()),
        }
        attempts_left -= 1;
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

fn read_once(data: &OwnedFd, display_path: &Path) -> Result<Vec<u8>> {
    let file = open_file(data, CONTROL_FILE_PATH.as_bytes()).map_err(fault::io_at("open", display_path))?;
    // Read one extra byte, so that decoding can detect a file that is too long.
    let mut bytes = Vec::with_capacity(CONTROL_FILE_LEN + 1);
    file.take(CONTROL_FILE_LEN as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(fault::io_at("read", display_path))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, fs::File, path::PathBuf, process::Command};

    /// Creates a data directory that contains only the control file of a real cluster. Also returns the file's path and
    /// content.
    fn cluster() -> (tempfile::TempDir, PathBuf, Vec<u8>) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(CONTROL_FILE_PATH);
        fs::create_dir(dir.path().join("global")).unwrap();
        let initdb_dir = dir.path().join("made");
        fs::create_dir(&initdb_dir).unwrap();
        let mut initdb = Command::new("/usr/lib/postgresql/15/bin/initdb");
        if rustix::process::geteuid().is_root() {
            let mut chown = Command::new("chown");
            assert!(
                chown
                    .args(["-R", "postgres:"])
                    .arg(dir.path())
                    .status()
                    .unwrap()
                    .success()
            );
            let program = initdb.get_program().to_owned();
            initdb = Command::new("setpriv");
            initdb
                .args(["--reuid=postgres", "--regid=postgres", "--clear-groups"])
                .arg(program);
        }
        initdb.arg("--no-sync").arg("-D").arg(&initdb_dir);
        assert!(initdb.output().unwrap().status.success());
        let bytes = fs::read(initdb_dir.join(CONTROL_FILE_PATH)).unwrap();
        fs::write(&file, &bytes).unwrap();
        (dir, file, bytes)
    }

    #[tokio::test]
    async fn a_control_file_that_is_being_written_is_read_again() {
        let (dir, file, intact) = cluster();
        let open = OwnedFd::from(File::open(dir.path()).unwrap());
        let mut torn = intact.clone();
        // Simulate a server that has written a new time but not yet the checksum.
        torn[40] ^= 1;
        fs::write(&file, &torn).unwrap();
        let error = read_in(dir.path(), &open).await.unwrap_err();
        assert!(error.to_string().contains("checksum"), "{error}");
        let (read, ()) = tokio::join!(read_in(dir.path(), &open), async {
            tokio::time::sleep(RETRY_PAUSE * 3).await;
            fs::write(&file, &intact).unwrap();
        });
        assert_eq!(read.unwrap().0, intact);
    }
}
