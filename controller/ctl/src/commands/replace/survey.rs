//! Finds the lost controller's stores, starting from one of them. Nothing is written.
//!
//! Each store lists the others as of its last update. The survey follows the newest list that it has found, until the
//! stores on that list have no newer one.

use super::records::{CatalogBackup, SignedSettings};
use crate::{
    cli::ReplaceArgs,
    commands::{access::audit::StoredAudit, recover},
};
use holdfast_core::{
    Name, Result, StoreId, UnixMillis, cluster_generation,
    fault::{conflict, denied, invalid, io, not_found, unavailable},
};
use holdfast_net::{
    audit_copy::Settings,
    kit::RecoveryKit,
    replacement::{SecondaryStore, ServerSettings},
};
use holdfast_policy::StoreDocument;
use holdfast_restore::{Cause, OfflineRepository};
use holdfast_store::{BucketStore, CredentialSource, Owner, Store, StoreKind};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The name of the primary store in options and reports.
pub(super) const PRIMARY: &str = "primary";
/// A remote store that does not answer within this time counts as unreachable.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of successively newer lists of stores that are followed.
const ROUNDS_MAX: usize = 16;

/// A location with the credentials that open it.
#[derive(Clone)]
pub(super) struct Place {
    pub location: String,
    pub credentials: Option<CredentialSource>,
}

impl Place {
    /// A directory, or a remote store with a credentials file.
    pub fn new(location: &str, file: Option<&Path>) -> Result<Self> {
        let absolute =
            |path: &Path| std::path::absolute(path).map_err(io(format!("find {}", path.display())));
        let path = location.strip_prefix("file://").unwrap_or(location);
        let is_directory = !path.contains("://") && file.is_none();
        Ok(Self {
            location: if is_directory {
                absolute(path.as_ref())?.display().to_string()
            } else {
                location.to_owned()
            },
            credentials: file.map(absolute).transpose()?.map(CredentialSource::File),
        })
    }

    pub fn credentials_file(&self) -> Option<&Path> {
        match &self.credentials {
            Some(CredentialSource::File(path)) => Some(path),
            _ => None,
        }
    }

    /// Opens the store for reading.
    pub async fn open(&self) -> Result<Arc<dyn Store>> {
        let Some(credentials) = self.credentials.clone() else {
            return recover::open_directory(&self.location);
        };
        match tokio::time::timeout(OPEN_TIMEOUT, StoreKind::open(&self.location, credentials, None)).await {
            Ok(store) => Ok(store? as Arc<dyn Store>),
            Err(_) => Err(unavailable(format!("{} does not answer", self.location))),
        }
    }
}

/// A store that the kit opens.
pub(super) struct FoundStore {
    pub place: Place,
    pub store: Arc<dyn Store>,
    /// Whether it was a controller's primary store.
    pub is_primary: bool,
    pub has_intact_audit: bool,
    /// The highest cluster generation that has written to it.
    generation: u64,
    backup: Option<CatalogBackup>,
    settings: Vec<Settings<SignedSettings>>,
}

impl FoundStore {
    pub async fn read(place: Place, kit: &RecoveryKit) -> Result<Self> {
        let store = place.open().await?;
        let repository = OfflineRepository::open_keys(Arc::clone(&store), kit).await;
        let repository = repository?;
        let backup = CatalogBackup::newest(&repository.catalog_records(kit).await?);
        let owner = store.owner().await?;
        check_kit(&place.location, &repository, owner, kit)?;

        let audit = StoredAudit::open(Arc::clone(&store), kit.clone()).await?;
        let settings: Vec<Settings<SignedSettings>> = audit.settings()?;
        let is_bucket = StoreKind::of(&place.location).is_some_and(StoreKind::has_bucket);
        let claims = match place.credentials.clone().filter(|_| is_bucket) {
            Some(credentials) => {
                let bucket = BucketStore::open(&place.location, credentials).await;
                bucket?.claims().await?
            }
            None => Vec::new(),
        };
        let server = newest(&settings).map(|(_, server)| server);
        let is_primary = match server {
            Some(server) => server.primary.id == store.id(),
            None if place.credentials.is_some() => !claims.is_empty(),
            None => owner == Owner::Nobody && !repository.is_export(),
        };
        let generations = (claims.iter().map(|claim| claim.generation))
            .chain(owner.cluster_generation())
            .chain(server.map(|server| server.generation))
            .chain(backup.as_ref().map(|backup| backup.age().0));
        Ok(Self {
            generation: generations.max().unwrap_or(1),
            has_intact_audit: audit.require_intact().is_ok(),
            place,
            store,
            is_primary,
            backup,
            settings,
        })
    }
}

