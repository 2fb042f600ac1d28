//! Detects a frozen agent while `wal push` or `wal fetch` waits for its response.

use super::local_server::{LocalServer, file_age};
use std::{fs, io, path::Path, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    time::{sleep, timeout},
};

/// An empty file in the data directory that records a timeout, because a promotion or a rewind runs many commands in a
/// row. Backups and `pg_rewind` skip files with this prefix.
const MARKER: &str = "pgsql_tmp.holdfast-agent-unresponsive";
/// How long the marker applies. Afterwards, an agent that is merely slow gets the full timeout again.
const MARKER_LIFETIME: Duration = Duration::from_secs(60);
/// Timeout for a ping while the marker applies.
const REPEATED_TIMEOUT: Duration = Duration::from_millis(20);
const PING_INTERVAL: Duration = Duration::from_millis(250);

/// Returns once the agent has not answered a ping within `limit`.
pub(super) async fn wait_until_frozen(socket: &Path, server: Option<&LocalServer>, limit: Duration) {
    let marker = server.map(|server| server.data_dir.join(MARKER));
    loop {
        let age = marker.as_deref().and_then(file_age);
        let was_frozen = age.is_some_and(|age| age < MARKER_LIFETIME);
        let limit = if was_frozen { REPEATED_TIMEOUT } else { limit };
        let is_frozen = timeout(limit, ping(socket)).await.is_err();
        // The marker only saves time, so errors are ignored.
        if let Some(marker) = marker.as_ref().filter(|_| !(was_frozen && is_frozen)) {
            let _ = fs::remove_file(marker);
            if is_frozen {
                let _ = fs::File::create_new(marker);
            }
        }
        if is_frozen {
            return;
        }
        sleep(PING_INTERVAL).await;
    }
}

/// Connects without sending a request. A running agent closes such a connection at once.
async fn ping(socket: &Path) -> io::Result<u8> {
    let mut connection = UnixStream::connect(socket).await?;
    connection.shutdown().await?;
    connection.read_u8().await
}
