//! Records which source has succeeded which, and what has become of the original.
//!
//! The links are stored with the sources, because they must outlive the runs from which they are derived.

use crate::{
    catalog::{
        CatalogView, Command, Queries as _, keys,
        model::{OriginalState, Source, Succession},
        recovery::RecoveryQueries as _,
        registration::{RegistrationChange, SuccessorChange},
    },
    error::Result,
    fleet::Fleet,
    recovery::recovered::{self, RecoveredData},
};
use holdfast_core::{Name, SourceRef, UnixMillis};
use std::collections::BTreeMap;

/// Maximum number of links of one source. The oldest are dropped; only a restore to an earlier time needs them.
const LINKS_MAX: usize = 32;

/// Returns the commands that bring the links up to date. `retiring` is a plan whose last recovery an operator confirms.
pub(crate) fn changes(
    view: &CatalogView,
    fleet: &dyn Fleet,
    retiring: Option<&Name>,
) -> Result<Vec<Command>> {
    let mut recoveries = BTreeMap::new();
    for plan in view.recovery_plans()? {
        let found = recovered::find(view, fleet, &plan.name)?;
        recoveries.insert(plan.name, found);
    }
    let mut updated = Vec::new();
    // When data last arrived at each successor.
    let mut arrivals = BTreeMap::<SourceRef, UnixMillis>::new();
    for source in view.all::<Source>(&[keys::SOURCE])? {
        let links = links_of(view, fleet, &source, &recoveries, retiring)?;
        for link in &links {
            let newest = arrivals.entry(link.successor.clone()).or_default();
            *newest = link.since.max(*newest);
        }
        updated.push((source.source, source.successions, links));
    }
    let mut commands = Vec::new();
    for (source, before, mut after) in updated {
        for link in &mut after {
            link.is_reversed = arrivals.get(&source).is_some_and(|since| *since > link.since);
            // A failback shows that the application had moved.
            if link.is_reversed && link.state == OriginalState::Returned {
                link.state = OriginalState::Retired;
            }
        }
        if before != after {
            let change = Box::new(SuccessorChange::Link {
                source,
                before,
                after,
            });
            commands.push(Command::Registration(RegistrationChange::Successor(change)));
        }
    }
    Ok(commands)
}

/// The links that a source should have. `recoveries` holds the data of each plan's last recovery.
fn links_of(
    view: &CatalogView,
    fleet: &dyn Fleet,
    source: &Source,
    recoveries: &BTreeMap<Name, Vec<RecoveredData>>,
    retiring: Option<&Name>,
) -> Result<Vec<Succession>> {
    use OriginalState::{Alive, Lost, Retired, Returned};
    let is_own = |data: &&RecoveredData| data.original.as_ref() == Some(&source.source);
    let mut links = source.successions.clone();
    for (plan, all) in recoveries {
        let own: Vec<&RecoveredData> = all.iter().filter(is_own).collect();
        for data in own.iter().filter(|data| data.is_backed_up) {
            let known = links
                .iter()
                .position(|link| link.plan == *plan && is_link_of(link, data));
            let state = match known.map(|index| links.remove(index)) {
                Some(link) => link.state,
                None if is_alive(view, fleet, source, data.since)? => Alive,
                None => Lost,
            };
            links.extend(new_link(source, plan, data, &own, state));
        }
    }
    let mut kept = Vec::new();
    for mut link in links {
        let (run, recovery) = (view.recovery_run(link.run)?, recoveries.get(&link.plan));
        // `plan protect` decides only about a plan's last recovery.
        let is_last =
            recovery.is_some_and(|all| all.iter().filter(is_own).any(|data| is_link_of(&link, data)));
        // A takeover imports plans and links, but no runs.
        let is_obsolete = !is_last && (run.is_some() || recovery.is_none());
        if run.as_ref().is_some_and(recovered::is_revoked) || (is_obsolete && !link.is_in_force()) {
            continue;
        }
        link.state = match link.state {
            _ if is_last && retiring == Some(&link.plan) => Retired,
            Lost if !link.is_reversed && is_alive(view, fleet, source, link.since)? => match is_last {
                true => Returned,
                false => Retired,
            },
            Returned if !is_last => Alive,
            state => state,
        };
        kept.push(link);
    }
    kept.sort_by(|a, b| (a.since, &a.step).cmp(&(b.since, &b.step)));
    Ok(kept.split_off(kept.len().saturating_sub(LINKS_MAX)))
}

fn is_link_of(link: &Succession, data: &RecoveredData) -> bool {
    link.since == data.since && link.step == data.step
}

/// Returns `None` if the data is backed up by the original itself. `siblings` is all data recovered from `original`.
fn new_link(
    original: &Source,
    plan: &Name,
    data: &RecoveredData,
    siblings: &[&RecoveredData],
    state: OriginalState,
) -> Option<Succession> {
    let step = &data.target;
    let is_omitted_by_all = |root| siblings.iter().all(|other| other.omitted_roots.contains(root));
    let placement = holdfast_specs::protect(original.kind()).placement;
    let selects_trees =
        placement.trees_dir().is_some() && (step.strip_prefix.is_some() || !step.paths.is_empty());
    let mut renamed = step.map_namespaces.clone();
    renamed.extend(step.database.clone().zip(step.rename.clone()));
    Some(Succession {
        successor: data.source.clone().filter(|name| *name != original.source)?,
        plan: plan.clone(),
        run: data.run,
        step: data.step.clone(),
        since: data.since,
        state,
        is_reversed: false,
        is_partial: data.is_partial || selects_trees,
        leaves_data: data.is_partial
            && (data.omitted_roots.is_empty() || data.omitted_roots.iter().any(is_omitted_by_all)),
        files: data.files.clone(),
        renamed,
    })
}

/// Whether the original has shown a sign of life after `since`.
fn is_alive(view: &CatalogView, fleet: &dyn Fleet, original: &Source, since: UnixMillis) -> Result<bool> {
    let has_policy = view.source_plan(&original.source)?.is_some();
    for name in original.agents() {
        // A rebuilt host has the same name, but counts only once its source is scheduled again.
        let is_same_host = view
            .agent(name)?
            .is_some_and(|agent| agent.joined_at <= since || has_policy);
        if is_same_host && (fleet.is_connected(name) || fleet.last_seen(name) > since) {
            return Ok(true);
        }
    }
    let newest = view.find_snapshot(&original.source, |_| true)?;
    Ok(newest.is_some_and(|snapshot| snapshot.started_at > since))
}
