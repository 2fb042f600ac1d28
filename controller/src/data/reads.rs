//! Audits the reads of administrators and users, and enforces their approval.
//!
//! **Architecture invariant.** Unless approval is required, no read fails because of this module. A record that cannot
//! be written at once is retried in the background, and is always in the controller's own log.

use super::{Data, access::Reader, wire};
use crate::{
    catalog::{
        Actor, Command, Queries as _,
        access::{AccessQueries as _, Approval},
        audit::{AuditChange, AuditQueries as _, read_operation},
        level,
    },
    error::{Error, Result},
    raft::Catalog,
    scope::actor_of,
};
use holdfast_core::{ErrorKind, Name, RequestId, UnixMillis, VaultId, escape};
use holdfast_net::server::PeerIdentity;
use holdfast_repo::RootClear;
use parking_lot::Mutex;
use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::sync::Semaphore;

/// The period in which repeated reads of the same object by the same client share one record.
const PERIOD_MS: u64 = 3600 * 1000;
/// Maximum number of objects that are named per client, vault and period. One more record stands for all others.
const NAMED_MAX: usize = 16;
/// Maximum number of periods in memory. Forgetting one only causes additional records.
const PERIODS_MAX: usize = 16_384;
/// How long a read waits for its record.
const RECORD_WAIT: Duration = Duration::from_secs(5);
/// Maximum number of records that wait for the catalog.
const PENDING_MAX: usize = 4096;
/// Pause between attempts to write a record.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of characters in the description of a local restore.
const DESCRIPTION_MAX: usize = 512;

/// The read audit of one period of leadership.
pub(super) struct ReadAudit {
    catalog: Catalog,
    /// By client and vault. Local restores have no vault.
    periods: Mutex<HashMap<(String, Option<VaultId>), Period>>,
    pending: Arc<Semaphore>,
    /// Held while a record is written, which keeps the records in order.
    writing: tokio::sync::Mutex<()>,
    /// Held while approval is requested, so that concurrent reads make one request.
    requesting: tokio::sync::Mutex<()>,
    /// Whether the catalog failed to accept a record in time. Reads then do not wait for theirs.
    is_stalled: AtomicBool,
}

/// What one client has read from one vault since `started_at`.
struct Period {
    started_at: UnixMillis,
    named: HashSet<String>,
}

/// The calling administrator or user; `None` for an agent.
pub(super) fn client<T>(request: &tonic::Request<T>) -> Result<Option<Actor>, tonic::Status> {
    let identity = PeerIdentity::of(request)?;
    Ok(Some(actor_of(&identity)).filter(Actor::is_client))
}

impl Data {
    /// Admits a `Fetch`. A vault that the reader may not read is left to the call itself to refuse.
    pub(super) async fn admit_fetch(
        &self,
        client: Option<&Actor>,
        reader: &Reader,
        vault: &bytes::Bytes,
    ) -> Result<()> {
        let vault = wire::id(vault)?;
        if client.is_some() && reader.may_read(&self.parts.catalog.view(), vault)? {
            self.reads.admit(client, vault, None).await?;
        }
        Ok(())
    }
}

impl ReadAudit {
    pub fn new(catalog: Catalog) -> Arc<Self> {
        Arc::new(Self {
            catalog,
            periods: Mutex::default(),
            pending: Arc::new(Semaphore::new(PENDING_MAX)),
            writing: tokio::sync::Mutex::default(),
            requesting: tokio::sync::Mutex::default(),
            is_stalled: AtomicBool::new(false),
        })
    }

    /// Admits the read of a root object.
    pub async fn admit_root(self: &Arc<Self>, client: Option<&Actor>, root: &[u8]) -> Result<()> {
        if client.is_none() {
            return Ok(());
        }
        let root = RootClear::decode(root)?;
        let object = if root.is_journal {
            format!("{} (journal)", root.source)
        } else {
            format!("{}@{}", root.source, root.snapshot)
        };
        self.admit(client, root.vault, Some(object)).await
    }

    /// Checks the approval of a read, and records the read. Chunks have no `object`, because snapshots share them.
    pub async fn admit(
        self: &Arc<Self>,
        client: Option<&Actor>,
        vault: VaultId,
        object: Option<String>,
    ) -> Result<()> {
        let view = self.catalog.view();
        let (Some(actor), Some(vault)) = (client, view.vault(vault)?) else {
            return Ok(());
        };
        if view.reads_need_approval()? && !view.is_exempt(actor, self.catalog.now())? {
            self.require_approval(actor, &vault.name).await?;
        }
        if let Some(object) = self.unrecorded(actor, Some(vault.id), &format!("vault {}", vault.name), object)
        {
            tracing::info!(%actor, object, "backup content is read");
            self.record(actor, AuditChange::Read { object }).await?;
        }
        Ok(())
    }

