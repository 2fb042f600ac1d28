//! Implements `DataService`: sessions, deduplication queries, uploads, commits and reads for agents and administrators.
//!
//! **Architecture invariants.** Every writing call presents its session and its *fence*, the log index at which the
//! session was opened, and both are checked against the catalog. Query results are only hints; snapshots rely on the
//! *closure check* before the commit, which verifies that every blob below the root is stored. An agent can read only
//! its own vault.

mod access;
mod commit;
mod comparison;
mod direct;
mod fetch;
#[cfg(test)]
pub(crate) mod fixture;
mod in_use;
mod increments;
pub(crate) mod journal;
mod one_store;
mod reads;
mod roots;
mod segment_order;
pub mod session;
pub(crate) mod spools;
mod streams;
mod uploads;
mod wire;

pub(crate) use streams::Streams;

use crate::{
    catalog::{Actor, Command, Queries, Reply},
    data::session::Leases,
    error::{Error, Result},
    fleet::Fleet,
    index::ChunkIndex,
    raft::Catalog,
    storage::{
        gc::Gc,
        ingest::Ingest,
        objects::root_object,
        primary::{Bucket, wait_until_stored},
        replicas::{PendingAcknowledgement, StoreSet},
        root_damage,
    },
};
use bytes::Bytes;
use futures::{Stream, future::BoxFuture};
use holdfast_core::{SessionId, SnapshotId, VaultId, limits};
use holdfast_net::{status::to_status, trace::current_traceparent};
use holdfast_proto::v1::{
    self as pb,
    data_service_server::{DataService, DataServiceServer},
};
use holdfast_store::Store;
use parking_lot::Mutex;
use std::{
    collections::{HashMap, HashSet},
    pin::Pin,
    sync::Arc,
    time::Duration,
};
use tonic::{Request, Response, Status, Streaming};
use tracing::Instrument;

/// The components that the data service uses.
pub struct DataParts {
    /// The catalog.
    pub catalog: Catalog,
    /// The sessions' leases.
    pub leases: Arc<Leases>,
    /// The primary store.
    pub store: Arc<dyn Store>,
    /// The chunk index of that store.
    pub index: Arc<ChunkIndex>,
    /// Receives uploaded packs.
    pub ingest: Arc<Ingest>,
    /// The connected agents, whose spools may hold WAL that the journals lack.
    pub fleet: Arc<dyn Fleet>,
}

/// The data service. Cheap to clone.
#[derive(Clone)]
pub struct Data {
    parts: Arc<DataParts>,
    /// Waits for the sites that policies require, and opens secondary stores.
    sites: Option<Arc<StoreSet>>,
    /// Signs direct transfers.
    bucket: Option<Bucket>,
    /// The number of running uploads of each session.
    uploads: Arc<Mutex<HashMap<SessionId, usize>>>,
    /// The sessions that are being committed.
    commits: Arc<Mutex<HashSet<SessionId>>>,
    check_packs: Option<PackCheck>,
    /// Repairs the damage that a fetch finds.
    gc: Option<Gc>,
    reads: Arc<reads::ReadAudit>,
    segment_order: Arc<segment_order::SegmentOrder>,
}

/// Checks that the packs of a vault exist.
type PackCheck = Arc<dyn Fn(VaultId) -> BoxFuture<'static, ()> + Send + Sync>;

impl Data {
    /// Creates the service.
    pub fn new(parts: DataParts) -> Self {
        let start_index = parts.catalog.view().applied_index();
        Self {
            segment_order: Arc::new(segment_order::SegmentOrder::new(start_index)),
            reads: reads::ReadAudit::new(parts.catalog.clone()),
            parts: Arc::new(parts),
            sites: None,
            bucket: None,
            uploads: Arc::default(),
            commits: Arc::default(),
            check_packs: None,
            gc: None,
        }
    }

    /// Makes the service acknowledge data only after it has reached the sites that policies require.
    #[must_use]
    pub fn with_sites(self, sites: Arc<StoreSet>) -> Self {
        Self {
            sites: Some(sites),
            ..self
        }
    }

    /// Runs `check` at the start of each backup, before the agent deduplicates against the vault.
    #[must_use]
    pub fn with_pack_check(
        self,
        check: impl Fn(VaultId) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) -> Self {
        Self {
            check_packs: Some(Arc::new(check)),
            ..self
        }
    }

    /// Makes a fetch repair a chunk that it cannot read, instead of failing while another store has the chunk.
    pub(crate) fn with_repairs(self, gc: Gc) -> Self {
        Self { gc: Some(gc), ..self }
    }

