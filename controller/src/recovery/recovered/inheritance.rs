//! Derives the sources and groups of recovered data from the originals, for `holdfast-agent protect recovered`.

use super::{
    RecoveredData,
    location::{Location, placement, settings},
};
use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{FilesSpec, Group, GroupSpec, PolicyChange, Source},
        query::groups::GroupQueries as _,
        registration::{NewSource, SuccessorChange},
    },
    error::{Error, Result},
};
use holdfast_core::{Name, SourceRef};
use holdfast_policy::STANDARD;
use holdfast_proto::v1;
use serde_json::{Value, json};

/// How many numbered names are tried for a source or a group.
const NAMES_MAX: usize = 32;
/// The settings that describe how the original's host reaches its data. The new host has its own.
const HOST_SETTINGS: [&str; 9] = [
    "roots",
    "remotes",
    "instance",
    "cluster",
    "members",
    "method",
    "read_from",
    "streaming",
    "continuous",
];

/// Describes the source that a host should set up.
pub(crate) fn describe(view: &CatalogView, plan: &Name, data: &RecoveredData) -> Result<v1::RecoveredSource> {
    let text = |name: &Option<SourceRef>| name.as_ref().map(ToString::to_string).unwrap_or_default();
    let into = data.target.into.as_ref().map(ToString::to_string);
    let mut item = v1::RecoveredSource {
        key: Some(v1::RecoveredKey {
            plan: plan.to_string(),
            step: data.step.clone(),
            original: text(&data.original),
        }),
        target: data.target.to.clone().or(into).unwrap_or_default(),
        source: text(&data.source),
        is_backed_up: data.is_backed_up,
        ..v1::RecoveredSource::default()
    };
    let Some(original) = read(view, data.original.as_ref())? else {
        return Ok(item);
    };
    let location = Location {
        original: Some(&original),
        target: &data.target,
        agent: &data.agent,
        since: data.since,
    };
    let roots = location.directories_for(true).unwrap_or_default();
    let becomes_files = placement(&original).trees_dir().is_some() && !roots.is_empty();
    item.kind = if becomes_files { "files" } else { original.kind() }.into();
    item.roots = roots.iter().map(|root| root.to_string_lossy().into()).collect();
    item.exclude = location.excludes();
    item.on_change = original.on_change().is_some();
    let mut policy = inherited_policy(view, &original)?;
    if let Some(existing) = read(view, data.source.as_ref())? {
        // A server starts a new history, so it does not continue the backups of a server that only resembles it.
        let is_reusable = existing.snapshots == 0 || (is_replaceable(&existing) && !roots.is_empty());
        if is_reusable || existing.origin == data.origin() {
            item.names.push(existing.source.source.to_string());
        }
        if existing.origin == data.origin() && existing.snapshots > 0 {
            policy = view.source_plan(&existing.source)?.map(|plan| plan.policy);
            item.exclude = existing.files.map(|files| files.exclude).unwrap_or_default();
        }
    }
    item.policy = policy.map_or_else(|| "none".into(), |policy| policy.to_string());
    for source in numbered(original.source.source.as_str()) {
        let agent = data.agent.clone();
        let name = SourceRef { agent, source };
        if view.source(&name)?.is_none() {
            item.names.push(name.source.to_string());
        }
    }
    Ok(item)
}

/// Adds the original's settings to the source that a host registers for `data`.
pub(crate) fn register(
    view: &CatalogView,
    data: &RecoveredData,
    mut new: NewSource,
) -> Result<SuccessorChange> {
    let (Some(original), Some(origin)) = (read(view, data.original.as_ref())?, data.origin()) else {
        return Err(Error::not_found(
            "the source of the recovered data does not exist",
        ));
    };
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap_or_default();
    let (old_document, mut document) = (parse(&original.document), parse(&new.document));
    let new_kind = match (&new.spec, &new.postgres) {
        (Some(spec), _) => spec.kind.to_string(),
        (None, Some(_)) => "postgres".into(),
        (None, None) => "files".into(),
    };
    let has_named_trees = placement(&original).trees_dir().is_some();
    let becomes_files = has_named_trees && new_kind == "files";
    if new_kind != original.kind() && !becomes_files {
        let text = format!("a {new_kind} source cannot succeed {}", original.source);
        return Err(Error::invalid(text));
    }
    for (key, value) in old_document[original.kind()].as_object().into_iter().flatten() {
        let is_relative_to_roots = key == "exclude" && (becomes_files || !has_named_trees);
        if !HOST_SETTINGS.contains(&key.as_str()) && !is_relative_to_roots {
            document[&new_kind][key] = value.clone();
        }
    }
    if let Some(files) = &mut new.files {
        let inherited = original.files.clone().unwrap_or_else(|| FilesSpec {
            on_change: settings(&original)["on_change"]
                .as_str()
                .unwrap_or_default()
                .into(),
            ..FilesSpec::default()
        });
        *files = FilesSpec {
            roots: std::mem::take(&mut files.roots),
            exclude: std::mem::take(&mut files.exclude),
            ..inherited
        };
    }
    if let (Some(postgres), Some(old)) = (&mut new.postgres, &original.postgres) {
        postgres.fast_checkpoint = old.fast_checkpoint;
        postgres.options.clone_from(&old.options);
    }
    if let Some(spec) = &mut new.spec {
        spec.settings = document[&new_kind].to_string();
    }
    // With `policy: none`, the source takes the policy of its group as soon as it has one.
    let assigned = view.source_plan(&original.source)?;
    let has_same_policy =
        new.policy == assigned.map_or(PolicyChange::None, |plan| PolicyChange::Is(plan.policy));
    for key in ["limits"].into_iter().chain(has_same_policy.then_some("policy")) {
        if let Some(value) = old_document.get(key) {
            document[key] = value.clone();
        }
    }
    new.document = document.to_string();
    let existing = view.source(&new.source)?;
    Ok(SuccessorChange::Register {
        replaces: existing.is_some_and(|existing| {
            existing.source != original.source
                && existing.origin.as_ref() != Some(&origin)
                && existing.kind() == new_kind
                && is_replaceable(&existing)
        }),
        new: Box::new(new),
        limits: original.limits,
        origin,
    })
}

