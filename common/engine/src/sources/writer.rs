//! Gives a source kind access to the engine within an open session.

use crate::{
    blocking::blocking,
    engine::{self, Caches, Outcome, Settings, StreamProducer, StreamWriter, Width},
    job_context::JobContext,
    remote::GrpcRemote,
    selection::Selection,
};
use holdfast_core::{ChunkId, Result, SourceRef, fault};
use holdfast_net::client::Connection;
use holdfast_proto::v1::OpenSessionResponse;
use holdfast_repo::{Root, RootTree};
use std::{collections::HashSet, sync::Arc};

/// Stores the content of one snapshot. All packs are acknowledged when a method returns.
pub struct SnapshotWriter<'w> {
    pub context: &'w JobContext,
    pub source: &'w SourceRef,
    pub connections: &'w [Connection],
    pub session: &'w OpenSessionResponse,
    pub parent: Option<&'w Root>,
    /// Chunks that an earlier commit attempt found missing.
    pub missing: &'w HashSet<ChunkId>,
}

/// The role of an engine run within a backup.
pub enum Pass {
    First,
    /// A first pass that receives a database's files, and therefore has the larger signature cache.
    Database,
    /// Reads the same selection again and compares it with these trees from the first pass.
    Repeat(Vec<RootTree>),
    /// Reads additional trees. It has separate caches, because a run retains only the cache entries that it used.
    Additional,
}

impl SnapshotWriter<'_> {
    /// Stores files. An unreadable file makes the snapshot partial.
    pub async fn files(&self, selection: Arc<Selection>) -> Result<Outcome> {
        self.run(Pass::First, selection, None).await
    }

    /// Stores the streams that `producer` writes, and returns its result. `producer` may block.
    pub async fn streams<T: Send + 'static>(
        &self,
        producer: impl FnOnce(&mut StreamWriter<'_>) -> Result<T> + Send + 'static,
    ) -> Result<(Outcome, T)> {
        self.streams_in(Pass::First, producer).await
    }

    pub async fn streams_in<T: Send + 'static>(
        &self,
        pass: Pass,
        producer: impl FnOnce(&mut StreamWriter<'_>) -> Result<T> + Send + 'static,
    ) -> Result<(Outcome, T)> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let producer: StreamProducer = Box::new(move |streams| {
            // The receiver is gone only if the job was abandoned.
            let _ = sender.send(producer(streams)?);
            Ok(())
        });
        let no_files = Arc::new(Selection::of_roots(Vec::new(), &[]));
        let outcome = self.run(pass, no_files, Some(producer)).await?;
        let result = receiver.await.map_err(fault::internal)?;
        Ok((outcome, result))
    }

    pub fn parent_trees(&self) -> &[RootTree] {
        self.parent.map_or(&[], |root| &root.sealed.trees)
    }

    pub async fn run(
        &self,
        pass: Pass,
        selection: Arc<Selection>,
        producer: Option<StreamProducer>,
    ) -> Result<Outcome> {
        let (context, state) = (self.context, &self.context.state);
        let caches = match pass {
            Pass::First | Pass::Database | Pass::Repeat(_) => state.caches(self.source),
            Pass::Additional => state.end_caches(self.source),
        };
        // In an empty vault, the first pass needs no deduplication lookups. Later passes do, because they can reuse the
        // chunks that the first pass uploaded.
        let nothing_known = self.session.vault_empty
            && self.missing.is_empty()
            && matches!(pass, Pass::First | Pass::Database);
        let is_repeat = matches!(pass, Pass::Repeat(_));
        let is_database = matches!(pass, Pass::Database)
            || (selection.roots.iter()).any(|root| root.rules.reads_unchanged_files().is_some());
        let remote = Arc::new(
            GrpcRemote::new(
                tokio::runtime::Handle::current(),
                self.connections.to_vec(),
                self.session.session.clone().unwrap_or_default(),
                state.keys_for(self.source).vault(),
                nothing_known,
                Arc::clone(&context.limits),
                Arc::clone(&context.cancel),
            )
            .with_direct_uploads(self.session.has_direct_uploads),
        );
        let (parent, is_parent_of_here, missing) = match pass {
            // `is_parent_of_here` means that the parent trees were recorded on this host, as those of the first pass
            // were.
            Pass::Repeat(trees) => (trees, true, HashSet::new()),
            Pass::First | Pass::Database | Pass::Additional => (
                self.parent_trees().to_vec(),
                // Timestamps and inodes recorded on another host cannot show that a file is unchanged.
                self.parent
                    .is_some_and(|root| root.clear.signer == state.signing.public()),
                self.missing.clone(),
            ),
        };
        let settings = Settings {
            keys: state.keys_for(self.source),
            selection,
            parent,
            is_parent_of_here,
            workers: context.config.pipeline.workers(),
            levels: context.config.pipeline.levels(),
            missing,
            limits: Arc::clone(&context.limits),
            width: Width::default(),
            segment_chunks: context.config.pipeline.segment_chunks(),
        };
        let (stats, cancel) = (Arc::clone(&context.stats), Arc::clone(&context.cancel));
        blocking(move || {
            let live =
                engine::LiveData::for_pass(&settings.selection, caches.with_extension("sqlite"), is_repeat);
            let caches = if is_database {
                Caches::open_for_database(&caches, &settings.parent)
            } else {
                Caches::open(&caches, !settings.parent.is_empty())
            };
            engine::run_in_agent(settings, producer, live, remote, caches, stats, cancel)
        })
        .await
    }
}
