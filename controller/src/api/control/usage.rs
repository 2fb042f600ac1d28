//! The calls that explain the use of a store, and preview a change of retention.

use super::{Control, groups::spec_of, optional_name_of, policies::parse_policy_change};
use crate::{
    blocking::blocking,
    catalog::{Actor, CatalogView, Queries as _},
    error::{Error, Result},
    retention::preview::{Changes, Deletions, preview},
    storage::replicas::Placement,
    wire::invalid,
};
use holdfast_core::{Name, SourceRef, VaultId};
use holdfast_policy::{Policy, StoreDocument};
use holdfast_proto::v1;
use std::{cmp::Reverse, time::Duration};

/// Maximum number of sources in the use of a store.
const USAGE_SOURCES_MAX: usize = 10_000;
/// Maximum number of policies, assignments and groups in one preview.
const CHANGES_MAX: usize = 10_000;
/// Maximum number of sources that a preview lists.
const PREVIEW_SOURCES_MAX: usize = 1000;
/// Maximum number of snapshots that a preview lists for one source.
const PREVIEW_SNAPSHOTS_MAX: usize = 100;
/// How long a preview measures the freed bytes. A change of settings must not wait for the walk of a huge vault.
const MEASURE_TIME_MAX: Duration = Duration::from_secs(20);

impl Control {
    pub(super) async fn get_store_usage(
        &self,
        _: Actor,
        request: v1::GetStoreUsageRequest,
    ) -> Result<v1::GetStoreUsageResponse> {
        let store = optional_name_of(&request.store)?;
        let view = self.catalog.read().await?;
        let vaults = blocking(move || vaults_in(&view, store.as_ref())).await?;
        let measured = self.maintenance.usage(&vaults).await?;
        let sources = measured.into_iter().map(|(source, usage)| v1::SourceUsage {
            source: source.to_string(),
            snapshot_bytes: usage.snapshot_bytes,
            journal_bytes: usage.journal_bytes,
            deleted_bytes: usage.deleted_bytes,
            total_bytes: usage.total_bytes(),
            recent_bytes: usage.recent_bytes,
            exclusive_bytes: usage.exclusive_bytes,
        });
        let mut sources: Vec<v1::SourceUsage> = sources.collect();
        sources.sort_by_key(|source| Reverse(source.total_bytes));
        let omitted_sources = truncate(&mut sources, USAGE_SOURCES_MAX);
        let listed_bytes: u64 = sources.iter().map(|source| source.total_bytes).sum();
        let mut pack_bytes = 0;
        for vault in vaults {
            pack_bytes += self.catalog.view().vault_use(vault)?.bytes;
        }
        // A concurrent collection can remove data that was already measured.
        let total_bytes = listed_bytes.max(pack_bytes);
        Ok(v1::GetStoreUsageResponse {
            sources,
            omitted_sources,
            other_bytes: total_bytes - listed_bytes,
            total_bytes,
        })
    }

    pub(super) async fn preview_retention(
        &self,
        actor: Actor,
        request: v1::PreviewRetentionRequest,
    ) -> Result<v1::PreviewRetentionResponse> {
        let changes = self.parse_changes(&actor, request)?;
        let view = self.catalog.read().await?;
        let scope = self.scope(&actor)?;
        let now = self.catalog.both_clocks()?;
        let affected = blocking(move || {
            let mut affected = preview(&view, changes, now)?;
            affected.retain(|source, _| matches!(scope.has_source(source), Ok(true)));
            Ok(affected)
        })
        .await?;

        let expiring = affected.values().flat_map(Deletions::roots).collect();
        let measuring = tokio::time::timeout(MEASURE_TIME_MAX, self.maintenance.freed_bytes(expiring));
        let freed = measuring.await.ok().and_then(|freed| {
            freed
                .inspect_err(|error| tracing::warn!(%error, "cannot measure what retention would free"))
                .ok()
        });
        let mut response = v1::PreviewRetentionResponse {
            affected_sources: affected.len() as u64,
            freed_bytes: freed.as_ref().map(|freed| freed.values().sum()),
            ..v1::PreviewRetentionResponse::default()
        };
        for (source, deletions) in affected {
            response.snapshots += deletions.snapshots.len() as u64;
            response.journal_files += deletions.journal_files;
            if !deletions.snapshots.is_empty()
                || deletions.journal_files > 0
                || deletions.suspension.is_some()
            {
                let bytes = freed
                    .as_ref()
                    .map(|freed| freed.get(&source).copied().unwrap_or(0));
                response.sources.push(wire_deletions(&source, deletions, bytes));
            }
        }
        let sources = &mut response.sources;
        sources.sort_by_key(|source| Reverse((source.freed_bytes, source.deleted_snapshots)));
        response.omitted_sources = truncate(sources, PREVIEW_SOURCES_MAX);
        Ok(response)
    }