/// Returns the group in which `members`, the recovered members of `original`, belong. Each must have a source.
///
/// # Errors
/// `Refused` if only an administrator may make the change.
pub(crate) fn group(view: &CatalogView, original: &Group, members: &[&RecoveredData]) -> Result<GroupSpec> {
    let conflict = |text: &str| Error::conflict(text);
    let successors: Vec<&SourceRef> = members.iter().filter_map(|data| data.source.as_ref()).collect();
    let first = read(view, members.first().and_then(|data| data.original.as_ref()))?;
    let (Some(first), Some(successor)) = (first, successors.first()) else {
        return Err(conflict("it has no recovered member"));
    };
    let mut existing = None;
    for name in &successors {
        existing = existing.or(view.group_of(name)?);
    }
    let mut spec = match existing {
        Some(group) if successors.iter().all(|name| group.spec.members.contains(name)) => group.spec,
        Some(group) if group.spec.name == original.spec.name => {
            return Err(conflict("only some of its members have moved"));
        }
        // After a failback, the group may still have members of the earlier installation.
        Some(group) => {
            let mut spec = group.spec;
            for name in std::mem::take(&mut spec.members) {
                if successors.contains(&&name)
                    || !view.source(&name)?.is_some_and(|source| source.has_moved())
                {
                    spec.members.push(name);
                }
            }
            spec
        }
        None => {
            let (name, suffix) = (original.spec.name.as_str(), format!("-{}", first.source.agent));
            let base = name.strip_suffix(&suffix).unwrap_or(name);
            let mut free = None;
            for name in numbered(&format!("{base}-{}", successor.agent)) {
                if free.is_none() && view.group(&name)?.is_none() && view.group_runs(&name)?.is_empty() {
                    free = Some(name);
                }
            }
            GroupSpec {
                name: free.ok_or_else(|| conflict("no name is free for its successor"))?,
                members: Vec::new(),
                policy: None,
                ..original.spec.clone()
            }
        }
    };
    let before = (spec.members.clone(), spec.policy.clone());
    // The order of the backups decides whether the members agree, so it is that of the original.
    if !successors.iter().all(|name| spec.members.contains(name)) {
        spec.members.retain(|name| !successors.contains(&name));
        for name in successors {
            if !spec.members.contains(name) {
                spec.members.push(name.clone());
            }
        }
    }
    spec.policy = spec.policy.or(original.spec.policy.clone());
    if spec.policy.is_none() && view.source_plan(&first.source)?.is_none() {
        spec.policy = inherited_policy(view, &first)?;
    }
    if before != (spec.members.clone(), spec.policy.clone()) {
        let mut document: Value = serde_json::from_str(&spec.document).unwrap_or_default();
        (document["name"], document["members"]) = (json!(spec.name), json!(spec.members));
        document["policy"] = json!(spec.policy.as_ref().map_or("none", Name::as_str));
        spec.document = document.to_string();
    }
    Ok(spec)
}

/// Whether `data` has a source, other than one that is left from an earlier installation and only resembles it.
pub(crate) fn has_source(view: &CatalogView, data: &RecoveredData) -> Result<bool> {
    let source = read(view, data.source.as_ref())?;
    Ok(source
        .is_some_and(|source| data.is_backed_up || source.origin == data.origin() || !source.has_moved()))
}

/// The original's policy, or the standard one if it lost its policy only because it was retired.
fn inherited_policy(view: &CatalogView, original: &Source) -> Result<Option<Name>> {
    let is_retired = view.is_retired(original)? || original.has_moved();
    let assigned = view.source_plan(&original.source)?.map(|plan| plan.policy);
    Ok(assigned.or(STANDARD.parse().ok().filter(|_| is_retired)))
}

/// Whether no current backups depend on the source's settings.
fn is_replaceable(source: &Source) -> bool {
    source.snapshots == 0 || source.has_moved()
}

/// `NAME`, `NAME-2`, `NAME-3` and so on.
fn numbered(name: &str) -> Vec<Name> {
    let others = (2..=NAMES_MAX).map(|number| format!("{name}-{number}"));
    let all = std::iter::once(name.to_owned()).chain(others);
    all.filter_map(|name| name.parse().ok()).collect()
}

fn read(view: &CatalogView, name: Option<&SourceRef>) -> Result<Option<Source>> {
    Ok(name.map(|name| view.source(name)).transpose()?.flatten())
}
