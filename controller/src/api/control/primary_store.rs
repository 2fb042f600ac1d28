//! The calls that migrate the primary store, and report on that.

use super::Control;
use crate::{
    catalog::{
        Actor, Command, Queries as _,
        primary::{Phase, PrimaryBucket, PrimaryChange, is_bucket},
    },
    error::{Error, Result},
    storage::replicas::{Candidate, Place, Role, check_member_sites},
    wire::invalid,
};
use holdfast_policy::Policy;
use holdfast_proto::v1;
use holdfast_store::{BucketAddress, DirectTransfers, ObjectKind};
use std::path::PathBuf;

/// Maximum length of a location and of the path of a credentials file.
const TEXT_MAX: usize = 1024;

impl Control {
    pub(super) async fn get_primary_store(
        &self,
        _: Actor,
        _: v1::GetPrimaryStoreRequest,
    ) -> Result<v1::GetPrimaryStoreResponse> {
        let Some(record) = PrimaryBucket::read(&self.catalog.read().await?)? else {
            return Ok(v1::GetPrimaryStoreResponse::default());
        };
        let bucket = self.health.member.bucket();
        let (progress, totals) = (bucket.progress().of(&record), bucket.upload_totals());
        let state = bucket.direct_transfers().filter(|_| record.phase.is_bucket());
        let (direct_transfers, direct_reason) = match state {
            None => ("", String::new()),
            Some(DirectTransfers::Off) => ("off", String::new()),
            Some(DirectTransfers::Untested(error)) => ("untested", error.unwrap_or_default()),
            Some(DirectTransfers::Unconfined(weakness)) => ("unconfined", weakness),
            Some(DirectTransfers::Failed(reason)) => ("failed", reason),
            Some(DirectTransfers::On) => ("on", String::new()),
        };
        Ok(v1::GetPrimaryStoreResponse {
            direct_transfers: direct_transfers.into(),
            direct_reason,
            direct_bytes: totals.direct_bytes,
            relayed_bytes: totals.relayed_bytes,
            is_bucket: record.phase.is_bucket(),
            is_migrating: record.phase.is_migrating(),
            bucket: record.address.location,
            objects_left: progress.objects_left,
            bytes_left: progress.bytes_left,
            obstacle: progress.obstacle,
        })
    }

    pub(super) async fn migrate_store(
        &self,
        actor: Actor,
        request: v1::MigrateStoreRequest,
    ) -> Result<v1::MigrateStoreResponse> {
        let view = self.catalog.read().await?;
        let accepts_damage = request.accept_damage;
        let record = PrimaryBucket::read(&view)?.filter(|record| record.phase != Phase::Directory);
        if request.bucket.is_empty() {
            if record.is_some() {
                self.change_primary(actor, PrimaryChange::MoveToDirectory { accepts_damage })
                    .await?;
            }
            return Ok(v1::MigrateStoreResponse::default());
        }
        for policy in view.policies()? {
            if let Ok(policy) = Policy::from_json(&policy.document) {
                check_member_sites(&view, &policy)?;
            }
        }
        let (location, credentials) = (request.bucket, PathBuf::from(&request.credentials));
        if location.len().max(request.credentials.len()) > TEXT_MAX || !credentials.is_absolute() {
            return Err(invalid(format!(
                "the credentials file needs an absolute path, and neither it nor the location may exceed {TEXT_MAX} bytes"
            )));
        }
        let candidate = Candidate {
            place: Place {
                location: location.clone(),
                credentials: Some((&credentials).into()),
            },
            role: Role::Primary { accepts_damage },
            current: record.map(|record| (record.address.id, Place::from(&record.address))),
            is_dry_run: false,
        };
        if !candidate.place.is_bucket() {
            return Err(invalid(format!(
                "{location}: expected s3://BUCKET/PREFIX or azure://CONTAINER/PREFIX"
            )));
        }
        let sites = &self.health.sites;
        let admitted = sites.admit(&candidate).await?;
        // A migration that this request was to cancel may have finished during the test.
        let phase = PrimaryBucket::read(&self.catalog.view())?.map(|record| record.phase);
        if candidate.current.is_some() && phase == Some(Phase::Directory) {
            return Err(invalid(format!(
                "the cluster has stopped using {location} meanwhile; a new migration needs an empty prefix"
            )));
        }
        let address = BucketAddress {
            id: (admitted.id).ok_or_else(|| Error::Internal("the store was not created".into()))?,
            location,
            credentials,
            replaces: None,
        };
        let change = PrimaryChange::MoveToBucket {
            address,
            accepts_damage,
        };
        self.change_primary(actor, change).await?;
        sites.record_admission(&admitted).await?;
        if candidate.has_moved() && is_bucket(&view)? {
            // Do not let later backups rely on packs that are lost.
            for object in &admitted.missing {
                if let ObjectKind::Pack(id) = object.kind {
                    self.health.member.index().suspect(id);
                }
            }
            // A backup may have finished at the former address between the comparison and the change.
            let compared = sites.compare_contents(&candidate).await;
            compared.map_err(|error| invalid(format!("the address was changed, but: {error}")))?;
        }
        Ok(v1::MigrateStoreResponse {
            warnings: admitted.warnings,
        })
    }

    async fn change_primary(&self, actor: Actor, change: PrimaryChange) -> Result<()> {
        self.catalog
            .propose(actor, None, Command::Primary(change))
            .await?;
        self.health.member.bucket().wake();
        Ok(())
    }
}
