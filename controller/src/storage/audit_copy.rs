//! Copies the audit logs and the access settings to one store. `holdfast_net::audit_copy` defines the objects.
//!
//! **Architecture invariant.** An object is deleted only if it is named after a record that this catalog has, and its
//! successor is stored. The objects of a lost, rolled-back or diverged catalog are therefore retained.

mod import;
mod placement;
mod repair;
mod server;

pub(crate) use import::{AuditImport, import};
pub(crate) use repair::AuditDamage;
pub(crate) use server::server_settings;

use super::objects::{Listing, empty_if_lost};
use crate::{
    catalog::{
        CatalogView, Queries as _,
        access::{AccessQueries as _, User},
        agent_access::AgentAccess,
        audit::{ApprovalRules, AuditLog, AuditQueries as _, OWN_LOG},
        drills::DrillRecord,
        keys, level,
        model::{Admin, Meta},
    },
    error::{Error, Result, from_net_error},
};
use bytes::Bytes;
use holdfast_core::ClusterId;
use holdfast_net::{
    audit::Head,
    audit_copy::{Id, Object, SEGMENT_RECORDS, Segment, Signer},
    catalog_copy::{self, COPY_MAX},
    pki::Fingerprint,
    replacement::ServerSettings,
    seed::ControllerIdentity,
};
use holdfast_store::{Area, ObjectKind, ObjectName, Store};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, mem, sync::Arc};

/// The prefixes of the audited actions that can change the access settings.
const SETTINGS_ACTIONS: [&str; 19] = [
    "address.",
    "agent.",
    "token.use",
    "key.distribute",
    "source.add-member",
    "source.remove-member",
    "channel.",
    "store.put",
    "store.delete",
    "store.adopt",
    "store.migrate",
    "store.switch",
    "admin.",
    "user.",
    "approval.",
    "drill.finish",
    "drill.import",
    "plan.delete",
    "retention.pause",
];

/// The controller that writes the audit objects.
pub(crate) trait Author: Send + Sync {
    /// Its current identity, which changes when its certificate is renewed.
    fn identity(&self) -> Result<Arc<ControllerIdentity>>;

    fn server_settings(&self, view: &CatalogView, meta: &Meta) -> Result<ServerSettings>;
}

pub(crate) type IdentitySource = Arc<dyn Author>;

pub(crate) fn signer(identity: &ControllerIdentity) -> Signer<'_> {
    Signer {
        tls: &identity.tls,
        root: Fingerprint::of(identity.root()),
    }
}

/// The content of a settings object.
#[derive(Serialize, Deserialize)]
struct AccessSettings {
    rules: ApprovalRules,
    /// The rules that the catalog had imported, which `rules` therefore replace.
    superseded_rules: Vec<ApprovalRules>,
    /// The cluster in which the certificates of `admins` are valid.
    cluster: ClusterId,
    admins: Vec<Admin>,
    users: Vec<User>,
    drills: Vec<DrillRecord>,
    #[serde(default)]
    agents: Vec<AgentAccess>,
    #[serde(skip_deserializing)]
    server: Option<ServerSettings>,
}

/// The records after the last full segment are stored in segments of this size, because each new record causes the last
/// segment to be written again.
const SHORT_SEGMENT_RECORDS: u64 = 16;

/// What a store lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Missing {
    Nothing,
    Records,
    /// Changed settings, which may include a revocation.
    Settings,
}

/// Maintains the audit objects in one store.
pub(crate) struct AuditCopy {
    identity: IdentitySource,
    stored: Stored,
    settings: SettingsObject,
}

/// What is known about this cluster's objects in the store.
enum Stored {
    /// The next update must list the store.
    Unknown,
    /// The last update was complete.
    Known {
        inventory: Inventory,
        /// The last record of the catalog's own log at that update. An import extends that log too.
        copied: u64,
    },
}

/// The result of the last listing, with the later writes and deletions.
struct Inventory {
    intact: BTreeSet<Id>,
    /// Whether the store has refused a deletion since it was listed.
    refuses_deletion: bool,
}

/// The state of the settings object that was written last.
enum SettingsObject {
    /// None was written, or the settings have changed since.
    Outdated,
    /// No record up to the number `checked` has changed the settings.
    Current { id: Id, checked: u64 },
}

