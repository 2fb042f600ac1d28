//! The connection to the cluster, and queries that several commands share.
//!
//! An *address* in the snapshot queries is an [`Address`]: `SOURCE@latest`, `SOURCE@TIME` or `SOURCE@SNAPSHOT`.

use crate::{
    Notice, Notices,
    address::{Address, At},
    context::Context,
    latest::{self, Choice, Completeness, Purpose},
    losses,
    rows::{SnapshotRow, VaultRow, id},
};
use bytes::Bytes;
use holdfast_core::{
    ErrorKind, Fault, RequestId, Result, SnapshotId, SourceRef, VaultId,
    fault::{corrupt, internal, not_found},
    limits,
};
use holdfast_net::{
    client::{ADDRESSES_MAX, Addresses, ClientTls, ConnectOptions, Connection, connect, merged},
    retry::Backoff,
    status::{CallError, from_status},
};
use holdfast_proto::v1::{self, control_service_client::ControlServiceClient};
use holdfast_repo::VaultKeys;
use holdfast_restore::{
    Interruption,
    latest::{
        Scope,
        selection::{Measure, Rule},
    },
};
use parking_lot::Mutex;
use std::{collections::BTreeSet, future::Future, sync::Arc};

/// Maximum number of pages in one list; a page has up to `limits::LIST_PAGE` rows.
const PAGES_MAX: usize = 10_000;
/// Maximum number of attempts for a call while the cluster is unavailable.
const ATTEMPTS_MAX: u32 = 5;

pub type Control = ControlServiceClient<Connection>;

/// A method of [`Control`] with request `Q` and answer `A`. Unlike `AsyncFn`, this can require a `Send` future.
pub trait Rpc<'a, Q, A>: Fn(&'a mut Control, Q) -> Self::Call + Copy + Send + Sync {
    type Call: Future<Output = Result<tonic::Response<A>, tonic::Status>> + Send;
}

