//! Keeps the findings of the admission test current, with reads only. The catalog has them for the next leader.

use super::{
    DAY_MS, StoreSet,
    admission::{Admitted, needs_action},
    place::{Place, SHARED_BUCKET},
    replica::Replica,
};
use crate::{
    catalog::{
        Queries as _, keys,
        kv::Read as _,
        model::{ReplicaChange, StoreFindings},
    },
    error::{Error, Result},
};
use holdfast_core::{StoreId, UnixMillis};
use holdfast_net::retry::Backoff;
use holdfast_store::{
    BucketAddress,
    admission::{Finding, Report},
};
use std::{sync::Arc, time::Duration};

/// How often the time of the next examination is checked, which sends no request.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a store is examined while it has a finding that needs action.
const RECHECK_INTERVAL_MS: u64 = 5 * 60 * 1000;
/// Initial and maximum pause after an examination has failed.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(3600));
/// How long a takeover waits for the examination of a store.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// What this leader knows about a store.
#[derive(Clone, Default)]
pub(super) struct Examined {
    findings: Vec<Finding>,
    due_at: UnixMillis,
    old_version_bytes: u64,
    /// When the old versions are counted again, which lists the whole bucket.
    count_due_at: UnixMillis,
}

impl StoreSet {
    /// The current findings of a store.
    pub(crate) fn findings(&self, id: StoreId) -> Vec<Finding> {
        let known = self.examined.lock().get(&id).map(|known| known.findings.clone());
        known.unwrap_or_else(|| {
            self.recorded()
                .unwrap_or_default()
                .remove(&id)
                .unwrap_or_default()
        })
    }

    /// The space that the earlier versions of a store's objects hold; 0 if unknown.
    pub(crate) fn old_version_bytes(&self, id: StoreId) -> u64 {
        self.examined
            .lock()
            .get(&id)
            .map_or(0, |known| known.old_version_bytes)
    }

    fn recorded(&self) -> Result<StoreFindings> {
        Ok(self
            .catalog
            .view()
            .record(&[keys::STORE_FINDINGS])?
            .unwrap_or_default())
    }

    /// Records the result of an admission test, after the catalog has accepted the change.
    pub(crate) async fn record_admission(&self, admitted: &Admitted) -> Result<()> {
        let (Some(id), Some(mut findings)) = (admitted.id, admitted.findings.clone()) else {
            return Ok(());
        };
        // Reads could never clear these. Failing uploads and deletions are reported when they happen.
        findings.retain(|finding| ![Finding::FULL, Finding::UNDELETABLE].contains(&finding.kind.as_str()));
        let examined = Examined {
            findings,
            ..Examined::default()
        };
        self.examined.lock().insert(id, examined);
        let stale = self.catalog.view().replicas()?.into_iter();
        for record in stale.filter(|record| record.id == id && !admitted.missing.is_empty()) {
            for vault in record.marks.into_keys() {
                self.propose_change(ReplicaChange::Mark {
                    id,
                    vault,
                    mark: None,
                })
                .await?;
            }
        }
        self.save_findings().await
    }

    /// Makes the catalog's record match this leader's knowledge, and forgets former stores.
    pub(crate) async fn save_findings(&self) -> Result<()> {
        let view = self.catalog.view();
        let mut ids: Vec<StoreId> = view.replicas()?.iter().map(|record| record.id).collect();
        ids.extend(self.used_bucket()?.map(|address| address.id));
        self.examined.lock().retain(|id, _| ids.contains(id));
        let mut findings: StoreFindings = ids.into_iter().map(|id| (id, self.findings(id))).collect();
        findings.retain(|_, findings| !findings.is_empty());
        if findings == self.recorded()? {
            return Ok(());
        }
        self.propose_change(ReplicaChange::Findings { findings }).await
    }

    /// Runs the part of the admission test that only reads. A failure leaves the earlier findings in place.
    async fn examine(&self, id: StoreId, place: &Place, is_primary: bool) -> Result<Report> {
        // Another store at the location, or none, shows nothing about this one.
        if place.credentials.is_none() || place.open().await?.id() != id {
            return Err(Error::Unavailable(format!("{} cannot be opened", place.location)));
        }
        let mut report = self.compare_locations(place, Some(id), is_primary).await?;
        // A shared bucket counts against the secondary store.
        (report.findings).retain(|finding| !is_primary || finding.kind != SHARED_BUCKET);
        report.merge(&place.read_settings().await?);
        Ok(report)
    }

    async fn set_findings(&self, id: StoreId, findings: Vec<Finding>) -> Result<()> {
        let interval = if findings.iter().any(needs_action) {
            RECHECK_INTERVAL_MS
        } else {
            DAY_MS
        };
        {
            let mut examined = self.examined.lock();
            let known = examined.entry(id).or_default();
            (known.findings, known.due_at) = (findings, self.catalog.now() + interval);
        }
        self.save_findings().await
    }