impl AuditCopy {
    pub fn new(identity: IdentitySource) -> Self {
        Self {
            identity,
            stored: Stored::Unknown,
            settings: SettingsObject::Outdated,
        }
    }

    /// Makes the next update list the store again.
    pub fn forget_listing(&mut self) {
        self.stored = Stored::Unknown;
    }

    /// Compares the catalog with the last update, without a request to the store.
    pub fn missing(&mut self, view: &CatalogView) -> Result<Missing> {
        while let SettingsObject::Current { checked, .. } = &mut self.settings
            && let Some(record) = view.audit_record(OWN_LOG, *checked + 1)?
        {
            *checked = record.sequence;
            if SETTINGS_ACTIONS
                .iter()
                .any(|prefix| record.action.starts_with(prefix))
            {
                self.settings = SettingsObject::Outdated;
            }
        }
        Ok(match (&self.settings, &self.stored) {
            (SettingsObject::Outdated, _) | (_, Stored::Unknown) => Missing::Settings,
            (SettingsObject::Current { checked, .. }, Stored::Known { copied, .. }) if checked > copied => {
                Missing::Records
            }
            _ => Missing::Nothing,
        })
    }

    /// Writes the objects that the store lacks. With `read_back`, a new listing treats damaged objects as missing.
    pub async fn update(&mut self, view: &CatalogView, store: &dyn Store, read_back: bool) -> Result<()> {
        if self.missing(view)? == Missing::Nothing {
            return Ok(());
        }
        // The logs are read before the settings, which are therefore never older than the record in their name.
        let logs = view.audit_logs()?;
        let (Some(meta), Some(own)) = (view.meta()?, logs.first()) else {
            return Ok(());
        };
        // After an error, the state remains `Unknown`.
        let (mut inventory, damaged) = match mem::replace(&mut self.stored, Stored::Unknown) {
            Stored::Known { inventory, .. } => (inventory, BTreeSet::new()),
            Stored::Unknown => {
                let (intact, damaged) = list(store, meta.cluster, read_back).await?;
                let inventory = Inventory {
                    intact,
                    refuses_deletion: false,
                };
                (inventory, damaged)
            }
        };
        let identity = self.identity.identity()?;

        let (settings, checked) = match mem::replace(&mut self.settings, SettingsObject::Outdated) {
            SettingsObject::Current { id, checked } if inventory.intact.contains(&id) => (id, checked),
            _ => (Id::settings(meta.cluster, own.head), own.head.sequence),
        };
        if inventory.intact.insert(settings) {
            let content = read_settings(view, &meta, own, &*self.identity)?;
            let object = signer(&identity)
                .sign_settings(own.head, &content)
                .map_err(from_net_error)?;
            write(store, &meta, settings, &object, read_back).await?;
        }
        self.settings = SettingsObject::Current {
            id: settings,
            checked,
        };

        let mut wanted = BTreeSet::from([settings]);

        // An older member would delete the short segments that precede the last one.
        let has_short_segments = level::in_force(view)? >= level::LOSSES;
        for log in &logs {
            let mut previous = Head::default();
            while previous.sequence < log.head.sequence {
                let is_full = previous.sequence + SEGMENT_RECORDS <= log.head.sequence;
                let count = if is_full || !has_short_segments {
                    SEGMENT_RECORDS
                } else {
                    SHORT_SEGMENT_RECORDS
                };
                let last = log.head.sequence.min(previous.sequence + count);
                let head = view
                    .audit_head_at(log.number, last)?
                    .ok_or_else(|| missing_record(last))?;
                let id = Id::segment(meta.cluster, head);
                if inventory.intact.insert(id) {
                    let segment = read_segment(view, &identity, log, previous, head)?;
                    write(store, &meta, id, &segment, read_back).await?;
                }
                wanted.insert(id);
                previous = head;
            }
        }

        for id in &(&inventory.intact | &damaged) - &wanted {
            if !inventory.refuses_deletion && is_superseded(view, meta.cluster, &logs, id)? {
                // A store may refuse deletions on purpose. Readers skip superseded objects.
                inventory.refuses_deletion = store.delete(&ObjectName::audit(id.0)).await.is_err();
                inventory.intact.remove(&id);
            }
        }
        self.stored = Stored::Known {
            inventory,
            copied: own.head.sequence,
        };
        Ok(())
    }
}