    async fn before_acknowledging(&self, pending: PendingAcknowledgement<'_>) -> Result<()> {
        wait_until_stored(&self.parts.catalog.view(), pending.id).await?;
        match &self.sites {
            Some(sites) => sites.before_acknowledging(pending).await,
            None => Ok(()),
        }
    }

    /// Wraps the service for a gRPC server, with its message size limits.
    pub fn into_server(self) -> DataServiceServer<Self> {
        DataServiceServer::new(self)
            .max_decoding_message_size(limits::MESSAGE_MAX)
            .max_encoding_message_size(limits::MESSAGE_MAX)
    }

    async fn open(
        &self,
        peer: &access::Agent,
        request: pb::OpenSessionRequest,
    ) -> Result<pb::OpenSessionResponse> {
        let source = wire::source(request.source)?;
        let command = Command::OpenSession {
            session: SessionId::generate(),
            snapshot: SnapshotId::generate(),
            source,
            agent: peer.name.clone(),
            incarnation: peer.incarnation,
            job: wire::id(&request.job)?,
            attempt: request.attempt,
            // Agents send 0 for a source that is not a PostgreSQL cluster.
            system_id: (request.system_id != 0).then_some(request.system_id),
        };
        let catalog = &self.parts.catalog;
        let (_, reply) = catalog
            .propose_traced(peer.actor(), None, current_traceparent(), command)
            .await?;
        let Reply::Session {
            session,
            parent,
            vault_empty,
        } = reply
        else {
            return Err(Error::Internal(format!(
                "unexpected reply when opening a session: {reply:?}"
            )));
        };
        self.parts.leases.grant(session.id);
        if let Some(check_packs) = &self.check_packs {
            check_packs(session.vault).await;
        }
        let parent_root = match &parent {
            Some(parent) => match root_object(&*self.parts.store, parent).await {
                Ok(root) => root,
                // The agent repeats the call, and gets the same session.
                Err(Error::Store(error)) if error.is_outage() => return Err(error.into()),
                // Without the parent's root, the agent reads all data again, which also recovers from the damage.
                Err(error) => {
                    tracing::error!(snapshot = %parent.id, %error, "cannot read the root of the parent snapshot");
                    root_damage::examine_suspected(&self.parts.catalog, &*self.parts.store, parent.id).await;
                    Bytes::new()
                }
            },
            None => Bytes::new(),
        };
        let full_read_reason = increments::full_read_reason(&catalog.view(), parent.as_deref())?;
        Ok(pb::OpenSessionResponse {
            allows_increment: full_read_reason.is_none(),
            full_read_reason: full_read_reason.unwrap_or_default(),
            session: Some(pb::SessionRef {
                session: Bytes::copy_from_slice(session.id.as_bytes()),
                fence: session.fence,
            }),
            snapshot: Bytes::copy_from_slice(session.snapshot.as_bytes()),
            sequence: session.sequence,
            parent_snapshot: parent.map_or_else(Bytes::new, |p| Bytes::copy_from_slice(p.id.as_bytes())),
            parent_root,
            lease_ttl_ms: millis(limits::LEASE_TTL),
            vault_empty,
            now: catalog.now(),
            has_direct_uploads: self.offers_direct_uploads(),
            ignores_anomalies: comparison::is_exempt(&catalog.view(), &session.source)?,
        })
    }

    /// Returns a bitmap that shows which of the queried chunks the session's vault already has.
    async fn query_known_chunks(
        &self,
        peer: &access::Agent,
        request: pb::QueryRequest,
    ) -> Result<pb::QueryResponse> {
        let session = self.writable_session(peer, request.session.as_ref()).await?;
        let ids = wire::chunk_ids(&request.ids)?;
        let known = self
            .parts
            .index
            .blocking(move |index| {
                // Sorted lookups have better cache locality.
                let mut order: Vec<usize> = (0..ids.len()).collect();
                order.sort_unstable_by_key(|position| ids[*position]);
                let sorted: Vec<_> = order.iter().map(|position| ids[*position]).collect();
                let mut bits = vec![0_u8; ids.len().div_ceil(8)];
                for (position, known) in order.into_iter().zip(index.contains(session.vault, &sorted)?) {
                    bits[position / 8] |= u8::from(known) << (position % 8);
                }
                Ok(bits)
            })
            .await?;
        Ok(pb::QueryResponse { known: known.into() })
    }

    async fn close(&self, peer: &access::Agent, request: pb::CloseSessionRequest) -> Result<()> {
        let session = self.writable_session(peer, request.session.as_ref()).await?;
        let command = Command::CloseSession {
            session: session.id,
            fence: session.fence,
            reason: request.reason,
        };
        self.parts.catalog.propose(peer.actor(), None, command).await?;
        Ok(())
    }

