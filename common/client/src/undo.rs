//! Opens the backups of a source for an undo that runs on this machine.

use crate::{
    address::{Address, At},
    cluster::Cluster,
    events::Bases,
    restore::{FileOptions, RecoveryOptions, RestoreRequest, select_replay},
};
use holdfast_core::{Result, SourceRef, StreamPosition, fault::invalid};
use holdfast_restore::{
    Journal, Snapshot, StreamReader,
    latest::Scope,
    undo::driver::{Backups, History},
};
use std::path::PathBuf;

/// The backups of a source in a cluster.
pub struct ClusterHistory<'c> {
    pub cluster: &'c Cluster,
    pub source: &'c SourceRef,
}

#[async_trait::async_trait]
impl History for ClusterHistory<'_> {
    fn source(&self) -> &SourceRef {
        self.source
    }

    async fn bases(&self) -> Result<(Box<dyn Backups + Send + '_>, Journal)> {
        let (bases, journal) = Bases::of(self.cluster, self.source).await?;
        Ok((Box::new(bases), journal))
    }

    async fn base_before(&self, position: StreamPosition) -> Result<(Snapshot, StreamReader)> {
        let selection = RestoreRequest {
            address: Address::new(self.source.clone(), At::Latest),
            agent: None,
            to: PathBuf::new(),
            delete: false,
            files: FileOptions::default(),
            scope: Scope::All,
            recovery: RecoveryOptions {
                before: Some(position),
                ..RecoveryOptions::default()
            },
        };
        let selected = select_replay(self.cluster, &selection).await?;
        let (base, replay) = selected.ok_or_else(|| invalid("no snapshot precedes the event"))?;
        Ok((base, replay.streams))
    }
}
