//! The admission test, which a location passes whenever it becomes a store, or a store gets a new address or new
//! credentials. See `common/store/DESIGN.md`.

use super::{
    StoreSet, blocking, directory,
    location::{is_export, open_unlocked, owner_of},
    objects::{self, Object},
    place::{Place, SHARED_BUCKET},
};
use crate::{
    catalog::{
        Queries as _,
        primary::{PrimaryBucket, is_bucket},
    },
    error::{Error, Result},
    storage::catalog_backup::{key_objects_in, repair_keys},
    wire::invalid,
};
use holdfast_core::{StoreId, count_of};
use holdfast_job::stored;
use holdfast_policy::StoreDocument;
use holdfast_store::{
    Area, BucketStore, ObjectKind, Owner, SftpStore, Store, StoreKind,
    admission::{Finding, Report},
};
use std::{path::PathBuf, sync::Arc};

/// A location and the role that it is to get.
pub(crate) struct Candidate<'a> {
    pub place: Place,
    pub role: Role<'a>,
    /// The store's ID and its address so far; `None` for a new store.
    pub current: Option<(StoreId, Place)>,
    /// Whether to write nothing.
    pub is_dry_run: bool,
}

#[derive(Clone, Copy)]
pub(crate) enum Role<'a> {
    /// With `accepts_damage`, an outdated copy may replace a bucket that can no longer be read.
    Primary {
        accepts_damage: bool,
    },
    Secondary(&'a StoreDocument),
}

/// The result for a location that was not refused.
#[derive(Default)]
pub(crate) struct Admitted {
    /// `None` if a dry run would have to create the store.
    pub id: Option<StoreId>,
    /// `None` if nothing was tested, because neither the address nor the credentials change.
    pub findings: Option<Vec<Finding>>,
    /// The findings, and everything else that the operator should know.
    pub warnings: Vec<String>,
    /// The objects that the catalog expects in the store, but that its new address lacks.
    pub missing: Vec<Object>,
}

impl Candidate<'_> {
    /// Whether a known store may now be a copy of itself.
    pub(crate) fn has_moved(&self) -> bool {
        (self.current.as_ref()).is_some_and(|(_, current)| !current.is_same(&self.place))
    }

    fn refusal(&self, reason: &str) -> Error {
        invalid(format!("{}: {reason}", self.place.location))
    }
}

impl StoreSet {
    /// Tests a location for its role, and creates the store there if it is new.
    pub(crate) async fn admit(&self, candidate: &Candidate<'_>) -> Result<Admitted> {
        SftpStore::forget_logins();
        // A store's errors are reported as invalid input, so that the client shows them at once and does not retry.
        Box::pin(self.run_admission(candidate))
            .await
            .map_err(|error| match error {
                Error::Store(error) => invalid(error),
                error => error,
            })
    }

    async fn run_admission(&self, candidate: &Candidate<'_>) -> Result<Admitted> {
        let Candidate {
            place,
            role,
            current,
            is_dry_run,
        } = candidate;
        let is_primary = matches!(role, Role::Primary { .. });
        // A directory that can be created overlaps nothing. A remote store is created only after the comparison.
        let mut store = open(candidate, *is_dry_run || place.credentials.is_some()).await?;
        if let (Some(store), None) = (&store, current) {
            self.check_unused(candidate, &**store).await?;
        } else if candidate.has_moved() {
            self.check_unclaimed(candidate).await?;
        }
        let id = store.as_ref().map(|store| store.id());
        let mut report = self.compare_locations(place, id, is_primary).await?;
        let is_new_location = current
            .as_ref()
            .is_none_or(|(_, old)| !old.has_location_of(place));
        // A known secondary store moves with everything that it contains, so a store below it remains a finding.
        let is_known_secondary = current.is_some() && !is_primary;
        let is_refused =
            |finding: &&Finding| is_new_location && !(is_known_secondary && contains_store(finding));
        if let Some(overlap) = report.findings.iter().find(is_refused) {
            return Err(candidate.refusal(&overlap.text));
        }
        if store.is_none() && !is_dry_run {
            store = open(candidate, false).await?;
        }
        let mut admitted = Admitted::default();
        if let Some(store) = store {
            admitted.id = Some(store.id());
            report.merge(&self.test_store(candidate, store, &mut admitted.warnings).await?);
        } else if place.is_bucket() {
            report.add_untested("the bucket's settings, which are read once the store exists");
        }
        if is_primary
            && (current.is_none() || candidate.has_moved())
            && let Some(finding) = report.findings.iter().find(|finding| needs_action(finding))
        {
            return Err(candidate.refusal(&finding.text));
        }
        // The contents are compared last, because each backup can outdate the result.
        admitted.missing = self.compare_contents(candidate).await?;
        // A copy may also lack the newest keys. Secondary stores receive them with the next round of copying.
        if is_primary && candidate.has_moved() && !is_dry_run {
            repair_keys(&self.catalog.view(), &*place.open().await?).await?;
        }
        if !admitted.missing.is_empty() {
            let lack = count_of(admitted.missing.len(), "object");
            admitted.warnings.push(if is_primary {
                format!("it lacks {lack}; run `holdfastctl verify`, and take new backups")
            } else {
                format!(
                    "it is an outdated copy that lacks {lack}, and protects nothing until they are copied"
                )
            });
        }
        let findings = report.findings.iter().map(|finding| finding.text.clone());
        let untested = report.untested.iter().map(|text| format!("not tested: {text}"));
        admitted.warnings.extend(findings.chain(untested));
        admitted.findings = Some(report.findings);
        Ok(admitted)
    }

