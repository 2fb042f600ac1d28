//! Verifies a store without any decryption key: every object that the catalog relies on must be present, intact and
//! authentic.
//!
//! Findings are streamed as they are discovered. Any other failure is an error of the run itself. Damaged packs are
//! recorded in the catalog, so that no new backup relies on them (`verify/damage.rs`), and are then repaired.

mod damage;
mod objects;
mod packs;
mod presence;

pub(crate) use objects::admin_keys;
pub(crate) use presence::PresenceChecks;

use crate::{
    error::{Error, Result},
    index::ChunkIndex,
    raft::Catalog,
    storage::gc::Gc,
};
use bytes::Bytes;
use futures::stream::BoxStream;
use holdfast_core::{SnapshotId, VaultId};
use holdfast_proto::v1 as pb;
use holdfast_store::Store;
use std::{collections::HashSet, sync::Arc};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Number of findings that are buffered for the client.
const FINDINGS_BUFFER: usize = 16;
/// Maximum number of affected snapshots listed in one finding.
const AFFECTED_MAX: usize = 20;
/// Maximum length of a problem description, in characters.
const PROBLEM_LEN_MAX: usize = 500;

/// Verifies a store against the catalog.
#[derive(Clone)]
pub struct Verify {
    /// The catalog, which defines the expected objects.
    pub catalog: Catalog,
    pub store: Arc<dyn Store>,
    pub index: Arc<ChunkIndex>,
}

impl Verify {
    /// Verifies the store and streams the findings. With `read_data`, every byte is read. The last message is the
    /// summary. `gc` repairs the damaged packs.
    pub fn run(self, gc: Gc, read_data: bool) -> BoxStream<'static, Result<pb::VerifyStoresResponse>> {
        let (sender, receiver) = mpsc::channel(FINDINGS_BUFFER);
        tokio::spawn(async move {
            let mut report = Report {
                sender: sender.clone(),
                summary: pb::VerifySummary::default(),
                foreign_vaults: HashSet::new(),
            };
            let last = match self.check(&gc, read_data, &mut report).await {
                Ok(()) => Ok(pb::VerifyStoresResponse {
                    body: Some(pb::verify_stores_response::Body::Summary(report.summary)),
                }),
                Err(error) => Err(error),
            };
            // Sending fails only if the client is gone, so the error can be ignored.
            let _ = sender.send(last).await;
        });
        Box::pin(ReceiverStream::new(receiver))
    }

    async fn check(&self, gc: &Gc, read_data: bool, report: &mut Report) -> Result<()> {
        let view = self.catalog.read().await?;
        self.check_roots(&view, report).await?;
        self.check_keys(&view, report).await?;
        self.check_catalog_backups(report).await?;
        self.check_packs(&view, gc, read_data, report).await?;
        self.check_strays(report).await
    }
}

/// Sends findings to the client and accumulates the summary.
struct Report {
    sender: mpsc::Sender<Result<pb::VerifyStoresResponse>>,
    summary: pb::VerifySummary,
    /// Vaults that are in the store but not in the catalog, and that were already reported.
    foreign_vaults: HashSet<VaultId>,
}

impl Report {
    async fn finding(&mut self, object: &str, problem: &str, snapshots: &[SnapshotId]) -> Result<()> {
        tracing::warn!(object, problem, "verification found problems");
        self.summary.findings += 1;
        let finding = pb::Finding {
            is_unverified: false,
            object: object.to_owned(),
            problem: problem.chars().take(PROBLEM_LEN_MAX).collect(),
            snapshots: snapshots
                .iter()
                .take(AFFECTED_MAX)
                .map(|id| Bytes::copy_from_slice(id.as_bytes()))
                .collect(),
        };
        let message = pb::VerifyStoresResponse {
            body: Some(pb::verify_stores_response::Body::Finding(finding)),
        };
        self.sender
            .send(Ok(message))
            .await
            .map_err(|_| Error::Unavailable("the client disconnected".into()))
    }
}

/// Collects all findings and the summary of a run.
#[cfg(test)]
pub async fn gather(
    mut run: BoxStream<'_, Result<pb::VerifyStoresResponse>>,
) -> Result<(Vec<pb::Finding>, pb::VerifySummary)> {
    use futures::StreamExt as _;

    let (mut findings, mut summary) = (Vec::new(), pb::VerifySummary::default());
    while let Some(message) = run.next().await {
        match message?.body {
            Some(pb::verify_stores_response::Body::Finding(finding)) => findings.push(finding),
            Some(pb::verify_stores_response::Body::Summary(last)) => summary = last,
            None => {}
        }
    }
    Ok((findings, summary))
}

#[cfg(test)]
mod tests;