/// Refuses a store that the kit does not open, or that a later cluster has taken over.
fn check_kit(location: &str, repository: &OfflineRepository, owner: Owner, kit: &RecoveryKit) -> Result<()> {
    let refused = repository.refused().iter();
    let foreign_keys: Vec<_> = refused
        .filter(|refused| refused.cause == Cause::OtherKit)
        .collect();
    if repository.vaults().next().is_none() {
        if !foreign_keys.is_empty() {
            let text = format!("the kit of cluster {} does not open {location}", kit.cluster_name);
            return Err(denied(text).with_hint("use the recovery kit of the cluster that wrote this store"));
        }
        recover::findings::require_complete_store(repository.refused(), &Default::default())?;
        return Err(not_found(format!("{location} contains no backups")).with_hint("use another store"));
    }
    // A takeover adds a key object to each vault, which the catalog backups of the earlier cluster do not list.
    let has_later_keys = repository.catalog_time().is_some()
        && repository.vaults().any(|vault| {
            let id = vault.keys.vault().to_string();
            foreign_keys.iter().any(|refused| refused.object.contains(&id))
        });
    let has_other_owner = !repository.is_export() && owner != Owner::Damaged && !owner.admits(kit.cluster);
    if has_later_keys || has_other_owner {
        let text = format!("a later cluster has taken over {location}");
        return Err(conflict(text).with_hint("use the recovery kit that was written for that cluster"));
    }
    Ok(())
}

type Described<'a> = (&'a Settings<SignedSettings>, &'a ServerSettings);

/// Orders signed settings from the oldest to the newest.
fn age((settings, server): &Described<'_>) -> (u64, UnixMillis, u64) {
    (
        server.generation,
        settings.content.rules.as_of,
        settings.head.sequence,
    )
}

fn described<'a>(
    settings: impl IntoIterator<Item = &'a Settings<SignedSettings>>,
) -> impl Iterator<Item = Described<'a>> {
    let settings = settings.into_iter();
    settings.filter_map(|settings| Some((settings, settings.content.server.as_ref()?)))
}

fn newest<'a>(settings: impl IntoIterator<Item = &'a Settings<SignedSettings>>) -> Option<Described<'a>> {
    described(settings).max_by_key(age)
}

/// A store of the lost controller.
pub(super) struct ListedStore {
    pub name: String,
    pub id: StoreId,
    pub location: String,
    /// `None` for the primary store.
    pub document: Option<StoreDocument>,
    /// Whether it was known to be lost, or is not expected to be connected.
    pub may_be_absent: bool,
    /// The place that the lost controller used; `None` if its credentials are lost.
    pub recorded: Option<Place>,
}

/// Whether a listed store was found.
pub(super) enum Presence {
    /// The index in `Survey::found`, and whether it was found as recorded rather than as the operator specified.
    Found {
        index: usize,
        is_as_recorded: bool,
    },
    /// The operator has excluded it.
    Excluded,
    LacksCredentials,
    Unreachable(String),
}

/// The stores of the lost controller, and its newest state.
pub(super) struct Survey {
    /// The first is the one that the operator specified.
    pub found: Vec<FoundStore>,
    pub listed: Vec<(ListedStore, Presence)>,
}

impl Survey {
    pub async fn run(args: &ReplaceArgs, kit: &RecoveryKit) -> Result<Self> {
        let given = Place::new(&args.from, args.credentials.as_deref())?;
        let mut survey = Self {
            found: vec![FoundStore::read(given, kit).await?],
            listed: Vec::new(),
        };
        for _ in 0..ROUNDS_MAX {
            let followed = survey.list_version();
            let mut earlier = std::mem::take(&mut survey.listed);
            for store in survey.newest_list()? {
                let known = earlier.iter().position(|(known, presence)| {
                    known.id == store.id && matches!(presence, Presence::Found { .. })
                });
                let presence = match known {
                    Some(position) => earlier.swap_remove(position).1,
                    None => survey.find(&store, args, kit).await?,
                };
                survey.listed.push((store, presence));
            }
            if survey.list_version() == followed {
                break;
            }
        }
        let mut named = (args.without.iter()).chain(args.store_credentials.iter().map(|(name, _)| name));
        match named.find(|name| survey.listed.iter().all(|(store, _)| store.name != name.as_str())) {
            Some(name) => Err(invalid(format!("the lost controller had no store {name}"))),
            None => Ok(survey),
        }
    }