/// Lists the cluster's audit objects: those that count as intact, and the damaged ones.
pub(super) async fn list(
    store: &dyn Store,
    cluster: ClusterId,
    read_back: bool,
) -> Result<(BTreeSet<Id>, BTreeSet<Id>)> {
    let (mut intact, mut damaged) = (BTreeSet::new(), BTreeSet::new());
    let mut listing = Listing::new(store, Area::Audit);
    while let Some(page) = listing.next_page().await? {
        for listed in page {
            let id = match listed.name.kind() {
                Some(ObjectKind::Audit(id)) if Id(id).is_written_by(cluster) => Id(id),
                _ => continue,
            };
            if read_back && !catalog_copy::is_whole(&empty_if_lost(store.get(&listed.name, COPY_MAX).await)?)
            {
                tracing::warn!(name = %listed.name, "an audit object is corrupt");
                damaged.insert(id);
            } else {
                intact.insert(id);
            }
        }
    }
    Ok((intact, damaged))
}

/// Whether the current objects contain everything that this one does.
fn is_superseded(view: &CatalogView, cluster: ClusterId, logs: &[AuditLog], id: Id) -> Result<bool> {
    for log in logs.iter().filter(|log| id.sequence() <= log.head.sequence) {
        if let Some(head) = view.audit_head_at(log.number, id.sequence())?
            && (id == Id::segment(cluster, head)
                || (log.number == OWN_LOG && id == Id::settings(cluster, head)))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

fn read_settings(
    view: &CatalogView,
    meta: &Meta,
    own: &AuditLog,
    author: &dyn Author,
) -> Result<AccessSettings> {
    Ok(AccessSettings {
        // Read before the rules, which therefore include the effect of these imports.
        superseded_rules: view.imported_rules()?,
        cluster: meta.cluster,
        admins: view.admins()?,
        rules: ApprovalRules {
            founded_at: meta.founded_at,
            as_of: own.last_at,
            required: view.requires_approval()?,
            reads: view.reads_need_approval()?,
        },
        users: view.users_to_copy()?,
        drills: view.all(&[keys::DRILL_RECORD])?,
        agents: AgentAccess::all(view)?,
        server: Some(author.server_settings(view, meta)?),
    })
}

fn read_segment(
    view: &CatalogView,
    identity: &ControllerIdentity,
    log: &AuditLog,
    previous: Head,
    head: Head,
) -> Result<Object> {
    let records = (previous.sequence + 1..=head.sequence).map(|sequence| {
        view.audit_record(log.number, sequence)?
            .ok_or_else(|| missing_record(sequence))
    });
    Ok(Object::Segment(Segment {
        cluster: log.cluster,
        previous,
        records: records.collect::<Result<_>>()?,
        signature: signer(identity)
            .sign_head(log.cluster, head)
            .map_err(from_net_error)?,
    }))
}

fn missing_record(sequence: u64) -> Error {
    Error::corrupt("the audit log", format!("record {sequence} is missing"))
}

/// Writes an object, replacing a damaged one, and reads it back. `is_read_again` means that the next listing reads it too.
async fn write(store: &dyn Store, meta: &Meta, id: Id, object: &Object, is_read_again: bool) -> Result<()> {
    let recipient = meta.recovery_recipient.parse().map_err(from_net_error)?;
    let (name, bytes) = (
        ObjectName::audit(id.0),
        Bytes::from(object.seal(recipient).map_err(from_net_error)?),
    );
    let mut upload = store.begin_upload().await?;
    upload.write(bytes.clone()).await?;
    upload.replace(&name).await?;
    if store.get(&name, COPY_MAX).await? != bytes {
        // The name is written again, and a deletion from a primary bucket can arrive after that.
        if store.directory().is_some() || !is_read_again {
            store.delete(&name).await?;
        }
        return Err(Error::corrupt(
            name.as_str(),
            "the data read back differs from the data written",
        ));
    }
    Ok(())
}
