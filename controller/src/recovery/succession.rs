//! Follows an application from the sources that a plan names to those that back it up since a recovery.
//!
//! A *link* is a `Succession` of the catalog. `links` records them, and `current` applies them to a plan.

pub(crate) mod current;
pub(crate) mod links;

use crate::{
    catalog::{
        CatalogView, Queries, keys,
        model::{Group, OriginalState, Snapshot, Source, Succession},
        query::groups::GroupQueries as _,
        registration::RegistrationQueries as _,
    },
    error::Result,
    fleet::Fleet,
};
use holdfast_core::{Name, SourceRef, UnixMillis};
use holdfast_policy::succession::{End, final_successor};
use holdfast_recovery::Finding;

/// Where the data of some sources is backed up.
#[derive(Default)]
pub(crate) struct Followed {
    /// For each source, the links that lead to the source to restore; none if that is the source itself.
    pub chains: Vec<Vec<Succession>>,
    /// The group of the successors, if a group was followed and has moved.
    pub group: Option<Name>,
    /// The copies that may be newer than what is restored.
    pub findings: Vec<Finding>,
}

/// What to follow.
pub(crate) struct Request<'a> {
    pub sources: &'a [SourceRef],
    /// Whether the successors must have a common run of a group.
    pub is_group: bool,
    /// The time to restore; `None` for the newest state.
    pub at: Option<UnixMillis>,
    /// The plan and the step that ask. Only they follow a successor that has a part of the data.
    pub step: Option<(&'a Name, &'a str)>,
}

/// Finds the newest successors that have a backup for the requested time.
pub(crate) fn follow(view: &CatalogView, request: &Request<'_>) -> Result<Followed> {
    let mut followed = Followed::default();
    for source in request.sources {
        followed
            .chains
            .push(chain(view, source, request, &mut followed.findings)?);
    }
    // Go back one recovery at a time, until the successors can be restored.
    while let Some(newest) = followed.chains.iter().flatten().map(|link| link.since).max() {
        let Some(obstacle) = obstacle(view, request, &mut followed)? else {
            break;
        };
        let longest = followed.chains.iter().map(Vec::len).max().unwrap_or_default();
        for chain in followed.chains.iter_mut().filter(|chain| chain.len() == longest) {
            if let Some(link) = chain.pop().filter(|link| link.since == newest) {
                let text = format!(
                    "it has replaced an earlier source, but {obstacle}, so the changes since that recovery are not restored"
                );
                let subject = format!("source {}", link.successor);
                followed.findings.push(Finding::new(&subject, &text, "", false));
            }
        }
    }
    Ok(followed)
}

/// The successor of a source that needs no attention any more, because its application has moved.
pub(crate) fn replacement<'s>(
    view: &CatalogView,
    fleet: &dyn Fleet,
    source: &'s Source,
) -> Result<Option<&'s SourceRef>> {
    let Some(successor) = final_successor(&source.successions) else {
        return Ok(None);
    };
    // A source that can still be backed up on schedule remains monitored.
    let is_active =
        source.agents().any(|agent| fleet.is_connected(agent)) && view.source_plan(&source.source)?.is_some();
    Ok((!is_active).then_some(successor))
}

/// The end of a source that its host has withdrawn.
pub(crate) fn withdrawal(view: &impl Queries, source: &SourceRef) -> Result<Option<End>> {
    Ok(view.registration(source)?.is_withdrawn.then_some(End::Withdrawn))
}

/// Whether every member of a group has a [`replacement`].
pub(crate) fn is_replaced_group(view: &CatalogView, fleet: &dyn Fleet, group: &Group) -> Result<bool> {
    for member in &group.spec.members {
        match view.source(member)? {
            Some(source) if replacement(view, fleet, &source)?.is_some() => {}
            _ => return Ok(false),
        }
    }
    Ok(true)
}

/// Asks the operator whether the application has moved from `original` to the successor.
pub(crate) fn undecided(original: &SourceRef, link: &Succession) -> Finding {
    let Succession { successor, plan, .. } = link;
    let has_returned = link.state == OriginalState::Returned;
    let text = if has_returned {
        format!(
            "{successor} replaced it while its host was lost, but that host is back, so either may have the newer data"
        )
    } else {
        format!(
            "plans still restore it, because its host outlived the recovery, but the copy in {successor} may be newer"
        )
    };
    let remedy = format!(
        "if the application has moved, run `holdfastctl plan protect {plan} --retire`; after an exercise, use --dismiss instead"
    );
    Finding::new(&format!("source {original}"), &text, &remedy, has_returned)
}

