//! Journal RPCs: opens sessions, appends pages once all their data is stored, and looks up archived files by name.
//!
//! A *journal* is a source's archived change log, such as PostgreSQL's WAL. An agent adds files to it in *pages*. Each
//! page has a root object, like a snapshot.

use super::{
    Data, access, millis,
    roots::{denied, is_check_outdated, is_definite_refusal, missing_to_wire},
    segment_order::{OrderGuard, Submitter},
    spools, wire,
};
use crate::{
    catalog::{
        Actor, CatalogView, Command, NewFile, NewPage, Queries, Reply, keys,
        model::{JournalFile, JournalOutcome, Session, Source},
        query::ranges::RangeQueries as _,
    },
    error::{Error, Result},
    storage::{closure, objects::page_object, primary, replicas::PendingAcknowledgement, root_damage},
    wire::{convert, wire_expired, wire_postgres},
};
use bytes::Bytes;
use holdfast_core::{Generation, SessionId, SnapshotId, SourceRef, VaultId, limits};
use holdfast_net::{retry::Backoff, trace::current_traceparent};
use holdfast_proto::v1 as pb;
use holdfast_repo::Root;
use holdfast_store::ObjectName;
use tracing::Instrument as _;

impl Data {
    pub(super) async fn open_journal_session(
        &self,
        peer: &access::Agent,
        request: pb::OpenJournalRequest,
    ) -> Result<pb::OpenJournalResponse> {
        let source = wire::source(request.source)?;
        if let Some(sites) = &self.sites {
            sites.check_reachable(&source)?;
        }
        let command = Command::OpenJournal {
            session: SessionId::generate(),
            source: source.clone(),
            agent: peer.name.clone(),
            incarnation: peer.incarnation,
            system_id: request.system_id,
        };
        let catalog = &self.parts.catalog;
        let (_, reply) = catalog
            .propose_traced(peer.actor(), None, current_traceparent(), command)
            .await?;
        let Reply::Journal {
            session,
            next_page,
            last_root,
        } = reply
        else {
            return Err(Error::Internal(format!(
                "unexpected reply when opening a journal: {reply:?}"
            )));
        };
        self.parts.leases.grant(session.id);
        // Frames are opaque, so those under another vault's keys would be accepted, and could never be restored.
        let vault = match &request.vault[..] {
            [] => catalog.view().agent(&peer.name)?.map(|agent| agent.vault),
            vault => Some(crate::wire::id(vault)?),
        };
        if vault != Some(session.vault) {
            return Err(Error::denied(format!(
                "agent {} has not installed the keys of {source}; upgrade it, and check its log",
                peer.name
            )));
        }
        let postgres = catalog.view().source(&source)?.and_then(|source| source.postgres);
        Ok(pb::OpenJournalResponse {
            session: Some(pb::SessionRef {
                session: Bytes::copy_from_slice(session.id.as_bytes()),
                fence: session.fence,
            }),
            postgres: postgres.as_ref().map(wire_postgres),
            next_page,
            previous: previous_to_wire(&last_root),
            lease_ttl_ms: millis(limits::LEASE_TTL),
            now: catalog.now(),
            has_direct_uploads: self.offers_direct_uploads(),
        })
    }

