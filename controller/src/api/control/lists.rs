//! The calls that list agents, sources, snapshots, jobs and audit records, and their pagination helpers.

use super::Control;
use crate::{
    catalog::{
        Actor, CatalogView, Page, Queries as _,
        model::{Loss, Snapshot, SnapshotState},
        registration::RegistrationQueries as _,
    },
    error::{Error, Result},
    policies::Policies,
    retention::retired,
    scope::visible_page,
    selection::SnapshotFacts,
    wire::{Convert as _, invalid, wire_agent, wire_job, wire_snapshot, wire_source},
};
use holdfast_core::limits;
use holdfast_proto::v1;
use prost::Message;
use std::collections::{BTreeMap, btree_map::Entry};

/// Maximum encoded size of a response that has more than one row.
const RESPONSE_SIZE_MAX: usize = limits::MESSAGE_MAX / 2;

/// Decodes a page token into the catalog key after which to continue.
pub(super) fn after_of(token: &str) -> Result<Option<Vec<u8>>> {
    if token.is_empty() {
        return Ok(None);
    }
    hex::decode(token)
        .map(Some)
        .map_err(|_| invalid("`after` is not a page token from an earlier response"))
}

/// Encodes the token of the next page. It is empty on the last page.
pub(super) fn next_of<T>(page: &Page<T>) -> String {
    page.next.as_deref().map(hex::encode).unwrap_or_default()
}

/// Returns the page size for a requested limit, where 0 selects the maximum.
pub(super) fn limit_of(limit: u32) -> usize {
    match limit as usize {
        0 => limits::LIST_PAGE,
        limit => limit.min(limits::LIST_PAGE),
    }
}

/// Builds a page of at most `limit` rows. Halves the limit while the response would be too large for clients.
pub(super) fn fit_page<M: Message>(mut limit: usize, page: impl Fn(usize) -> Result<M>) -> Result<M> {
    loop {
        let answer = page(limit)?;
        if limit <= 1 || answer.encoded_len() <= RESPONSE_SIZE_MAX {
            return Ok(answer);
        }
        limit /= 2;
    }
}

impl Control {
    pub(super) async fn list_agents(
        &self,
        actor: Actor,
        request: v1::ListRequest,
    ) -> Result<v1::ListAgentsResponse> {
        let (view, scope) = (self.catalog.read().await?, self.scope(&actor)?);
        let after = after_of(&request.after)?;
        fit_page(limit_of(request.limit), |limit| {
            let page = visible_page(
                after.as_deref(),
                limit,
                |after, limit| view.agents(after, limit),
                |agent| Ok(scope.has_vault(agent.vault)),
            )?;
            let next = next_of(&page);
            let mut agents = Vec::with_capacity(page.items.len());
            for agent in page.items {
                let vault = view
                    .vault(agent.vault)?
                    .map_or_else(String::new, |vault| vault.name.to_string());
                let connected = self.fleet.is_connected(&agent.name);
                // After a restart of the controller, the last contact that is known is a backup.
                let last_seen = match self.fleet.last_seen(&agent.name) {
                    0 => (view.sources_of(&agent.name)?.iter())
                        .filter(|source| source.agents().count() == 1)
                        .map(|source| source.latest_at)
                        .max()
                        .unwrap_or(0),
                    seen_at => seen_at,
                };
                let mut row = wire_agent(&agent, vault, connected, last_seen);
                row.may_protect = view.may_register(&agent)?;
                row.shared_keys
                    .retain(|keys| crate::wire::id(&keys.vault).is_ok_and(|vault| scope.has_vault(vault)));
                for keys in &mut row.shared_keys {
                    let epochs = self.fleet.queues(&agent.name).unwrap_or_default().shared_epochs;
                    keys.confirmed_epoch = epochs.get(&keys.source).copied().unwrap_or(0);
                }
                agents.push(row);
            }
            Ok(v1::ListAgentsResponse { agents, next })
        })
    }

    pub(super) async fn list_sources(
        &self,
        actor: Actor,
        request: v1::ListRequest,
    ) -> Result<v1::ListSourcesResponse> {
        let (view, scope) = (self.catalog.read().await?, self.scope(&actor)?);
        let after = after_of(&request.after)?;
        fit_page(limit_of(request.limit), |limit| {
            let policies = Policies::read(&view)?;
            let page = visible_page(
                after.as_deref(),
                limit,
                |after, limit| view.sources(after, limit),
                |source| scope.has_source(&source.source),
            )?;
            let sources = page.items.iter().map(|source| {
                let scheduling = view.source_plan(&source.source)?;
                Ok(v1::Source {
                    kept_until: retired::kept_until(&view, &policies, &source.source)?.unwrap_or(0),
                    ..wire_source(source, scheduling.map(|record| record.policy))
                })
            });
            Ok(v1::ListSourcesResponse {
                sources: sources.collect::<Result<_>>()?,
                next: next_of(&page),
            })
        })
    }