    /// Refuses an existing store that has or had another role, in this cluster or in another one.
    async fn check_unused(&self, candidate: &Candidate<'_>, store: &dyn Store) -> Result<()> {
        let (view, place, id) = (self.catalog.view(), &candidate.place, store.id());
        let conflict = |reason: &str| Err(Error::conflict(format!("{} {reason}", place.location)));
        let in_use = |reason: &str| conflict(&format!("{reason}; choose an empty location"));
        let is_target = self.used_bucket()?.is_some_and(|address| address.id == id);
        // The controllers keep using their directories while a bucket is the primary store.
        let is_directory = is_bucket(&view)? && view.stores()?.iter().any(|store| store.id == id);
        if id == self.primary.id() || is_target || is_directory {
            return in_use("is the primary store, or has its marker");
        }
        if let Some(other) = self.replicas().iter().find(|other| other.id == id) {
            return in_use(&format!("already contains store {}", other.document.name));
        }
        let bucket = place.open_bucket().await?;
        if let (Role::Primary { .. }, Some(bucket)) = (candidate.role, &bucket)
            && (bucket.is_used().await? || owner_of(store).await? != Owner::Nobody)
        {
            return Err(invalid(format!(
                "{} is or was in use; a migration needs an empty prefix",
                place.location
            )));
        }
        for vault in key_objects_in(store).await?.keys() {
            if view.vault(*vault)?.is_none() {
                return in_use("holds backups of another cluster");
            }
        }
        match bucket {
            Some(bucket) if !bucket.claims().await?.is_empty() => conflict(
                "is or was a primary store; choose an empty location. To reuse it, make sure that no cluster uses it \
                 and that nobody will delete it, and remove the objects below primary/claims/ there",
            ),
            _ => Ok(()),
        }
    }

    /// Refuses a copy of a known store that has become the primary store of another cluster.
    async fn check_unclaimed(&self, candidate: &Candidate<'_>) -> Result<()> {
        let Some(bucket) = candidate.place.open_bucket().await? else {
            return Ok(());
        };
        let own = self.catalog.view().meta()?.map(|meta| meta.cluster);
        let replaced = self.used_bucket()?.and_then(|address| address.replaces);
        match bucket.claims().await?.last().map(|claim| claim.cluster) {
            Some(other) if ![own, replaced].contains(&Some(other)) => {
                Err(candidate.refusal(&format!("it is the primary store of cluster {other}")))
            }
            _ => Ok(()),
        }
    }

    /// Runs the upload test, or only reads the settings of a store that must not be written. Refuses an export as a
    /// secondary store.
    async fn test_store(
        &self,
        candidate: &Candidate<'_>,
        store: Arc<dyn Store>,
        warnings: &mut Vec<String>,
    ) -> Result<Report> {
        let (place, owner) = (&candidate.place, owner_of(&*store).await?);
        if matches!(candidate.role, Role::Secondary(_)) && is_export(store.id(), owner) {
            return Err(candidate.refusal(
                "it holds an export, which cannot be used as a store; choose an empty location, and read the export \
                 with `holdfastctl recover`",
            ));
        }
        let has_backups = !store.list(Area::Keys, None, 1).await?.is_empty();
        // A new directory is locked by this handle.
        drop(store);
        if let (Role::Secondary(document), Some(meta)) = (candidate.role, self.catalog.view().meta()?)
            && !owner.admits(meta.cluster)
        {
            warnings.push(format!(
                "this cluster does not own it, so writing was not tested; see `holdfastctl get stores {} -o wide`",
                document.name
            ));
        } else if !candidate.is_dry_run {
            let error = match place.test_uploads().await {
                Ok(report) => return Ok(report),
                Err(error) => error,
            };
            // Backups must stay readable from a full or read-only store, unless the new access is what fails.
            let old = candidate.current.as_ref().map(|(_, old)| old);
            let is_worse = match old.filter(|old| has_backups && old.credentials.is_some()) {
                Some(old) => old.test_uploads().await.is_ok(),
                None => !has_backups,
            };
            if is_worse {
                return Err(invalid(error));
            }
            warnings.push(format!("it can be read, but may not accept new backups: {error}"));
        }
        place.read_settings().await
    }