    /// Appends a page to the session's journal, or returns the chunks that the agent must upload first.
    pub(super) async fn append_to_journal(
        &self,
        peer: &access::Agent,
        request: pb::AppendJournalRequest,
    ) -> Result<pb::AppendJournalResponse> {
        let pb::AppendJournalRequest {
            session,
            root,
            files,
            is_from_follower,
        } = request;
        // Accept a session in any state, so that a retry of an appended page is recognised.
        let session = self.referenced_session(peer, session.as_ref()).await?;
        if !session.is_journal {
            return denied("a backup session cannot append journal pages");
        }
        let root_header = self.decode_root(&session, &root)?;
        let page = NewPage {
            id: root_header.snapshot,
            number: root_header.sequence,
            root_hash: Root::hash(&root),
            root_len: root.len() as u64,
            previous: root_header.previous,
            files: files.into_iter().map(new_file).collect::<Result<_>>()?,
        };
        let mut is_root_stored = false;
        loop {
            primary::wait_for_bucket(&self.parts.catalog.view(), &*self.parts.store).await?;
            let view = self.parts.catalog.read().await?;
            // Take the Raft log index before checking that the page's chunks are stored. The catalog refuses the page
            // if the vault loses data after this index, and the loop then checks again.
            let as_of_index = view.applied_index();
            if view.journal_page(page.id)?.is_none() {
                self.parts.leases.check(session.id)?;
                tracing::debug!(target: "holdfast::phase", phase = "journal-check");
                let missing =
                    closure::check(&self.link_reader(session.vault), &root_header.links, None).await?;
                if missing.count > 0 {
                    if is_root_stored {
                        self.delete_rejected_root(&ObjectName::root(&session.vault, &page.id))
                            .await;
                    }
                    return Ok(pb::AppendJournalResponse {
                        missing: missing_to_wire(&missing),
                        ..pb::AppendJournalResponse::default()
                    });
                }
                // Wait for the required sites before proposing, because an agent treats everything in the journal as
                // acknowledged.
                self.before_acknowledging(PendingAcknowledgement {
                    session: &session,
                    id: page.id,
                    root: &root,
                    checked_at: self.parts.catalog.now(),
                })
                .await?;
            }
            let proposal =
                self.propose_page(peer, &session, &root, as_of_index, page.clone(), is_from_follower);
            if let Some(response) = proposal.await? {
                primary::wait_until_stored(&view, page.id).await?;
                // Cluster members receive the root object only after its log entry, so their sites can be waited for
                // only now.
                if let Some(sites) = &self.sites {
                    sites.wait_for_members(&session, page.id).await?;
                }
                return Ok(response);
            }
            is_root_stored = true;
        }
    }

    /// Stores the page's root object, and proposes the page to the catalog. Returns `None` if the vault has lost data
    /// since `as_of_index`, so that the check of the page's chunks must be repeated.
    async fn propose_page(
        &self,
        peer: &access::Agent,
        session: &Session,
        root: &Bytes,
        as_of_index: u64,
        page: NewPage,
        is_from_follower: bool,
    ) -> Result<Option<pb::AppendJournalResponse>> {
        let name = ObjectName::root(&session.vault, &page.id);
        tracing::debug!(target: "holdfast::phase", phase = "journal-page");

        let (id, catalog) = (page.id, &self.parts.catalog);
        let is_streamed = catalog
            .view()
            .source(&session.source)?
            .is_some_and(|source| source.is_followed());
        let submitter = Submitter {
            agent: &session.agent,
            opened_at: session.fence,
            is_follower: is_from_follower,
        };
        // A new page of a streamed source must be ordered against the stream's frames; see `segment_order.rs`.
        let guard = if is_streamed && catalog.view().journal_page(id)?.is_none() {
            self.segment_order
                .admit_page(&session.source, submitter, &page.files)
                .await?
        } else {
            None
        };
        let command = Command::AppendJournal {
            session: session.id,
            fence: session.fence,
            as_of_index,
            page,
        };
        let (actor, root_id) = (peer.actor(), (session.vault, id));
        let proposed = match guard.filter(|_| !is_from_follower) {
            Some(guard) => {
                self.propose_with_guard(guard, actor, command, root_id, root.clone())
                    .await
            }
            None => self.propose_root(actor, command, root_id, root).await,
        };
        match proposed? {
            Ok((
                _,
                Reply::Appended {
                    outcomes,
                    next_page,
                    last_root,
                },
            )) => Ok(Some(pb::AppendJournalResponse {
                outcomes: outcomes.into_iter().map(outcome_to_wire).collect(),
                missing: Bytes::new(),
                next_page,
                previous: previous_to_wire(&last_root),
            })),
            Ok((_, other)) => Err(Error::Internal(format!(
                "unexpected reply to an append: {other:?}"
            ))),
            Err(error) if is_check_outdated(&catalog.view(), session.vault, as_of_index, &error)? => Ok(None),
            Err(error) => {
                // An identical concurrent request may have been accepted.
                if is_definite_refusal(&error) && catalog.view().journal_page(id)?.is_none() {
                    self.delete_rejected_root(&name).await;
                }
                Err(error)
            }
        }
    }

