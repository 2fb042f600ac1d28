//! Opens snapshots for reading, with the administrator's keys.

use crate::{address::Address, cluster::Cluster, rows::SnapshotRow};
use bytes::Bytes;
use holdfast_core::{Result, SnapshotId, SourceRef, VaultId, fault::corrupt};
use holdfast_net::client::{ClientTls, Connection, connect_pool_with_retries};
use holdfast_proto::v1::{self, data_service_client::DataServiceClient};
use holdfast_restore::{GrpcSource, Snapshot};
use std::{path::Path, sync::Arc};

/// Number of connections per transfer. Each connection has a single lock, so several are faster; a few suffice, because
/// the disk is the bottleneck.
const CONNECTIONS: usize = 4;

/// How long a restore waits for the controller to accept its report.
const REPORT_WAIT: std::time::Duration = std::time::Duration::from_secs(10);

/// Resolves an address and opens its snapshot.
pub async fn open_address(cluster: &Cluster, address: &Address) -> Result<Snapshot> {
    let row = cluster.resolve(address).await?;
    Opener::new(cluster).await?.open(&row).await
}

/// What a restore on this machine delivers. The audit log names the two differently.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// The data as it was backed up.
    Original,
    /// A copy with masked values, which recovers nothing.
    MaskedCopy,
}

/// Runs a restore on this machine, and reports its start and its outcome to the audit log. It writes into `directory`,
/// or else into a server or command.
pub async fn audited<T>(
    cluster: &Cluster,
    delivery: Delivery,
    source: &str,
    directory: Option<&Path>,
    restore: impl Future<Output = Result<T>>,
) -> Result<T> {
    let description = match directory.map(|dir| std::path::absolute(dir).unwrap_or_else(|_| dir.into())) {
        Some(directory) => format!("{source} to {}", directory.display()),
        None => source.to_owned(),
    };
    report(cluster, delivery, &description, "").await;
    let restored = restore.await;
    let outcome = restored
        .as_ref()
        .map_or_else(|fault| fault.kind.as_str(), |_| "ok");
    report(cluster, delivery, &description, outcome).await;
    restored
}

/// A failure is ignored, because the controller audits the restore's reads in any case.
async fn report(cluster: &Cluster, delivery: Delivery, description: &str, outcome: &str) {
    let request = v1::ReportLocalRestoreRequest {
        description: description.into(),
        outcome: outcome.into(),
        is_masked_copy: delivery == Delivery::MaskedCopy,
    };
    let mut client = DataServiceClient::new(cluster.connection.clone());
    let _ = tokio::time::timeout(REPORT_WAIT, client.report_local_restore(request)).await;
}

/// Opens any number of snapshots over the same connections.
pub struct Opener<'c> {
    cluster: &'c Cluster,
    connections: Vec<Connection>,
    /// The keys that were used last. They are cached, so that the cluster is not asked about key rotations for every
    /// journal page.
    keys: parking_lot::Mutex<Option<Arc<holdfast_repo::VaultKeys>>>,
}

impl<'c> Opener<'c> {
    /// Opens the connections for a transfer. The cluster has already answered, so a network fault is retried.
    pub async fn new(cluster: &'c Cluster) -> Result<Self> {
        let tls = ClientTls::new(&cluster.context.tls, &cluster.context.root)?;
        let connections = connect_pool_with_retries(&cluster.addresses, &tls, CONNECTIONS, || ()).await?;
        Ok(Self {
            cluster,
            connections,
            keys: parking_lot::Mutex::default(),
        })
    }

    async fn keys(&self, vault: VaultId) -> Result<Arc<holdfast_repo::VaultKeys>> {
        let cached = self.keys.lock().clone();
        if let Some(keys) = cached.filter(|keys| keys.vault() == vault) {
            return Ok(keys);
        }
        let keys = Arc::new(self.cluster.vault_keys(vault).await?);
        *self.keys.lock() = Some(Arc::clone(&keys));
        Ok(keys)
    }

    /// Creates an opener that uses the cluster's existing connection, which is faster for a few small reads.
    pub fn shared(cluster: &'c Cluster) -> Self {
        let connections = vec![cluster.connection.clone()];
        Self {
            cluster,
            connections,
            keys: parking_lot::Mutex::default(),
        }
    }

    /// Opens a page of a source's journal, and verifies that the returned root object is that of the requested page.
    pub async fn page(&self, source: &SourceRef, vault: VaultId, page: SnapshotId) -> Result<Snapshot> {
        Ok(self.page_encoded(source, vault, page).await?.0)
    }

    /// Like [`Self::page`], and also returns the root object as it is stored.
    pub async fn page_encoded(
        &self,
        source: &SourceRef,
        vault: VaultId,
        page: SnapshotId,
    ) -> Result<(Snapshot, Bytes)> {
        let keys = self.keys(vault).await?;
        let (root, store) = GrpcSource::root(self.cluster.connection.clone(), page).await?;
        let blobs = GrpcSource::new(self.connections.clone(), vault)?
            .until(&self.cluster.interruption)
            .reading(store.as_ref());
        let opened = Snapshot::open(&root, Arc::new(blobs), keys)?;
        let cleartext = &opened.root().clear;
        if cleartext.is_journal
            && cleartext.snapshot == page
            && cleartext.source == *source
            && cleartext.vault == vault
        {
            Ok((opened, root))
        } else {
            let text = format!(
                "requested journal page {page} of {source}, but the controller returned a different root object"
            );
            Err(corrupt(text))
        }
    }

    /// Opens a snapshot, and verifies that it is the requested one: a controller could return the genuine root object
    /// of another snapshot.
    pub async fn open(&self, row: &SnapshotRow) -> Result<Snapshot> {
        Ok(self.open_encoded(row).await?.0)
    }

    /// Like [`Self::open`], and also returns the root object as it is stored.
    pub async fn open_encoded(&self, row: &SnapshotRow) -> Result<(Snapshot, Bytes)> {
        let keys = self.keys(row.vault).await?;
        let (root, store) = GrpcSource::root(self.cluster.connection.clone(), row.id).await?;
        let source = GrpcSource::new(self.connections.clone(), row.vault)?
            .until(&self.cluster.interruption)
            .reading(store.as_ref());
        let snapshot = Snapshot::open(&root, Arc::new(source), keys)?;
        let cleartext = &snapshot.root().clear;
        let is_requested = cleartext.snapshot == row.id
            && cleartext.source == row.source
            && cleartext.vault == row.vault
            && cleartext.sequence == row.sequence;
        if is_requested {
            self.cluster.context.note_origin(
                cleartext,
                self.cluster.is_named(row.id),
                &self.cluster.notices,
            )?;
            Ok((snapshot, root))
        } else {
            Err(corrupt(format!(
                "the controller returned snapshot {} of {} (sequence {}) instead of the requested snapshot \
                     {} of {} (sequence {})",
                cleartext.snapshot, cleartext.source, cleartext.sequence, row.id, row.source, row.sequence
            )))
        }
    }
}
