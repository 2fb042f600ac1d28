//! Keeps an unfinished segment from being archived as a finished one.
//!
//! A standby with `archive_mode = always` pushes every segment that it fetched, including an unfinished one that was
//! padded with zeros. If that copy were archived under the segment's name, it would hide the rest of the stream, and
//! the primary's finished segment would be rejected as divergent.

use super::Archive;
use crate::source::wal::{cluster_files::ClusterFiles, streamed::Streams};
use holdfast_core::Result;
use holdfast_engine::blocking::blocking;
use holdfast_net::client::{ConnectOptions, connect};
use holdfast_postgres::WalFile;
use std::sync::Arc;

impl Archive {
    /// Whether a file is an unfinished segment of a streamed source, which is acknowledged without being stored.
    pub(super) async fn is_unfinished_and_streamed(
        &self,
        files: &Arc<ClusterFiles>,
        name: WalFile,
    ) -> Result<bool> {
        if !files.may_be_unfinished(name) {
            return Ok(false);
        }
        let files = Arc::clone(files);
        if !blocking(move || Ok(files.is_unfinished(name))).await? {
            return Ok(false);
        }
        let connection = connect(&self.state.addresses, &self.tls, &ConnectOptions::default()).await?;
        let streams = Streams {
            state: &self.state,
            connections: vec![connection],
            source: &self.source,
        };
        let is_streamed = streams.has_streamed_wal().await?;
        if is_streamed {
            tracing::info!(source = %self.source, file = %name, "not archiving an unfinished segment of a streamed source");
        }
        Ok(is_streamed)
    }
}