    /// Proposes a page while holding `guard`, which delays the source's stream frames until the outcome is known. Runs
    /// in its own task, so that this holds even if the agent disconnects. The inner result is that of the proposal.
    async fn propose_with_guard(
        &self,
        guard: OrderGuard,
        actor: Actor,
        command: Command,
        id: (VaultId, SnapshotId),
        root: Bytes,
    ) -> Result<Result<(u64, Reply)>> {
        let data = self.clone();
        let proposal = async move {
            let (_guard, mut backoff) = (guard, Backoff::within(limits::INTERRUPTION_MAX));
            loop {
                // Retrying is safe, because the same page takes effect only once.
                let outcome = data
                    .propose_root(actor.clone(), command.clone(), id, &root)
                    .await?;
                if outcome.as_ref().err().is_none_or(is_definite_refusal) || !backoff.pause().await {
                    return Ok(outcome);
                }
            }
        };
        let task = tokio::spawn(proposal.in_current_span());
        task.await.map_err(|error| Error::Internal(error.to_string()))?
    }

    /// Looks up archived files by name.
    pub(super) async fn find_in_journal(
        &self,
        reader: &access::Reader,
        request: pb::FindJournalRequest,
    ) -> Result<pb::FindJournalResponse> {
        let source = wire::source(request.source)?;
        if request.names.len() > limits::JOURNAL_NAMES_ASKED {
            return Err(Error::too_large(format!(
                "a request can contain at most {} names",
                limits::JOURNAL_NAMES_ASKED
            )));
        }
        let (view, record) = self.readable_source(reader, &source).await?;
        let generation = record.generation();
        let postgres_cluster = record
            .postgres
            .map(|spec| spec.cluster.to_string())
            .unwrap_or_default();
        let find = |view: &CatalogView| {
            let mut files = Vec::new();
            for name in &request.names {
                files.extend(view.journal_file(&source, generation, name)?.map(file_to_wire));
            }
            Ok::<_, Error>(files)
        };
        // An archiver treats a file that it finds as acknowledged.
        for name in request.names.iter().filter(|_| !request.with_tails) {
            if let Some(file) = view.journal_file(&source, generation, name)? {
                primary::wait_until_stored(&view, file.page).await?;
            }
        }
        let files = find(&view)?;
        // Never report a pruned file as absent: a recovering PostgreSQL server would treat that as the end of its WAL.
        // This matters only to callers that set `with_tails`, which asks whether agents' spools may hold the missing
        // files. Other callers are archiving, or have accepted missing files.
        let journal = record.journal;
        let is_pruned = |name: &&String| {
            let is_found = files.iter().any(|file| file.name == **name);
            !is_found && journal.as_ref().is_some_and(|journal| journal.is_pruned(name))
        };
        if request.with_tails
            && let Some(pruned) = request.names.iter().find(is_pruned)
        {
            return Err(Error::denied(format!(
                "WAL file {pruned} of {source} was deleted by its policy (`keep: recovery`): recover from a \
                 newer snapshot, or only to the end of this backup"
            )));
        }
        if !request.with_tails || files.len() == request.names.len() {
            return Ok(pb::FindJournalResponse {
                files,
                tails: Vec::new(),
                cluster: postgres_cluster,
            });
        }
        // Search again after asking the agents, because a file that has left a spool is in the journal by now. The
        // response's `tails` are the spools that may still hold WAL.
        let tails = spools::query_spools(&view, &*self.parts.fleet, &source, reader.agent()).await?;
        let files = find(&self.parts.catalog.read().await?)?;
        Ok(pb::FindJournalResponse {
            files,
            tails: tails.into_iter().filter(|tail| tail.is_open).collect(),
            cluster: postgres_cluster,
        })
    }

    /// Records in the catalog whether an agent's WAL spool, identified by `mark`, is in use. The protocol calls this
    /// record a tail.
    pub(super) async fn record_spool(
        &self,
        peer: &access::Agent,
        request: pb::MarkTailRequest,
    ) -> Result<pb::MarkTailResponse> {
        let pb::MarkTailRequest {
            source,
            system_id,
            mark,
            is_open,
        } = request;
        let source = wire::source(source)?;
        let mark = mark[..]
            .try_into()
            .map_err(|_| Error::invalid("a spool mark must be 16 bytes"))?;
        let command = Command::MarkTail {
            source,
            agent: peer.name.clone(),
            incarnation: peer.incarnation,
            system_id,
            mark,
            is_open,
        };
        self.parts.catalog.propose(peer.actor(), None, command).await?;
        Ok(pb::MarkTailResponse {})
    }