    fn parse_changes(&self, actor: &Actor, request: v1::PreviewRetentionRequest) -> Result<Changes> {
        let shared = request.policies.len() + request.groups.len();
        if shared + request.assignments.len() > CHANGES_MAX {
            return Err(Error::too_large(format!(
                "a preview covers at most {CHANGES_MAX} documents; split the file"
            )));
        }
        if shared > 0 && self.scope(actor)?.is_limited() {
            return Err(Error::denied(
                "a preview of policies or groups requires access to all vaults",
            ));
        }
        let mut changes = Changes::default();
        for document in &request.policies {
            let policy = Policy::from_json(document).map_err(invalid)?;
            policy.check().map_err(invalid)?;
            changes.policies.push(policy);
        }
        for assignment in &request.assignments {
            let source = self.source_for(actor, assignment.source.as_ref())?;
            changes
                .assignments
                .push((source, parse_policy_change(&assignment.policy)?));
        }
        for document in request.groups {
            changes.groups.push(spec_of(document)?);
        }
        Ok(changes)
    }
}

/// The vaults that are copied to a secondary store, or all vaults for the primary store.
fn vaults_in(view: &CatalogView, store: Option<&Name>) -> Result<Vec<VaultId>> {
    let Some(name) = store else {
        return Ok(view.vaults()?.iter().map(|vault| vault.id).collect());
    };
    let Some(record) = view.replicas()?.into_iter().find(|record| record.name == *name) else {
        return Err(Error::not_found(format!(
            "there is no secondary store {name}; see `holdfastctl get stores`, or omit the name for the primary store"
        )));
    };
    let document: StoreDocument = serde_json::from_str(&record.document)
        .map_err(|error| Error::corrupt(format!("the document of store {name}"), error.to_string()))?;
    Ok(Placement::read(view)?
        .vaults(&document.site)
        .into_iter()
        .collect())
}

/// Shortens a list, and returns the number of removed items.
fn truncate<T>(items: &mut Vec<T>, max: usize) -> u64 {
    let omitted = items.len().saturating_sub(max);
    items.truncate(max);
    omitted as u64
}

fn wire_deletions(source: &SourceRef, deletions: Deletions, freed_bytes: Option<u64>) -> v1::SourceDeletions {
    let listed = deletions.snapshots.iter().take(PREVIEW_SNAPSHOTS_MAX);
    let snapshots = listed.map(|(finished_at, id)| v1::ExpiringSnapshot {
        id: id.as_bytes().to_vec().into(),
        finished_at: *finished_at,
    });
    v1::SourceDeletions {
        source: source.to_string(),
        deleted_snapshots: deletions.snapshots.len() as u64,
        retained_snapshots: deletions.after.snapshots,
        snapshots: snapshots.collect(),
        journal_files: deletions.journal_files,
        freed_bytes,
        oldest_snapshot_before: deletions.before.oldest_snapshot.unwrap_or(0),
        oldest_snapshot_after: deletions.after.oldest_snapshot.unwrap_or(0),
        recoverable_from_before: deletions.before.recoverable_from.unwrap_or(0),
        recoverable_from_after: deletions.after.recoverable_from.unwrap_or(0),
        suspension: deletions.suspension.unwrap_or_default(),
    }
}