    /// Records a restore that a client reports: its start if `outcome` is empty, and otherwise its end.
    pub async fn note_local_restore(
        self: &Arc<Self>,
        client: Option<&Actor>,
        description: &str,
        outcome: &str,
        is_masked_copy: bool,
    ) -> Result<()> {
        let Some(actor) = client.filter(|_| !description.is_empty()) else {
            return Ok(());
        };
        let description: String = description.chars().take(DESCRIPTION_MAX).collect();
        let object = format!("{} (attempt reported by the client)", escape(&description));
        if outcome.is_empty() {
            if let Some(object) = self.unrecorded(actor, None, "local restores", Some(object)) {
                tracing::info!(%actor, object, "a local restore starts");
                self.record(actor, AuditChange::LocalRestore { object }).await?;
            }
        } else if level::in_force(&self.catalog.view())? >= level::OUTCOMES {
            let error =
                (outcome != "ok").then(|| ErrorKind::from_wire(outcome).unwrap_or(ErrorKind::Internal));
            let what = if is_masked_copy {
                "masked copies"
            } else {
                "restores"
            };
            let whole = format!(
                "local {what} with the outcome {}",
                error.map_or("ok", ErrorKind::as_str)
            );
            if let Some(object) = self.unrecorded(actor, None, &whole, Some(object)) {
                let change = AuditChange::LocalOutcome {
                    object,
                    error,
                    is_masked_copy,
                };
                self.record(actor, change).await?;
            }
        }
        Ok(())
    }

    async fn require_approval(&self, actor: &Actor, vault: &Name) -> Result<()> {
        let request = match self.open_request(actor, vault)? {
            Some(request) => request,
            None => {
                let _requesting = self.requesting.lock().await;
                let Some(request) = self.open_request(actor, vault)? else {
                    // The catalog refuses this command with the ID of the new request.
                    let command = Command::Audit(AuditChange::RequestRead { vault: vault.clone() });
                    return self.catalog.propose(actor.clone(), None, command).await.map(drop);
                };
                request
            }
        };
        match request.approved_by {
            Some(_) => Ok(()),
            None => Err(Error::refused(
                ErrorKind::ApprovalNeeded,
                request.operation.approval_needed(request.id),
            )),
        }
    }

    fn open_request(&self, actor: &Actor, vault: &Name) -> Result<Option<Approval>> {
        let (operation, now) = (read_operation(vault), self.catalog.now());
        let mut requests = self.catalog.view().approvals()?.into_iter();
        Ok(requests.find(|request| {
            request.requested_by == *actor && request.operation == operation && now < request.expires_at
        }))
    }

    /// Returns the object of the record that is due, or `None` if an earlier record covers this read. `whole`
    /// describes the objects that are not named.
    fn unrecorded(
        &self,
        actor: &Actor,
        vault: Option<VaultId>,
        whole: &str,
        object: Option<String>,
    ) -> Option<String> {
        let (now, mut periods) = (self.catalog.now(), self.periods.lock());
        if periods.len() >= PERIODS_MAX {
            periods.clear();
        }
        let new_period = || Period {
            started_at: now,
            named: HashSet::new(),
        };
        // The debug form includes the incarnation of a user.
        let period = periods
            .entry((format!("{actor:?} {whole}"), vault))
            .or_insert_with(new_period);
        if now.saturating_sub(period.started_at) >= PERIOD_MS {
            *period = new_period();
        }
        let object = match object {
            None if period.named.is_empty() => whole.to_owned(),
            None => return None,
            Some(object) if period.named.len() < NAMED_MAX || period.named.contains(&object) => object,
            Some(_) => format!("{whole} (more than {NAMED_MAX} in one hour; the others are not listed)"),
        };
        period.named.insert(object.clone()).then_some(object)
    }

    /// Writes the record in its own task, and waits for it unless the catalog cannot accept changes.
    async fn record(self: &Arc<Self>, actor: &Actor, change: AuditChange) -> Result<()> {
        let Ok(permit) = Arc::clone(&self.pending).try_acquire_owned() else {
            tracing::error!(%actor, ?change, "a read is missing from the audit log: too many records are waiting");
            return Ok(());
        };
        let (this, owned_actor) = (Arc::clone(self), actor.clone());
        let task = tokio::spawn(async move {
            this.write(owned_actor, Command::Audit(change)).await;
            drop(permit);
        });
        let is_blocked = self.catalog.is_short_of_space() || self.is_stalled.load(Ordering::Relaxed);
        if is_blocked || tokio::time::timeout(RECORD_WAIT, task).await.is_err() {
            self.is_stalled.store(true, Ordering::Relaxed);
            tracing::warn!(%actor, "the audit record of a read is delayed; the read proceeds");
        }
        Ok(())
    }

    /// Retries until the catalog has the record, or this period of leadership ends.
    async fn write(&self, actor: Actor, command: Command) {
        let (_writing, request) = (self.writing.lock().await, RequestId::generate());
        loop {
            if !self.catalog.is_short_of_space() {
                match self
                    .catalog
                    .propose(actor.clone(), Some(request), command.clone())
                    .await
                {
                    Ok(_) => break,
                    // The user was revoked, which the record states.
                    Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Denied => break,
                    Err(error) => tracing::debug!(%error, "cannot write an audit record; will retry"),
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        self.is_stalled.store(false, Ordering::Relaxed);
    }
}