    async fn find(&mut self, store: &ListedStore, args: &ReplaceArgs, kit: &RecoveryKit) -> Result<Presence> {
        if args.without.iter().any(|name| name.as_str() == store.name) {
            return Ok(Presence::Excluded);
        }
        let entered = (args.store_credentials.iter()).find(|(name, _)| name.as_str() == store.name);
        let place = match entered {
            Some((_, file)) => Some(Place::new(&store.location, Some(file))?),
            None => store.recorded.clone(),
        };
        let mut presence = Presence::LacksCredentials;
        if let Some(place) = place {
            presence = match FoundStore::read(place, kit).await {
                Ok(found) if found.store.id() == store.id => {
                    self.found.push(found);
                    return Ok(Presence::Found {
                        index: self.found.len() - 1,
                        is_as_recorded: entered.is_none(),
                    });
                }
                Ok(_) => Presence::Unreachable("another store is at this location".into()),
                Err(fault) => Presence::Unreachable(fault.message),
            };
        }
        if self.found[0].store.id() == store.id {
            presence = Presence::Found {
                index: 0,
                is_as_recorded: false,
            };
        }
        Ok(presence)
    }

    fn all_settings(&self) -> impl Iterator<Item = &Settings<SignedSettings>> {
        self.found.iter().flat_map(|found| &found.settings)
    }