    pub(super) async fn list_snapshots(
        &self,
        actor: Actor,
        request: v1::ListSnapshotsRequest,
    ) -> Result<v1::ListSnapshotsResponse> {
        let v1::ListSnapshotsRequest {
            source,
            include_deleted,
            after,
            limit,
            id: requested_id,
        } = request;
        let (view, scope) = (self.catalog.read().await?, self.scope(&actor)?);
        if !requested_id.is_empty() {
            let requested_id = self.snapshot_for(&actor, &requested_id)?;
            let found = view.snapshot(requested_id)?.ok_or_else(|| {
                Error::not_found(format!(
                    "there is no snapshot {requested_id}; see `get snapshots`"
                ))
            })?;
            return Ok(v1::ListSnapshotsResponse {
                snapshots: with_findings(&view, &*self.fleet, [&found])?,
                ..Default::default()
            });
        }
        let (after, limit) = (after_of(&after)?, limit_of(limit));
        let source = source
            .map(|source| self.source_for(&actor, Some(&source)))
            .transpose()?;
        // Clients select a snapshot from this list, so it must not call one damaged that is complete again.
        if let Some(source) = &source
            && let Some(damage) = view.damaged_roots(source)?.first()
            && let Err(error) = self.maintenance.repair_if_returned(damage.vault).await
        {
            tracing::warn!(%source, %error, "cannot check whether lost data has returned");
        }
        // The stores that hold a root object which is unknown to the catalog and newer than the source's newest
        // snapshot.
        let stores_ahead = source
            .as_ref()
            .map(|source| self.health.stores_ahead(&view, source))
            .transpose()?;
        let is_shown = |snapshot: &&Snapshot| include_deleted || snapshot.state == SnapshotState::Visible;
        fit_page(limit, |limit| {
            let page = match &source {
                Some(source) => view.snapshots_of(source, after.as_deref(), limit)?,
                None => visible_page(
                    after.as_deref(),
                    limit,
                    |after, limit| view.snapshots(after, limit),
                    |snapshot| Ok(scope.has_vault(snapshot.vault)),
                )?,
            };
            Ok(v1::ListSnapshotsResponse {
                snapshots: with_findings(&view, &*self.fleet, page.items.iter().filter(is_shown))?,
                stores_ahead: stores_ahead.clone().unwrap_or_default(),
                next: next_of(&page),
            })
        })
    }

    pub(super) async fn list_jobs(
        &self,
        actor: Actor,
        request: v1::ListRequest,
    ) -> Result<v1::ListJobsResponse> {
        let (view, scope) = (self.catalog.read().await?, self.scope(&actor)?);
        let after = after_of(&request.after)?;
        fit_page(limit_of(request.limit), |limit| {
            let page = visible_page(
                after.as_deref(),
                limit,
                |after, limit| view.jobs(after, limit),
                |job| scope.has_source(&job.source),
            )?;
            Ok(v1::ListJobsResponse {
                jobs: page
                    .items
                    .iter()
                    .map(|job| wire_job(job, self.fleet.progress(job.id).as_ref()))
                    .collect(),
                next: next_of(&page),
            })
        })
    }
}

/// Maximum number of lost items in the row of a snapshot.
const LOST_ITEMS_MAX: usize = 100;

/// Converts snapshots to wire format, including the findings that a client needs to select one.
fn with_findings<'s>(
    view: &CatalogView,
    fleet: &dyn crate::fleet::Fleet,
    snapshots: impl IntoIterator<Item = &'s Snapshot>,
) -> Result<Vec<v1::Snapshot>> {
    let (mut facts_by_source, mut all) = (BTreeMap::new(), Vec::new());
    for snapshot in snapshots {
        let facts = match facts_by_source.entry(&snapshot.source) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(SnapshotFacts::read(view, &snapshot.source)?),
        };
        let complete_until = crate::selection::complete_until(view, fleet, snapshot)?;
        all.push(snapshot_with_findings(snapshot, facts, complete_until));
    }
    Ok(all)
}

pub(crate) fn snapshot_with_findings(
    snapshot: &Snapshot,
    facts: &SnapshotFacts,
    complete_until: u64,
) -> v1::Snapshot {
    let candidate = facts.candidate(snapshot);
    let lacking = facts.missing_items(snapshot).map(|loss| lost_item(loss, false));
    let refilled = facts.refilled_items(snapshot).map(|loss| lost_item(loss, true));
    let mut lost_items: Vec<_> = lacking.chain(refilled).take(LOST_ITEMS_MAX + 1).collect();
    let is_list_complete = (1..=LOST_ITEMS_MAX).contains(&lost_items.len());
    lost_items.truncate(LOST_ITEMS_MAX);
    v1::Snapshot {
        findings: Some(v1::SnapshotFindings {
            damaged_root: candidate.damaged_root,
            damaged_packs: candidate.lost_chunks,
            missed_changes: candidate.missed_changes,
            loss_accepted: candidate.loss_accepted,
            follows_anomaly: candidate.follows_anomaly,
            only_items_suspect: is_list_complete && snapshot.anomaly.is_none(),
            only_items_refilled: is_list_complete && !facts.follows_incident(snapshot),
            complete_until,
        }),
        // Older clients know nothing of items, but skip a snapshot that has an anomaly.
        anomaly: facts.suspect_reason(snapshot).unwrap_or_default(),
        lost_items,
        ..wire_snapshot(snapshot)
    }
}

fn lost_item(loss: &Loss, is_refilled: bool) -> v1::LostItem {
    v1::LostItem {
        path: loss.path.clone(),
        description: loss.describe(),
        remaining: loss.damage.map_or(0, |damage| {
            let size = damage.now.size();
            size.count.max(u64::from(size.bytes > 0))
        }),
        is_refilled,
        last_copy: loss.last_copy.convert(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_rows_make_short_pages() {
        let page = |limit| {
            Ok(v1::ListSourcesResponse {
                sources: vec![
                    v1::Source {
                        document: "x".repeat(RESPONSE_SIZE_MAX / 10),
                        ..v1::Source::default()
                    };
                    limit
                ],
                next: String::new(),
            })
        };
        // Nine rows fit. Halving `LIST_PAGE` first gets below ten at seven.
        for (requested, expected) in [(limits::LIST_PAGE, 7), (4, 4), (1, 1)] {
            assert_eq!(fit_page(requested, page).unwrap().sources.len(), expected);
        }
    }
}
