//! Deletes what no rule of a source's policy wants to stay. Deleted snapshots can be brought back until their undo period is over.

use crate::{
    catalog::{Command, Queries as _, Reply, apply::GC_BATCH, model::Source, split::Split},
    duty::{Duty, Leading, Next},
    error::{Error, Result},
    policies::{Compiled, Policies},
    retention::{
        retention,
        wal::{WalPlan, wal},
    },
};
use holdfast_core::{ErrorKind, SnapshotId, SourceRef, UnixMillis, count_of, limits};
use std::{collections::HashMap, time::Duration};

/// How often it is looked whether a source has a new snapshot.
const LOOK: Duration = Duration::from_secs(2);
/// Time to review the plan after a policy is changed, assigned or replaced by the built-in one.
pub(super) const PREVIEW_MS: u64 = 3600 * 1000;
/// How often plans are made anew although nothing is new: holds end.
pub(super) const ANEW_MS: u64 = 6 * 3600 * 1000;

/// What a source was like when its plan was last carried out.
#[derive(Debug, PartialEq, Eq)]
struct Seen {
    latest: Option<SnapshotId>,
    snapshots: u64,
    policy_changed_at: UnixMillis,
}

/// Carries out retention plans.
#[derive(Default)]
pub struct Retention {
    seen: HashMap<SourceRef, (Seen, UnixMillis)>,
}

#[async_trait::async_trait]
impl Duty for Retention {
    fn name(&self) -> &'static str {
        "retention"
    }

    async fn step(&mut self, leading: &Leading) -> Result<Next> {
        let (view, now) = (leading.view(), leading.now());
        if view.retention_paused_at()?.is_some() || Split::read(&view)?.is_some() {
            return Ok(Next::idle(LOOK));
        }
        let policies = Policies::read(&view)?;
        let mut deleted = Vec::new();
        let mut after = None;
        loop {
            let page = view.sources(after.as_deref(), limits::LIST_PAGE)?;
            for source in page.items {
                let name = source.source.clone();
                let plan = view.source_plan(&name)?;
                let Some(policy) = plan.as_ref().and_then(|plan| policies.get(&plan.policy)) else {
                    self.seen.remove(&name);
                    continue;
                };
                let changed_at = plan
                    .map_or(0, |plan| plan.assigned_at)
                    .max(policy.record.changed_at);
                let seen = Seen {
                    latest: source.latest,
                    snapshots: source.snapshots,
                    policy_changed_at: changed_at,
                };
                if let Some((before, at)) = self.seen.get(&name)
                    && *before == seen
                    && now.saturating_sub(*at) < ANEW_MS
                {
                    continue;
                }
                if now.saturating_sub(changed_at) < PREVIEW_MS {
                    continue;
                }
                // Read before the plan is made: what changes after it is seen as new.
                let plan = retention(&view, &name, policy, leading.catalog().both_clocks()?)?;
                let going: Vec<SnapshotId> = plan.going().take(GC_BATCH).map(|s| s.id).collect();
                if !going.is_empty() {
                    let command = Command::DeleteByPolicy {
                        source: name.clone(),
                        snapshots: going.clone(),
                        history: plan.history,
                        undo_ms: u64::try_from(limits::UNDO_PERIOD.as_millis()).unwrap_or(u64::MAX),
                    };
                    match leading.propose(command).await {
                        Ok(Reply::Count(count)) => {
                            tracing::info!(source = %name, count, policy = %policy.record.name, "deleted expired snapshots");
                            deleted.push(format!("{count} of {name}", count = count_of(count, "snapshot")));
                        }
                        Ok(_) => {}
                        Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Conflict => {
                            tracing::debug!(source = %name, %refusal, "recomputing the retention plan");
                        }
                        Err(error) => return Err(error),
                    }
                }
                // Also when snapshots went: where each look finds some, WAL would never have its turn.
                let pruned = prune(leading, &source, policy).await?;
                if let Some(count @ 1..) = pruned {
                    deleted.push(format!("{count} of {name}", count = count_of(count, "WAL file")));
                }
                // There may be more of either, or a backup runs that may need some of the WAL.
                if going.is_empty() && pruned.is_some_and(|count| count < GC_BATCH as u64) {
                    self.seen.insert(name, (seen, now));
                }
            }
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        Ok(if deleted.is_empty() {
            Next::idle(LOOK)
        } else {
            Next::did(LOOK, format!("deleted {}", deleted.join(", ")))
        })
    }
}

/// Takes WAL out of a source's journal that its policy does not want any more; returns how many files that were, or none when it is to be
/// looked at again.
async fn prune(leading: &Leading, source: &Source, policy: &Compiled) -> Result<Option<u64>> {
    if source.has_stream_journal() {
        return Ok(Some(0));
    }
    if source.journal.is_some() && source.open_session.is_some() {
        return Ok(None);
    }
    let now = leading.catalog().both_clocks()?;
    // A closed journal without files stands for a tail, and is removed by an empty plan.
    let has_effect = |plan: &WalPlan| !plan.files.is_empty() || plan.generation != source.generation();
    let Some(plan) = wal(&leading.view(), source, policy, now)?.filter(has_effect) else {
        return Ok(Some(0));
    };
    let command = Command::PruneJournal {
        source: source.source.clone(),
        generation: plan.generation,
        files: plan.files,
        history: plan.history,
    };
    match leading.propose(command).await {
        Ok(Reply::Count(count)) => Ok(Some(count)),
        Ok(_) => Ok(Some(0)),
        Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Conflict => {
            tracing::debug!(source = %source.source, %refusal, "WAL retention will be checked again");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}