    /// The newest signed settings that describe the controller.
    pub fn signed(&self) -> Option<Described<'_>> {
        newest(self.all_settings())
    }

    fn unsigned(&self) -> Option<&CatalogBackup> {
        let backups = self.found.iter().filter_map(|found| found.backup.as_ref());
        backups.max_by_key(|backup| backup.age())
    }

    /// Changes when a newer list of stores is found.
    fn list_version(&self) -> Option<(u64, UnixMillis, u64)> {
        let unsigned = self.unsigned().map(CatalogBackup::age);
        let unsigned = unsigned.map(|(generation, written_at)| (generation, written_at, 0));
        self.signed().as_ref().map(age).or(unsigned)
    }

    /// The newest value that `read` finds. A controller that had replaced another may have lacked one of its secrets.
    fn newest_secret(&self, read: impl Fn(&ServerSettings) -> Option<&String>) -> Option<&String> {
        let with_secret = described(self.all_settings()).filter(|(_, server)| read(server).is_some());
        read(with_secret.max_by_key(age)?.1)
    }

    fn newest_list(&self) -> Result<Vec<ListedStore>> {
        let server = self.signed().map(|(_, server)| server);
        let mut list = Vec::new();
        if let Some(ServerSettings { primary, .. }) = server {
            list.push(ListedStore {
                name: PRIMARY.into(),
                id: primary.id,
                location: primary.location.clone(),
                document: None,
                may_be_absent: primary.is_beside_catalog,
                recorded: place_with_file(&primary.location, primary.credentials.clone()),
            });
        }
        let unsigned = self.unsigned().map(|backup| &backup.replicas);
        let records = server.map(|server| &server.stores).or(unsigned);
        for record in records.into_iter().flatten() {
            list.push(self.secondary(record)?);
        }
        Ok(list)
    }

    fn secondary(&self, record: &SecondaryStore) -> Result<ListedStore> {
        let document: StoreDocument = serde_json::from_str(&record.document).map_err(invalid)?;
        document.check().map_err(invalid)?;
        let recorded = if document.has_stored_credentials() {
            let secret = self.newest_secret(|server| {
                let same = server.stores.iter().find(|store| store.id == record.id);
                same?.secret.as_ref()
            });
            secret.map(|text| Place {
                location: document.location.clone(),
                credentials: Some(CredentialSource::Text(text.clone().into())),
            })
        } else {
            place_with_file(
                &document.location,
                document.credentials.as_ref().map(PathBuf::from),
            )
        };
        Ok(ListedStore {
            name: record.name.to_string(),
            id: record.id,
            location: document.location.clone(),
            may_be_absent: document.removable,
            document: Some(document),
            recorded,
        })
    }

    /// The stored channels, each with its settings if a store has them.
    pub fn channels(&self) -> Vec<(Name, Option<&String>)> {
        let Some((_, server)) = self.signed() else {
            let names = self.unsigned().into_iter().flat_map(|backup| &backup.channels);
            return names.map(|name| (name.clone(), None)).collect();
        };
        let with_settings = |name: &Name| {
            let settings = self.newest_secret(|server| {
                let same = server.channels.iter().find(|(other, _)| other == name);
                same?.1.as_ref()
            });
            (name.clone(), settings)
        };
        server
            .channels
            .iter()
            .map(|(name, _)| with_settings(name))
            .collect()
    }

    /// The current agents with their incarnations; `None` if no store lists them.
    pub fn agents(&self) -> Option<BTreeMap<Name, u32>> {
        let certificates: Vec<_> = match self.signed() {
            Some((settings, _)) => {
                let current = settings.content.agents.iter().filter(|access| !access.is_deleted);
                current.map(|access| &access.agent).collect()
            }
            None => self.unsigned()?.agents.iter().collect(),
        };
        let agents = certificates.into_iter();
        Some(
            agents
                .map(|agent| (agent.name.clone(), agent.incarnation))
                .collect(),
        )
    }

    /// The lowest valid incarnation of an administrator; `None` if no store records the administrators.
    pub fn admin_incarnation(&self, name: &Name, kit: &RecoveryKit) -> Option<u32> {
        let own = self
            .all_settings()
            .filter(|settings| settings.content.cluster == kit.cluster);
        let incarnations = own.map(|settings| {
            let admin = settings.content.admins.iter().find(|admin| admin.name == *name);
            admin.map_or(1, |admin| admin.incarnation)
        });
        incarnations.max()
    }

    /// The highest cluster generation that the agents may have seen. A store that is left out may have recorded a forced
    /// failover or other replacements.
    pub fn generation(&self) -> u64 {
        let recorded = self.found.iter().map(|found| found.generation).max().unwrap_or(1);
        match self.possibly_newer().next() {
            Some(_) => recorded.saturating_add(cluster_generation::STRIDE),
            None => recorded,
        }
    }

    /// The lost controller's primary store, if it has survived.
    pub fn primary(&self) -> Option<&FoundStore> {
        match self.listed.first() {
            Some((ListedStore { document: None, .. }, Presence::Found { index, .. })) => {
                self.found.get(*index)
            }
            Some((ListedStore { document: None, .. }, _)) => None,
            _ => self.found.first().filter(|found| found.is_primary),
        }
    }

    /// The store from which a new controller's primary store is made.
    pub fn best_origin(&self) -> &FoundStore {
        self.primary().unwrap_or(&self.found[0])
    }

    /// The place of the store that the operator specified, if the newest list of stores omits it.
    pub fn unlisted_origin(&self) -> Option<&Place> {
        let origin = self.found.first()?;
        let is_listed = self.listed.iter().any(|(store, _)| store.id == origin.store.id());
        (self.signed().is_some() && !is_listed).then_some(&origin.place)
    }

    /// The stores that were not found, and that may know a later backup, hold or revocation than the others.
    pub fn possibly_newer(&self) -> impl Iterator<Item = &(ListedStore, Presence)> {
        let is_found = |presence: &Presence| matches!(presence, Presence::Found { .. });
        // A store that was always connected is current, apart from the last few seconds.
        let has_fixed_store =
            (self.listed.iter()).any(|(store, presence)| !store.may_be_absent && is_found(presence));
        let has_primary = self.primary().is_some();
        self.listed.iter().filter(move |(store, presence)| {
            let is_dispensable = has_primary || (store.may_be_absent && has_fixed_store);
            !is_found(presence) && !is_dispensable
        })
    }
}

/// Returns `None` if the credentials file was lost with the controller.
fn place_with_file(location: &str, file: Option<PathBuf>) -> Option<Place> {
    file.as_ref().is_none_or(|file| file.exists()).then(|| Place {
        location: location.to_owned(),
        credentials: file.map(CredentialSource::File),
    })
}