    /// Returns the root object of a snapshot or journal page.
    async fn root(
        &self,
        reader: &access::Reader,
        request: pb::GetRootRequest,
    ) -> Result<pb::GetRootResponse> {
        let id: SnapshotId = wire::id(&request.snapshot)?;
        if !request.only_store.is_empty() {
            return self.root_from(reader, id, &request.only_store).await;
        }
        if let Some(root) = self.page_root(reader, id).await? {
            let store = self.local_store(reader);
            return Ok(pb::GetRootResponse {
                root,
                snapshot: None,
                store,
                is_marked_in_use: false,
            });
        }
        let view = self.parts.catalog.read().await?;
        let unknown = || Error::not_found(format!("there is no snapshot {id}"));
        let snapshot = view.snapshot(id)?.ok_or_else(unknown)?;
        // To an agent, a snapshot of another vault appears not to exist.
        if !reader.may_read(&view, snapshot.vault)? {
            return Err(unknown());
        }
        let root = root_object(&*self.parts.store, &snapshot).await;
        if root.is_err() {
            root_damage::examine_suspected(&self.parts.catalog, &*self.parts.store, id).await;
        }
        Ok(pb::GetRootResponse {
            root: root?,
            snapshot: Some(wire::snapshot(&snapshot)),
            store: self.local_store(reader),
            is_marked_in_use: false,
        })
    }

    /// Returns the store's directory to an administrator, who can read it directly when on the same host.
    fn local_store(&self, reader: &access::Reader) -> Option<pb::LocalStore> {
        let directory = self.parts.store.directory()?.to_str()?;
        reader.is_admin().then(|| pb::LocalStore {
            id: Bytes::copy_from_slice(self.parts.store.id().as_bytes()),
            directory: directory.to_owned(),
        })
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn respond<T>(result: Result<T>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|error| {
        tracing::debug!(%error, "refused a data request");
        to_status(error)
    })
}

#[tonic::async_trait]
impl DataService for Data {
    type FetchStream = Pin<Box<dyn Stream<Item = Result<pb::FetchResponse, Status>> + Send>>;

    async fn open_session(
        &self,
        request: Request<pb::OpenSessionRequest>,
    ) -> Result<Response<pb::OpenSessionResponse>, Status> {
        let peer = access::agent(&request)?;
        respond(self.open(&peer, request.into_inner()).await)
    }

    async fn renew_lease(
        &self,
        request: Request<pb::RenewLeaseRequest>,
    ) -> Result<Response<pb::RenewLeaseResponse>, Status> {
        let peer = access::agent(&request)?;
        let renewed = async {
            let session_ref = request.get_ref().session.as_ref();
            let ttl = match self
                .writable_session(&peer, session_ref)
                .await
                .and_then(|session| self.parts.leases.renew(session.id))
            {
                // The session is committed, but its agent is still waiting for the required sites and must not abort.
                Err(_) if self.waits_for_sites(&self.referenced_session(&peer, session_ref).await?)? => {
                    limits::LEASE_TTL
                }
                ttl => ttl?,
            };
            Ok(pb::RenewLeaseResponse {
                lease_ttl_ms: millis(ttl),
            })
        };
        respond(renewed.await)
    }

    async fn query(&self, request: Request<pb::QueryRequest>) -> Result<Response<pb::QueryResponse>, Status> {
        let peer = access::agent(&request)?;
        respond(self.query_known_chunks(&peer, request.into_inner()).await)
    }

    async fn upload_pack(
        &self,
        request: Request<Streaming<pb::UploadFrame>>,
    ) -> Result<Response<pb::UploadResponse>, Status> {
        let peer = access::agent(&request)?;
        respond(self.upload(peer, request.into_inner()).await)
    }

    async fn get_upload_state(
        &self,
        request: Request<pb::GetUploadStateRequest>,
    ) -> Result<Response<pb::GetUploadStateResponse>, Status> {
        let peer = access::agent(&request)?;
        respond(self.upload_state(&peer, request.into_inner()).await)
    }

    async fn sign_upload(
        &self,
        request: Request<pb::SignUploadRequest>,
    ) -> Result<Response<pb::SignUploadResponse>, Status> {
        let peer = access::agent(&request)?;
        respond(self.sign_direct_upload(&peer, request.into_inner()).await)
    }

    async fn register_upload(
        &self,
        request: Request<pb::RegisterUploadRequest>,
    ) -> Result<Response<pb::RegisterUploadResponse>, Status> {
        let peer = access::agent(&request)?;
        respond(self.register_direct_upload(&peer, request.into_inner()).await)
    }