impl<'a, Q, A, F, C> Rpc<'a, Q, A> for F
where
    F: Fn(&'a mut Control, Q) -> C + Copy + Send + Sync,
    C: Future<Output = Result<tonic::Response<A>, tonic::Status>> + Send,
{
    type Call = C;
}

/// An administrator's or user's connection to the cluster.
pub struct Cluster {
    pub context: Arc<Context>,
    pub connection: Connection,
    /// The controllers' addresses, shared by all connections of this command. The one that answered last comes first.
    pub addresses: Addresses,
    /// Receives the warnings and notes of every operation.
    pub notices: Notices,
    /// Ends the fetches of the snapshots and journals that are opened through this value.
    pub interruption: Interruption,
    /// The snapshots that the user specified by ID, which are trusted even if their origin is unknown. `None` if IDs do
    /// not come from the user; see `for_request`.
    explicit_snapshots: Option<Mutex<BTreeSet<SnapshotId>>>,
}

impl Cluster {
    /// Connects with the admin's certificate.
    pub async fn connect(context: Context, notices: Notices) -> Result<Self> {
        if context.tls.expires_at()? <= holdfast_core::now() {
            return Err(Fault::new(
                ErrorKind::Unauthenticated,
                format!(
                    "the certificate for {} has expired",
                    context.tls.identity().actor()
                ),
            )
            .with_hint(if context.is_user() {
                "ask an administrator for new credentials"
            } else {
                "renew it with the recovery kit: holdfastctl admin renew --kit FILE"
            }));
        }
        let tls = ClientTls::new(&context.tls, &context.root)?;
        let addresses = Addresses::new(&context.addresses)?;
        addresses.generation().keep_in(&context.dir, context.cluster);
        let connection = connect(&addresses, &tls, &ConnectOptions::default()).await?;
        let cluster = Self {
            context: Arc::new(context),
            connection,
            addresses,
            notices,
            interruption: Interruption::default(),
            explicit_snapshots: Some(Mutex::default()),
        };
        // Every command refreshes the controllers' addresses. Only a lost quorum is reported here; any other error is
        // left to the command's first call.
        match cluster.members().await {
            Err(fault) if fault.kind == ErrorKind::NoQuorum => Err(fault),
            _ => Ok(cluster),
        }
    }

    /// The same connection with separate notices, for one request of a long-running program.
    ///
    /// Snapshot IDs in such requests come from lists that the controller supplied, so they do not override the check of a
    /// snapshot's origin.
    #[must_use]
    pub fn for_request(&self) -> Self {
        Self {
            context: Arc::clone(&self.context),
            connection: self.connection.clone(),
            addresses: self.addresses.clone(),
            notices: Notices::default(),
            interruption: self.interruption.clone(),
            explicit_snapshots: None,
        }
    }

    /// The address of the controller that answered.
    pub fn address(&self) -> String {
        self.addresses.in_order().into_iter().next().unwrap_or_default()
    }

    /// Lists the controllers, and remembers their network addresses.
    pub async fn members(&self) -> Result<Vec<v1::Member>> {
        let answer = self
            .call(Control::list_members, &v1::ListRequest::default())
            .await?;
        let known = self.addresses.in_order();
        if let Some(all) = merged(&answer.addresses, &known, ADDRESSES_MAX) {
            self.addresses.replace(&all)?;
            self.context.learn_addresses(&answer.addresses, &self.notices);
        }
        Ok(answer.members)
    }

    /// A client for the control service.
    pub fn control(&self) -> Control {
        ControlServiceClient::new(self.connection.clone()).max_decoding_message_size(limits::MESSAGE_MAX)
    }

    /// Makes a call, such as `Control::put_source`, and repeats it as [`retry`] does.
    pub fn call<Q: Clone + Send + Sync, A: Send>(
        &self,
        rpc: impl for<'a> Rpc<'a, Q, A>,
        request: &Q,
    ) -> impl Future<Output = Result<A>> + Send {
        retry(move || self.call_once(rpc, request.clone()))
    }

    /// Fetches all pages of a list. `request` receives a page's token; `split` returns its rows and the next token.
    pub fn list<Q: Send, A, T: Send>(
        &self,
        rpc: impl for<'a> Rpc<'a, Q, A>,
        request: impl Fn(String) -> Q + Send,
        split: impl Fn(A) -> (Vec<T>, String) + Copy + Send,
    ) -> impl Future<Output = Result<Vec<T>>> + Send {
        pages(move |after| {
            let page = self.call_once(rpc, request(after));
            async move { page.await.map(split) }
        })
    }

    async fn call_once<Q, A>(&self, rpc: impl for<'a> Rpc<'a, Q, A>, request: Q) -> Result<A> {
        Ok(rpc(&mut self.control(), request)
            .await
            .map_err(from_status)?
            .into_inner())
    }

    /// Requests the cancellation of a job.
    pub async fn cancel_job(&self, job: holdfast_core::JobId) -> Result<v1::CancelJobResponse> {
        let request = v1::CancelJobRequest {
            request_id: request_id(),
            job: bytes_of(job.as_bytes()),
            on_behalf_of: String::new(),
        };
        self.call(Control::cancel_job, &request).await
    }

    /// Lists all sources.
    pub async fn sources(&self) -> Result<Vec<v1::Source>> {
        let request = |after| v1::ListRequest { after, limit: 0 };
        self.list(Control::list_sources, request, |page| (page.sources, page.next))
            .await
    }

    /// Lists all snapshots of one source, or of all sources, newest first.
    pub async fn snapshots(
        &self,
        source: Option<&SourceRef>,
        include_deleted: bool,
    ) -> Result<Vec<SnapshotRow>> {
        let request = |after| v1::ListSnapshotsRequest {
            source: source.map(wire_source),
            include_deleted,
            after,
            limit: 0,
            id: Bytes::new(),
        };
        let found = self
            .list(Control::list_snapshots, request, |page| {
                warn_stores_ahead(&page, &self.notices);
                (page.snapshots, page.next)
            })
            .await?;
        checked_rows(source, found)
    }

    /// Looks up a snapshot by ID, even if it is deleted.
    pub async fn snapshot(&self, requested_id: SnapshotId) -> Result<SnapshotRow> {
        let request = v1::ListSnapshotsRequest {
            source: None,
            include_deleted: true,
            after: String::new(),
            limit: 1,
            id: bytes_of(requested_id.as_bytes()),
        };
        let answer = self.call(Control::list_snapshots, &request).await?;
        let message = answer
            .snapshots
            .into_iter()
            .next()
            .ok_or_else(|| no_snapshot(&requested_id.to_string()))?;
        let found = SnapshotRow::try_from(message)?;
        if found.id != requested_id {
            return Err(unexpected_snapshot(&found, &format!("snapshot {requested_id}")));
        }
        Ok(found)
    }

    /// Lists up to `limit` snapshots (0 means one page) of one source, or of all sources, newest first.
    pub async fn newest_snapshots(&self, source: Option<&SourceRef>, limit: u32) -> Result<Vec<SnapshotRow>> {
        let request = v1::ListSnapshotsRequest {
            source: source.map(wire_source),
            limit,
            ..v1::ListSnapshotsRequest::default()
        };
        let answer = self.call(Control::list_snapshots, &request).await?;
        warn_stores_ahead(&answer, &self.notices);
        checked_rows(source, answer.snapshots)
    }

    /// Resolves an address to a snapshot. Caveats about the choice are reported as notices.
    pub async fn resolve(&self, address: &Address) -> Result<SnapshotRow> {
        self.resolve_for(address, false).await
    }

    /// Like `resolve`. With `needs_complete`, `@latest` and `@TIME` select only complete snapshots.
    pub async fn resolve_for(&self, address: &Address, needs_complete: bool) -> Result<SnapshotRow> {
        self.resolve_to(Purpose::Restore, address, needs_complete).await
    }

    /// Like [`Self::resolve_for`], for any purpose.
    pub async fn resolve_to(
        &self,
        purpose: Purpose,
        address: &Address,
        needs_complete: bool,
    ) -> Result<SnapshotRow> {
        self.resolve_within(purpose, address, needs_complete, &Scope::All)
            .await
    }

    /// Like [`Self::resolve_to`], but ignores the losses of items outside `scope`.
    pub async fn resolve_within(
        &self,
        purpose: Purpose,
        address: &Address,
        needs_complete: bool,
        scope: &Scope,
    ) -> Result<SnapshotRow> {
        if let At::Snapshot(requested_id) = address.at {
            let mut found = self.snapshot(requested_id).await?;
            if found.source != address.source {
                return Err(not_found(format!(
                    "snapshot {requested_id} belongs to {}, not to {}",
                    found.source, address.source
                )));
            }
            if !found.is_visible() {
                return Err(not_found(format!("snapshot {requested_id} is {}", found.state))
                    .with_hint(format!("holdfastctl snapshot undelete {requested_id}")));
            }
            if let Some(explicit) = &self.explicit_snapshots {
                explicit.lock().insert(requested_id);
            }
            losses::narrow(&mut found, scope);
            if purpose == Purpose::Restore {
                let all = self.snapshots(Some(&address.source), false).await?;
                latest::warn_of_doubts(&found, &all, &self.notices);
            }
            return Ok(found);
        }
        let mut all = self.snapshots(Some(&address.source), false).await?;
        all.iter_mut().for_each(|row| losses::narrow(row, scope));
        // Warn if this machine has already seen a newer snapshot than the cluster lists now.
        if let Some(newest) = all.first() {
            self.context
                .note_head(&address.source.to_string(), newest.sequence, &self.notices)?;
        }
        let Choice { snapshot, note } = self.choose(purpose, address, needs_complete, &all).await?;
        if let Some(note) = note {
            let mut considered = all.iter().filter(|row| row.sequence >= snapshot.sequence);
            let has_loss = considered.any(|row| !row.lost_items.is_empty())
                || latest::gaps::describe_damage(&snapshot, &all).is_some();
            let notice = if has_loss { Notice::Warning } else { Notice::Choice };
            self.notices.once(notice(format!("using {note}")));
        }
        Ok(snapshot)
    }

    /// Chooses the latest usable snapshot for `address` among `all`, a source's snapshots sorted newest first.
    pub async fn choose_latest(
        &self,
        address: &Address,
        completeness: Completeness,
        all: &[SnapshotRow],
    ) -> Result<Choice> {
        self.latest(address, completeness == Completeness::Required, all)
            .await
    }

    /// Like [`Self::choose_latest`], with a flag for [`Completeness::Required`].
    pub async fn latest(
        &self,
        address: &Address,
        needs_complete: bool,
        all: &[SnapshotRow],
    ) -> Result<Choice> {
        self.choose(Purpose::Restore, address, needs_complete, all).await
    }

    /// Like [`Self::latest`], for any purpose.
    ///
    /// The choice depends on the [`Measure`], the quantity (files, keys or bytes) that shows whether a snapshot has
    /// lost most of its data. Each kind of source has its own measure.
    async fn choose(
        &self,
        purpose: Purpose,
        address: &Address,
        needs_complete: bool,
        all: &[SnapshotRow],
    ) -> Result<Choice> {
        let choose_with = |measure| {
            let rule = if needs_complete {
                Rule::complete(measure)
            } else {
                Rule::interactive(measure)
            };
            // When examining, do not skip a snapshot that has shrunk a lot, because it is worth a test. File sources
            // are the exception: they are compared with the last complete state.
            let rule = rule.accepting_loss(purpose == Purpose::Examine && measure != Measure::Files);
            latest::choose_by(&address.source, address.at, rule, purpose, all)
        };
        let outcome_with = |measure| {
            let choice = choose_with(measure).ok()?;
            Some((choice.snapshot.id, choice.note))
        };
        // If every measure yields the same choice, the controller need not be asked for the source's kind.
        let unmeasured_outcome = outcome_with(Measure::None);
        let is_measure_irrelevant = [Measure::Files, Measure::Keys, Measure::Bytes]
            .into_iter()
            .all(|measure| outcome_with(measure) == unmeasured_outcome);
        if is_measure_irrelevant {
            return choose_with(Measure::None);
        }
        // The kind of a deleted source is unknown. `Measure::None` selects a complete snapshot, which suits every kind.
        choose_with(match self.source(&address.source).await? {
            Some(v1::Source { spec: Some(spec), .. }) => holdfast_specs::snapshots(&spec.kind).measure,
            Some(v1::Source { files: Some(_), .. }) => Measure::Files,
            _ => Measure::None,
        })
    }

    /// Whether `source` is a file source.
    pub async fn has_files(&self, source: &SourceRef) -> Result<bool> {
        Ok(self.excludes(source).await?.is_some())
    }

    /// The exclude patterns of a file source; `None` for any other source.
    pub async fn excludes(&self, source: &SourceRef) -> Result<Option<Vec<String>>> {
        Ok(self
            .source(source)
            .await?
            .and_then(|found| Some(found.files?.exclude)))
    }

    /// Looks up the definition of a source; `None` if it does not exist or was deleted.
    pub async fn source(&self, source: &SourceRef) -> Result<Option<v1::Source>> {
        let wanted = Some(wire_source(source));
        let sources = self.sources().await?;
        Ok(sources.into_iter().find(|found| found.r#ref == wanted))
    }

    /// Whether the user specified this snapshot by its ID.
    pub fn is_named(&self, snapshot: SnapshotId) -> bool {
        self.explicit_snapshots
            .as_ref()
            .is_some_and(|explicit| explicit.lock().contains(&snapshot))
    }

    /// A vault's keys for reading. If the current key epoch is not available, the keyring's older keys are returned
    /// with a warning.
    pub async fn vault_keys(&self, vault: VaultId) -> Result<VaultKeys> {
        let current = self.vault(vault).await;
        match current.and_then(|found| self.context.current_keys(&found)) {
            Ok(keys) => Ok(keys),
            Err(fault) => {
                let Some(keys) = self.context.keys(vault)? else {
                    return Err(fault);
                };
                let hint = fault.hint.map(|hint| format!("; {hint}")).unwrap_or_default();
                let text = format!("newer backups may be unreadable: {}{hint}", fault.message);
                self.notices.once(Notice::Warning(text));
                Ok(keys)
            }
        }
    }

    /// Fetches a vault with its key objects.
    pub async fn vault(&self, vault: VaultId) -> Result<VaultRow> {
        let answer = self.call(Control::list_vaults, &v1::ListVaultsRequest {}).await?;
        let found = answer
            .vaults
            .into_iter()
            .find(|found| found.id == vault.as_bytes()[..]);
        let found = found.ok_or_else(|| not_found(format!("vault {vault} does not exist")))?;
        VaultRow::try_from(found)
    }
}

/// Converts a snapshot list, and checks that it contains only snapshots of the requested source. A compromised
/// controller could return others, which callers would mistake for the requested ones.
fn checked_rows(source: Option<&SourceRef>, found: Vec<v1::Snapshot>) -> Result<Vec<SnapshotRow>> {
    let rows: Vec<SnapshotRow> = found
        .into_iter()
        .map(SnapshotRow::try_from)
        .collect::<Result<_>>()?;
    let Some(source) = source else { return Ok(rows) };
    match rows.iter().find(|row| row.source != *source) {
        Some(other) => Err(unexpected_snapshot(other, &format!("the snapshots of {source}"))),
        None => Ok(rows),
    }
}

fn unexpected_snapshot(found: &SnapshotRow, requested: &str) -> Fault {
    corrupt(format!(
        "requested {requested}, but the controller returned snapshot {} of {}",
        found.id, found.source
    ))
    .with_hint(
        "the controller may be compromised; inspect its host, and use holdfastctl recover to read the store \
         without it",
    )
}

fn no_snapshot(wanted: &str) -> Fault {
    not_found(format!("snapshot {wanted} does not exist")).with_hint("holdfastctl get snapshots")
}

/// Fetches all pages of a list.
pub async fn pages<T, F, R>(mut page: F) -> Result<Vec<T>>
where
    F: FnMut(String) -> R,
    R: Future<Output = Result<(Vec<T>, String)>>,
{
    let mut all = Vec::new();
    let mut after = String::new();
    for _ in 0..PAGES_MAX {
        let (rows, next) = retry(|| page(after.clone())).await?;
        all.extend(rows);
        if next.is_empty() {
            return Ok(all);
        }
        after = next;
    }
    Err(Fault::new(
        ErrorKind::TooLarge,
        format!("the list has more than {PAGES_MAX} pages"),
    ))
}

/// Retries a call while the cluster is briefly unavailable. The call must carry the same request ID each time.
pub async fn retry<T, E: CallError, F, R>(mut call: F) -> Result<T>
where
    F: FnMut() -> R,
    R: Future<Output = Result<T, E>>,
{
    let mut backoff = Backoff::between(limits::RECONNECT_PAUSE);
    for attempt in 1.. {
        match call().await.map_err(E::into_fault) {
            // Do not retry: the controller has already waited for an election before it gave this answer.
            Err(fault) if fault.kind == ErrorKind::NoQuorum => return Err(fault),
            Err(fault) if fault.kind.is_transient() && attempt < ATTEMPTS_MAX => {
                tokio::time::sleep(backoff.advance()).await;
            }
            outcome => return outcome,
        }
    }
    Err(internal("the request was never sent"))
}

/// A new request ID in wire form.
pub fn request_id() -> Bytes {
    bytes_of(RequestId::generate().as_bytes())
}

/// Raw bytes in wire form.
pub fn bytes_of(raw: &[u8]) -> Bytes {
    Bytes::copy_from_slice(raw)
}

/// A source in wire form.
pub fn wire_source(source: &SourceRef) -> v1::SourceRef {
    v1::SourceRef {
        agent: source.agent.to_string(),
        source: source.source.to_string(),
    }
}

/// Parses the job ID in a response.
pub fn job_id(raw: &[u8]) -> Result<holdfast_core::JobId> {
    id(raw)
}

/// Warns, once per command, if secondary stores hold backups that the catalog lacks.
fn warn_stores_ahead(answer: &v1::ListSnapshotsResponse, notices: &Notices) {
    if !answer.stores_ahead.is_empty() {
        let stores = answer.stores_ahead.join(", ");
        notices.once(Notice::Warning(format!(
            "newer backups or WAL of this host, which are missing from the catalog, are stored in {stores}; \
             restore them with `holdfastctl recover --from`"
        )));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_of_other_sources_are_rejected() {
        let snapshot = |agent: &str| v1::Snapshot {
            id: vec![1; 16].into(),
            source: Some(v1::SourceRef {
                agent: agent.into(),
                source: "a".into(),
            }),
            vault: vec![9; 16].into(),
            ..v1::Snapshot::default()
        };
        let all = || vec![snapshot("web1"), snapshot("db1")];
        let source = "web1/a".parse().unwrap();
        assert_eq!(checked_rows(None, all()).unwrap().len(), 2);
        assert_eq!(
            checked_rows(Some(&source), vec![snapshot("web1")]).unwrap().len(),
            1
        );
        let fault = checked_rows(Some(&source), all()).unwrap_err();
        assert_eq!(fault.kind, ErrorKind::Corrupt);
        assert!(fault.message.contains("db1/a"), "{fault}");
    }

    #[tokio::test]
    async fn all_pages_are_fetched_and_transient_errors_retried() {
        let all = pages(|after| async move {
            let n: u32 = after.parse().unwrap_or(0);
            Ok((vec![n], if n < 3 { (n + 1).to_string() } else { String::new() }))
        })
        .await;
        assert_eq!(all.unwrap(), [0, 1, 2, 3]);

        let mut calls = 0;
        let outcome = retry(|| {
            calls += 1;
            let outcome = if calls < 3 {
                Err(tonic::Status::unavailable("away"))
            } else {
                Ok(calls)
            };
            async move { outcome }
        })
        .await;
        assert_eq!(outcome.unwrap(), 3);
        let refused = retry(|| async { Err::<(), _>(tonic::Status::permission_denied("no")) }).await;
        assert_eq!(refused.unwrap_err().kind, ErrorKind::Denied);
    }
}
