//! Periodically checks that the disk of the Raft log accepts writes.

use crate::{
    blocking::blocking,
    cluster::member::{LOG_DISK_FAILED, LocalMember},
    error::{Error, Result},
};
use std::{
    fs::{self, File},
    io::Write as _,
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::time::sleep;

/// How often the disk of the Raft log is tested with a write.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// The test file, relative to `data_dir`. It exists only during a test.
const PROBE_FILE: &str = "raft/probe";

/// Tests the disk periodically. An idle member writes nothing, so a hung or full disk would otherwise go unnoticed
/// until its vote is needed.
pub(crate) async fn probe_log_disk(member: Arc<LocalMember>) {
    loop {
        sleep(PROBE_INTERVAL).await;
        // A sole member is not tested: a failed test would stop it from serving restores.
        if member.peers.others().is_empty() {
            member.set_problem(LOG_DISK_FAILED, None::<Error>);
            continue;
        }
        let path = member.config.data_dir.join(PROBE_FILE);
        let probe = blocking(move || write_and_remove(&path));
        let outcome = member.await_probe(LOG_DISK_FAILED, probe).await;
        member.set_problem(LOG_DISK_FAILED, outcome.err());
    }
}

fn write_and_remove(path: &Path) -> Result<()> {
    let written = File::create(path).and_then(|mut file| {
        file.write_all(&[1; 4096])?;
        file.sync_data()
    });
    written
        .and(fs::remove_file(path))
        .map_err(|error| Error::io("write", path, error))
}