    pub(super) async fn list_journal_files(
        &self,
        reader: &access::Reader,
        request: pb::BrowseJournalRequest,
    ) -> Result<pb::BrowseJournalResponse> {
        let pb::BrowseJournalRequest {
            source,
            after,
            generation,
        } = request;
        let source = wire::source(source)?;
        let (view, record) = self.readable_source(reader, &source).await?;
        let generation = generation.map_or(record.generation(), Generation);
        let after = (!after.is_empty()).then(|| keys::journal_file(&source, generation, &after));
        let page = view.journal_files(&source, generation, after.as_deref(), limits::LIST_PAGE)?;
        // Read the expired range after the files, so that files which retention deletes in between are reported as
        // expired.
        let journal = view.journal_of(&source, generation)?;
        Ok(pb::BrowseJournalResponse {
            system_id: journal.as_ref().map_or(0, |journal| journal.system_id),
            expired: journal.and_then(|journal| journal.expired).map(wire_expired),
            more: page.next.is_some(),
            files: page.items.into_iter().map(file_to_wire).collect(),
        })
    }

    /// Returns a current catalog view and the source, if the source exists and `reader` may read it.
    pub(super) async fn readable_source(
        &self,
        reader: &access::Reader,
        source: &SourceRef,
    ) -> Result<(CatalogView, Source)> {
        let view = self.parts.catalog.read().await?;
        let unknown = || Error::not_found(format!("there is no source {source}"));
        let agent = match view.agent(&source.agent)? {
            Some(agent) => agent,
            None => view.deleted_agent(&source.agent)?.ok_or_else(unknown)?,
        };
        // To an agent, a source in another vault appears not to exist.
        if !reader.may_read(&view, agent.vault)? {
            return Err(unknown());
        }
        let record = view.source(source)?.ok_or_else(unknown)?;
        Ok((view, record))
    }

    /// Returns the root object of page `id`, if the page exists and `reader` may read it.
    pub(super) async fn page_root(&self, reader: &access::Reader, id: SnapshotId) -> Result<Option<Bytes>> {
        let view = self.parts.catalog.read().await?;
        let Some(page) = view.journal_page(id)? else {
            return Ok(None);
        };
        if !reader.may_read(&view, page.vault)? {
            return Ok(None);
        }
        let root = page_object(&*self.parts.store, &page).await;
        if root.is_err() {
            root_damage::examine_suspected(&self.parts.catalog, &*self.parts.store, id).await;
        }
        root.map(Some)
    }
}

/// An all-zero hash means that there is no previous page, and is sent as empty bytes.
fn previous_to_wire(hash: &[u8; 32]) -> Bytes {
    if *hash == [0; 32] {
        Bytes::new()
    } else {
        Bytes::copy_from_slice(hash)
    }
}

fn new_file(entry: pb::JournalEntry) -> Result<NewFile> {
    let pb::JournalEntry {
        name,
        len,
        content,
        written_at,
    } = entry;
    let content = content[..]
        .try_into()
        .map_err(|_| Error::invalid("a content hash must be 32 bytes"))?;
    Ok(NewFile {
        name,
        len,
        content,
        written_at,
    })
}

fn outcome_to_wire(outcome: JournalOutcome) -> pb::JournalOutcome {
    let state = match outcome {
        JournalOutcome::Kept => "kept",
        JournalOutcome::There => "there",
        JournalOutcome::Divergent => "divergent",
    };
    pb::JournalOutcome { state: state.into() }
}

/// Converts a journal file to its wire message.
pub(crate) fn file_to_wire(file: JournalFile) -> pb::JournalFile {
    convert!(file, JournalFile { at, divergent } => pb::JournalFile {
        name, len, content, page, written_at;
        kept_at: at,
        divergent: divergent.iter().map(|other| Bytes::copy_from_slice(&other.content)).collect(),
    })
}