    async fn commit(
        &self,
        request: Request<pb::CommitRequest>,
    ) -> Result<Response<pb::CommitResponse>, Status> {
        let peer = access::agent(&request)?;
        // Runs in its own task, so that the root object is handled according to the catalog's decision even if the
        // caller disconnects.
        let this = self.clone();
        let task = tokio::spawn(
            async move { this.commit_snapshot(&peer, request.into_inner()).await }.in_current_span(),
        );
        respond(
            task.await
                .map_err(|_| Error::Internal("a commit task failed".into()))
                .flatten(),
        )
    }

    async fn close_session(
        &self,
        request: Request<pb::CloseSessionRequest>,
    ) -> Result<Response<pb::CloseSessionResponse>, Status> {
        let peer = access::agent(&request)?;
        respond(
            self.close(&peer, request.into_inner())
                .await
                .map(|()| pb::CloseSessionResponse {}),
        )
    }

    async fn fetch(&self, request: Request<pb::FetchRequest>) -> Result<Response<Self::FetchStream>, Status> {
        let reader = access::reader(&request)?;
        let (client, request) = (reads::client(&request)?, request.into_inner());
        let admitted = self.admit_fetch(client.as_ref(), &reader, &request.vault).await;
        let stream = admitted.and_then(|()| self.fetch_blobs(&reader, request));
        respond(stream.map(|stream| Box::pin(stream) as Self::FetchStream))
    }

    async fn get_root(
        &self,
        request: Request<pb::GetRootRequest>,
    ) -> Result<Response<pb::GetRootResponse>, Status> {
        let reader = access::reader(&request)?;
        let client = reads::client(&request)?;
        let request = request.into_inner();
        let mut response = respond(self.root(&reader, request.clone()).await)?.into_inner();
        respond(self.reads.admit_root(client.as_ref(), &response.root).await)?;
        // Journal pages have no snapshot record.
        if request.marks_in_use && response.snapshot.is_some() {
            respond(self.mark_in_use(&request.snapshot).await)?;
            response.is_marked_in_use = true;
        }
        Ok(Response::new(response))
    }

    async fn report_local_restore(
        &self,
        request: Request<pb::ReportLocalRestoreRequest>,
    ) -> Result<Response<pb::ReportLocalRestoreResponse>, Status> {
        let client = reads::client(&request)?;
        let pb::ReportLocalRestoreRequest {
            description,
            outcome,
            is_masked_copy,
        } = request.into_inner();
        let noted = self
            .reads
            .note_local_restore(client.as_ref(), &description, &outcome, is_masked_copy)
            .await;
        respond(noted.map(|()| pb::ReportLocalRestoreResponse {}))
    }

    async fn open_journal(
        &self,
        request: Request<pb::OpenJournalRequest>,
    ) -> Result<Response<pb::OpenJournalResponse>, Status> {
        let peer = access::agent(&request)?;
        respond(self.open_journal_session(&peer, request.into_inner()).await)
    }

    async fn append_journal(
        &self,
        request: Request<pb::AppendJournalRequest>,
    ) -> Result<Response<pb::AppendJournalResponse>, Status> {
        let peer = access::agent(&request)?;
        // Runs in its own task, so that the root object is handled according to the catalog's decision even if the
        // caller disconnects.
        let this = self.clone();
        let task = tokio::spawn(
            async move { this.append_to_journal(&peer, request.into_inner()).await }.in_current_span(),
        );
        respond(
            task.await
                .map_err(|_| Error::Internal("an append task failed".into()))
                .flatten(),
        )
    }

    async fn mark_tail(
        &self,
        request: Request<pb::MarkTailRequest>,
    ) -> Result<Response<pb::MarkTailResponse>, Status> {
        let peer = access::agent(&request)?;
        respond(self.record_spool(&peer, request.into_inner()).await)
    }

    async fn find_journal(
        &self,
        request: Request<pb::FindJournalRequest>,
    ) -> Result<Response<pb::FindJournalResponse>, Status> {
        let reader = access::reader(&request)?;
        respond(self.find_in_journal(&reader, request.into_inner()).await)
    }

    async fn browse_journal(
        &self,
        request: Request<pb::BrowseJournalRequest>,
    ) -> Result<Response<pb::BrowseJournalResponse>, Status> {
        let reader = access::reader(&request)?;
        respond(self.list_journal_files(&reader, request.into_inner()).await)
    }
}

impl access::Agent {
    fn actor(&self) -> Actor {
        Actor::Agent(self.name.clone())
    }
}

#[cfg(test)]
mod tests;