    /// Fails if the target of a migration must not become the primary store. Rules can be added during a migration, and
    /// some are visible only on real packs.
    pub(crate) async fn check_target(&self, target: &BucketAddress) -> Result<()> {
        let report = self.examine(target.id, &target.into(), true).await?;
        match report.findings.iter().find(|finding| needs_action(finding)) {
            Some(finding) => Err(Error::conflict(finding.text.clone())),
            None => self.set_findings(target.id, report.findings).await,
        }
    }

    /// Examines the stores after a takeover, and returns the findings that need action. No store is refused or written,
    /// because it may hold the last copy.
    pub(crate) async fn examine_all(&self) -> Result<Vec<String>> {
        let primary = self
            .used_bucket()?
            .map(|address| (address.id, Place::from(&address), true));
        let replicas = self.replicas().into_iter();
        let stores = replicas.map(|replica| (replica.id, replica.place(), false));
        let mut examinations = Vec::new();
        for (id, place, is_primary) in stores.chain(primary) {
            examinations.push(async move {
                let examination = self.examine(id, &place, is_primary);
                let report = tokio::time::timeout(TAKEOVER_TIMEOUT, examination).await;
                Some((id, place.location, report.ok()?.ok()?.findings))
            });
        }
        let mut warnings = Vec::new();
        for (id, location, findings) in futures::future::join_all(examinations)
            .await
            .into_iter()
            .flatten()
        {
            let serious = findings.iter().filter(|finding| needs_action(finding));
            warnings.extend(serious.map(|finding| format!("store {location}: {}", finding.text)));
            // The store stays due, so that its old versions are counted.
            self.examined.lock().entry(id).or_default().findings = findings;
        }
        self.save_findings().await?;
        Ok(warnings)
    }

    /// Keeps the findings of the primary bucket current. `announced` returns the expiry that the service has announced
    /// for the last pack, so that a new rule is noticed at the next backup.
    pub(crate) async fn keep_primary_examined(self: Arc<Self>, announced: impl Fn() -> Option<String>) {
        let (mut backoff, mut seen) = (Backoff::between(RETRY_BACKOFF), None);
        loop {
            let outcome = async {
                // This also records what was found before the cluster reached the level.
                self.save_findings().await?;
                let Some(address) = self.used_bucket()? else {
                    return Ok(());
                };
                let expiry = announced();
                let current = Some((address.clone(), expiry.is_some()));
                if seen != current || self.is_due(address.id) {
                    let place = Place::from(&address);
                    self.refresh_findings(address.id, &place, true, expiry).await?;
                    seen = current;
                }
                Ok(())
            };
            let outcome = outcome.await;
            pause(outcome, &mut backoff).await;
        }
    }

    /// Keeps the findings of a remote secondary store current.
    pub(super) async fn keep_examined(self: Arc<Self>, replica: Arc<Replica>) {
        let (mut backoff, mut had_objects) =
            (Backoff::between(RETRY_BACKOFF), replica.state.lock().bytes > 0);
        while !replica.document.is_directory() {
            // A rule that the credentials may not read is visible only once it applies to an object.
            let has_objects = replica.state.lock().bytes > 0;
            let has_changed = has_objects != had_objects;
            let mut outcome = Ok(());
            if has_changed || self.is_due(replica.id) {
                outcome = (self.refresh_findings(replica.id, &replica.place(), false, None)).await;
            }
            if outcome.is_ok() {
                had_objects = has_objects;
            }
            pause(outcome, &mut backoff).await;
        }
    }

    fn is_due(&self, id: StoreId) -> bool {
        let due_at = self.examined.lock().get(&id).map_or(0, |known| known.due_at);
        due_at <= self.catalog.now()
    }

    async fn refresh_findings(
        &self,
        id: StoreId,
        place: &Place,
        is_primary: bool,
        announced: Option<String>,
    ) -> Result<()> {
        let mut report = self.examine(id, place, is_primary).await?;
        // A rule for large objects may spare the sampled pack. A header without a date is a placeholder.
        let announced = announced.filter(|expiry| expiry.contains(|c: char| c.is_ascii_digit()));
        if let Some(expiry) = announced.filter(|_| report.has_unread_rules()) {
            let text =
                format!("a lifecycle rule will delete backups: {expiry}; remove it, then run a backup");
            report.add_finding(Finding::EXPIRY, &text);
        }
        self.set_findings(id, report.findings).await?;
        let now = self.catalog.now();
        let is_counted = (self.examined.lock().get(&id)).is_some_and(|known| known.count_due_at > now);
        if !is_counted
            && report.versioning != Some(false)
            && let Some(bucket) = place.open_bucket().await?
        {
            let bytes = bucket.old_versions().await?.map_or(0, |old| old.bytes);
            if let Some(known) = self.examined.lock().get_mut(&id) {
                (known.old_version_bytes, known.count_due_at) = (bytes, now + DAY_MS);
            }
        }
        Ok(())
    }
}

/// Waits before the next step. An outage is not logged as a warning, because the store's state already reports it.
async fn pause(outcome: Result<()>, backoff: &mut Backoff) {
    let time = match outcome {
        Ok(()) => {
            backoff.reset();
            POLL_INTERVAL
        }
        Err(error) => {
            tracing::info!(%error, "cannot examine a store; will retry");
            backoff.advance()
        }
    };
    tokio::time::sleep(time).await;
}
