//! The calls that check whether the store suffices for an offline restore, and that import an earlier controller's
//! store.

use super::{Control, name_of, vaults};
use crate::{
    catalog::{Actor, NewFile},
    error::{Error, Result},
    replacement,
    storage::{
        audit_copy::{self, AuditImport},
        catalog_backup::CatalogCopy,
        gc::{GenuineRoot, OldVault, Takeover},
    },
    wire::{id, invalid},
};
use holdfast_core::{StoreId, limits};
use holdfast_proto::v1;
use prost::Message as _;

/// Maximum total size of a takeover request: the size of one catalog backup, plus the same amount each for root objects
/// and for audit objects. The segments that follow the request do not count.
const TAKEOVER_MAX: usize = 3 * limits::SEALED_BLOB_MAX;
/// Maximum number of catalog backups in a takeover request.
const BACKUPS_MAX: usize = 64;
const OLDER_CLIENT_WARNING: &str = "this version of holdfastctl imports no users, revocations, approval rules or \
    audit log; upgrade it, then repeat the command";

impl Control {
    pub(super) async fn check_recovery(
        &self,
        _: Actor,
        _: v1::CheckRecoveryRequest,
    ) -> Result<v1::CheckRecoveryResponse> {
        self.maintenance.check_recovery().await
    }

    pub(super) async fn take_over(
        &self,
        actor: Actor,
        mut parts: tonic::Streaming<v1::TakeOverRequest>,
    ) -> Result<v1::TakeOverResponse> {
        let view = self.catalog.read().await?;
        let (mut takeover, mut records, mut len) = (Takeover::default(), Vec::new(), 0);
        let (mut store, mut audit_bytes, mut segments_follow) = (None, Vec::new(), false);
        let stream_error = |status: tonic::Status| Error::Unavailable(status.message().into());
        while !segments_follow && let Some(part) = parts.message().await.map_err(stream_error)? {
            segments_follow = part.segments_follow;
            len += part.encoded_len();
            if len > TAKEOVER_MAX {
                return Err(Error::too_large(format!(
                    "a takeover request must not exceed {TAKEOVER_MAX} bytes"
                )));
            }
            if !part.store.is_empty() {
                store = Some(id(&part.store)?);
            }
            records.extend_from_slice(&part.catalog_part);
            audit_bytes.extend_from_slice(&part.audit_part);
            for vault in part.vaults {
                let (id, name) = (id(&vault.id)?, name_of(&vault.name)?);
                vaults::check(&view, id, &name, &vault.key_object)?;
                let key_objects = vault
                    .key_objects
                    .into_iter()
                    .chain([vault.key_object])
                    .map(Vec::from)
                    .collect();
                takeover.vaults.push(OldVault {
                    id,
                    name,
                    key_objects,
                });
            }
            for root in part.roots {
                takeover.roots.push(genuine_root(root)?);
            }
        }
        takeover.set_backups(&view, decode_backups(&std::mem::take(&mut records))?)?;
        let is_older_client = audit_bytes.is_empty();
        let audit = AuditImport::parse(&std::mem::take(&mut audit_bytes))
            .map_err(|error| invalid(format!("the old audit log cannot be read: {error}")))?;
        // A takeover needs approval, because imported policies and snapshots change what retention keeps.
        let vaults: Vec<_> = takeover.vaults.iter().map(|vault| &vault.name).collect();
        let object = store.as_ref().map_or_else(String::new, StoreId::to_string);
        self.authorize(
            &actor,
            "store.take-over",
            &object,
            serde_json::json!({"vaults": vaults}),
        )
        .await?;
        if let Some(store) = store {
            takeover.from = self.health.sites.open_for_import(store).await?;
        }
        // A replacement has compared all stores, so its lists are newer than those of this store.
        let plan = replacement::load_plan(&self.health.member.config().identity_dir)?;
        if let Some(plan) = &plan {
            takeover.copy.replicas = plan.stores.iter().map(replacement::store_record).collect();
            takeover.copy.channels.clone_from(&plan.channels);
        }
        // The old catalog's secondary stores are imported last, after its snapshots.
        let stores = takeover.copy.replicas.clone();
        let channels = std::mem::take(&mut takeover.copy.channels);
        let mut answer = self.maintenance.take_over(actor.clone(), takeover).await?;
        if let Some(store) = store {
            self.health.sites.relist(store);
        }
        answer.stores = self.health.sites.import_stores(&actor, stores).await?;
        // A failback names no store. It keeps this cluster's channels, users and rules.
        if store.is_some() {
            self.import_channels(&actor, &channels).await?;
            answer.reasons.extend(self.health.sites.examine_all().await?);
            answer
                .reasons
                .extend(is_older_client.then(|| OLDER_CLIENT_WARNING.to_owned()));
        }
        answer.settings_to_enter = self.settings_to_enter(&channels)?;
        // The approval rules follow everything else, because they would apply to the steps above.
        drop(view);
        let rest = segments_follow.then_some(parts);
        answer.access = Some(audit_copy::import(&self.catalog, &actor, audit, rest, plan.as_ref()).await?);
        Ok(answer)
    }
}

/// Decodes consecutive catalog backups.
fn decode_backups(mut records: &[u8]) -> Result<Vec<CatalogCopy>> {
    let mut backups = Vec::new();
    while !records.is_empty() {
        if backups.len() == BACKUPS_MAX {
            return Err(Error::too_large(format!(
                "a takeover can merge at most {BACKUPS_MAX} catalogs"
            )));
        }
        let backup = rmp_serde::from_read(&mut records)
            .map_err(|error| invalid(format!("the copy of the old catalog cannot be read: {error}")))?;
        backups.push(backup);
    }
    Ok(backups)
}

fn genuine_root(root: v1::FoundRoot) -> Result<GenuineRoot> {
    let hash = |bytes: &[u8]| <[u8; 32]>::try_from(bytes).map_err(|_| invalid("a hash must be 32 bytes"));
    let files = root.files.into_iter().map(|file| {
        Ok(NewFile {
            content: hash(&file.content)?,
            name: file.name,
            len: file.len,
            written_at: file.written_at,
        })
    });
    Ok(GenuineRoot {
        vault: id(&root.vault)?,
        id: id(&root.id)?,
        hash: hash(&root.hash)?,
        is_postgres: root.is_postgres,
        kind: (!root.kind.is_empty())
            .then(|| root.kind.parse())
            .transpose()
            .map_err(invalid)?,
        paths: root.paths,
        files: files.collect::<Result<_>>()?,
    })
}