    /// Returns the objects that a store lacks at its new address, although the catalog expects them there. Refuses such
    /// an address for the primary store, because a migration copies nothing between two addresses of one store.
    pub(crate) async fn compare_contents(&self, candidate: &Candidate<'_>) -> Result<Vec<Object>> {
        let Some((id, old)) = candidate.current.as_ref().filter(|_| candidate.has_moved()) else {
            return Ok(Vec::new());
        };
        let (view, store) = (self.catalog.view(), candidate.place.open().await?);
        let record = view.replicas()?.into_iter().find(|record| record.id == *id);
        let (inventory, catalog) = (objects::list(&*store).await?, view.clone());
        let is_missing = move |object: &Object| {
            let is_expected = match (&record, object.kind) {
                (Some(record), _) => {
                    (record.marks.get(&object.vault)).is_some_and(|mark| object.is_below(mark))
                }
                (None, ObjectKind::Root(_, id)) => !matches!(catalog.pending_root(id), Ok(Some(_))),
                (None, _) => true,
            };
            is_expected && !object.is_in(&inventory)
        };
        let catalog = view.clone();
        let mut missing = blocking(move || objects::all(&catalog, is_missing)).await?;
        let (Role::Primary { accepts_damage }, false) = (candidate.role, missing.is_empty()) else {
            return Ok(missing);
        };
        let old_inventory = async { objects::list(&*old.open().await?).await }.await;
        if let Ok(old_inventory) = &old_inventory {
            missing.retain(|object| object.is_in(old_inventory));
        } else if PrimaryBucket::in_force(&view)?.is_none() {
            // The migration to this bucket is still copying.
            return Ok(Vec::new());
        }
        // Backups and garbage collection have continued during the listings.
        missing.sort_by_key(|object| object.at);
        while let Some(object) = missing.last()
            && (store.head(&object.name()).await? == Some(object.len)
                || Object::find(&view, object.kind)?.is_none())
        {
            missing.pop();
        }
        if missing.is_empty() || (accepts_damage && old_inventory.is_err()) {
            return Ok(missing);
        }
        let alternative = match old_inventory {
            Ok(_) => "or migrate to an empty prefix after: holdfastctl store migrate --to directory --wait",
            Err(_) => "or, if they are lost, repeat it with --accept-damage",
        };
        Err(candidate.refusal(&format!(
            "it is an outdated copy of the store, and lacks {}. Copy them from {} while no backup runs and repeat this \
             command, {alternative}",
            count_of(missing.len(), "object"),
            old.location
        )))
    }
}

/// Whether a finding is more than information. A bucket with such a finding cannot become the primary store.
pub(crate) fn needs_action(finding: &Finding) -> bool {
    finding.is_fatal() || [Finding::ARCHIVE, SHARED_BUCKET].contains(&finding.kind.as_str())
}

/// Whether a finding reports a store below the location. A store above it has the same kind, and takes precedence.
fn contains_store(finding: &Finding) -> bool {
    finding.kind == Finding::NESTED && stored::names_inner_store(&finding.text)
}

/// Opens a known store, or opens or creates a new one. Returns `None` instead of creating it if `only_reads`.
async fn open(candidate: &Candidate<'_>, only_reads: bool) -> Result<Option<Arc<dyn Store>>> {
    let Place {
        location,
        credentials,
    } = &candidate.place;
    let document = match candidate.role {
        Role::Secondary(document) => Some(document),
        Role::Primary { .. } => None,
    };
    match (&candidate.current, document, credentials.clone()) {
        (Some((id, old)), Some(document), _) => {
            let name = &document.name;
            let store = open_unlocked(document, credentials.as_ref(), *id).await;
            store.map(Some).map_err(|error| {
                invalid(if old.location == *location {
                    format!("store {name} was not changed: {error}")
                } else {
                    format!(
                        "{error}. To create a new store there, first run: holdfastctl delete store {name}"
                    )
                })
            })
        }
        (Some((id, old)), None, Some(source)) => match BucketStore::inspect(location, source, false).await? {
            Some(store) if store.id() == *id => Ok(Some(Arc::new(store) as Arc<dyn Store>)),
            _ => Err(invalid(format!(
                "the cluster already uses {}; to move to another bucket, first run: holdfastctl store migrate --to directory",
                old.location
            ))),
        },
        (None, _, Some(source)) => {
            let locks = document.is_some_and(|document| document.object_lock);
            let store = StoreKind::open_or_create(location, source, locks, only_reads).await?;
            Ok(store.map(|store| store as Arc<dyn Store>))
        }
        (.., None) => {
            let path = PathBuf::from(location);
            let is_removable = document.is_some_and(|document| document.removable);
            let store = blocking(move || directory::create_or_open(&path, is_removable, only_reads)).await?;
            Ok(store.map(|store| Arc::new(store) as Arc<dyn Store>))
        }
    }
}