/// Follows the links of one source. Their times increase, so a failback does not form a cycle.
fn chain(
    view: &CatalogView,
    source: &SourceRef,
    request: &Request<'_>,
    findings: &mut Vec<Finding>,
) -> Result<Vec<Succession>> {
    let mut chain = Vec::<Succession>::new();
    loop {
        let (name, after) = chain
            .last()
            .map_or((source, 0), |link| (&link.successor, link.since));
        let mut links = view
            .source(name)?
            .map(|source| source.successions)
            .unwrap_or_default();
        links.retain(|link| link.since > after && request.at.is_none_or(|at| at > link.since));
        let applies =
            |link: &Succession| !link.is_partial || request.step == Some((&link.plan, link.step.as_str()));
        if let Some(index) = links.iter().rposition(|link| link.is_in_force() && applies(link)) {
            chain.push(links.swap_remove(index));
            continue;
        }
        links.retain(|link| !link.is_reversed);
        if let Some(link) = links.iter().rfind(|link| applies(link)) {
            findings.push(undecided(name, link));
        } else if links.is_empty() {
            findings.extend(unlinked_copy(view, name, request.at)?);
        } else {
            findings.extend(links.iter().filter(|link| link.is_in_force()).map(|link| {
                let text = format!(
                    "a part of its data was recovered, and has newer backups in {}",
                    link.successor
                );
                Finding::new(&format!("source {name}"), &text, "", false)
            }));
        }
        return Ok(chain);
    }
}

/// Warns of a source that has newer backups of the same PostgreSQL cluster on a later timeline, as after a recovery
/// without a plan. A standby is on the same timeline.
fn unlinked_copy(view: &CatalogView, name: &SourceRef, at: Option<UnixMillis>) -> Result<Option<Finding>> {
    let Some(system_id) = view.source(name)?.and_then(|source| source.system_id) else {
        return Ok(None);
    };
    // A segment's name starts with its timeline, in eight hexadecimal digits.
    let newest = |name: &SourceRef| -> Result<Option<(String, UnixMillis)>> {
        let is_usable =
            |snapshot: &Snapshot| !snapshot.partial && at.is_none_or(|at| snapshot.finished_at <= at);
        let snapshot = view.find_snapshot(name, is_usable)?;
        Ok(snapshot.and_then(|found| Some((found.wal?.last.get(..8)?.to_owned(), found.finished_at))))
    };
    let Some(own) = newest(name)? else {
        return Ok(None);
    };
    for other in view.all::<Source>(&[keys::SOURCE])? {
        if other.system_id == Some(system_id)
            && newest(&other.source)?.is_some_and(|found| found.0 > own.0 && found.1 > own.1)
        {
            let text = format!(
                "{} has newer backups of the same cluster, on a later timeline",
                other.source
            );
            let remedy = "if the application has moved there, restore that source instead";
            return Ok(Some(Finding::new(
                &format!("source {name}"),
                &text,
                remedy,
                false,
            )));
        }
    }
    Ok(None)
}

/// Returns why the ends of the chains cannot be restored. Otherwise, sets their group.
fn obstacle(view: &CatalogView, request: &Request<'_>, followed: &mut Followed) -> Result<Option<String>> {
    let (mut ends, mut newest) = (Vec::new(), 0);
    let by_then = request.at.map_or("", |_| " for that time");
    for (source, chain) in request.sources.iter().zip(&followed.chains) {
        let Some(link) = chain.last() else {
            ends.push(source);
            continue;
        };
        let (name, at) = (&link.successor, request.at.unwrap_or(UnixMillis::MAX));
        let backup = view.find_snapshot(name, |snapshot| {
            !snapshot.partial && snapshot.started_at >= link.since && snapshot.replays_from() <= at
        })?;
        if backup.is_none() {
            return Ok(Some(format!("{name} has no complete backup{by_then}")));
        }
        if let (None, Some(old), Some(new)) = (&link.files, view.source(source)?, view.source(name)?)
            && old.kind() != new.kind()
        {
            return Ok(Some(format!("{name} is another kind of source")));
        }
        ends.push(name);
        newest = newest.max(link.since);
    }
    let Some(first) = ends.first().filter(|_| request.is_group) else {
        return Ok(None);
    };
    let Some(name) = view.group_of(first)?.map(|group| group.spec.name) else {
        return Ok(Some(format!("{first} is in no group")));
    };
    let is_complete = view.good_group_run(&name, request.at)?.is_some_and(|(run, _)| {
        let is_member = |name: &&SourceRef| run.members.iter().any(|member| member.source == **name);
        run.started_at >= newest && ends.iter().all(is_member)
    });
    if !is_complete {
        return Ok(Some(format!(
            "group {name} has no good run with all successors{by_then}"
        )));
    }
    followed.group = Some(name);
    Ok(None)
}
