//! Adds hosts to a source as members, and removes them.
//!
//! A host may add itself only to a source that `protect` has created, and only if it already has the keys of the
//! source's vault. Otherwise it is an *applicant* until an administrator adds it.

use super::{Context, Outcome, deleted_agents, refuse, snapshots::shortfalls, sources};
use crate::{
    command::Reply,
    keys,
    kv::Read,
    level,
    model::{
        ConfirmedPrimary, MemberAction, MemberChange, NewRoots, NodeIdentity, PolicyChange, SharedKeys,
        Source, SourceSpec, Streaming,
    },
    registration::{RegistrationQueries as _, not_permitted},
};
use holdfast_core::{Name, VaultId, limits::SOURCE_MEMBERS_MAX};
use holdfast_kind::document::MEMBERS;
use serde_json::{Map, Value, json};

/// Maximum number of sources in other vaults of which one agent is a member.
const SHARED_SOURCES_MAX: usize = 16;

/// The reply is `Put`, whose `created` means that the agent is an applicant.
pub(super) fn change<R: Read>(cx: &mut Context<'_, '_, R>, change: &MemberChange) -> Outcome {
    let (name, agent) = (&change.source, &change.agent);
    let before = cx.existing_source(name)?;
    let Some(owner) = deleted_agents::owner_of(cx, name)?.filter(|_| accepts_members(&before)) else {
        return refuse::invalid(format!(
            "{name} is not an active source of a kind that has members"
        ));
    };
    if cx.txn.registration(name)?.is_withdrawn {
        return refuse::conflict(format!(
            "{name} was withdrawn; repeat `protect` on {} first",
            name.agent
        ));
    }
    let mut source = before.clone();
    source.nodes.applicants.retain(|applicant| applicant != agent);
    let is_member = match &change.action {
        MemberAction::Join(node) => join(cx, &mut source, owner.vault, agent, node)?,
        MemberAction::Add(keys) => {
            share_keys(cx, &source, owner.vault, agent, keys.as_ref())?;
            true
        }
        MemberAction::Remove if *agent == name.agent => {
            return refuse::conflict(format!(
                "{name} is named after {agent}, which stays a member for as long as it exists; to retire that host, \
                 run: holdfastctl delete agent {agent}"
            ));
        }
        MemberAction::Remove if source.is_served_by(agent) && source.streaming() == Some(Streaming::Sync) => {
            return refuse::conflict(format!(
                "{name} has `streaming: sync`, so commits could wait for {agent}; an administrator must change \
                 `members` with `holdfastctl apply`"
            ));
        }
        MemberAction::Remove => false,
        MemberAction::SetPrimary { timeline } => {
            let (agent, timeline) = (agent.clone(), *timeline);
            let is_dated = level::in_force(&*cx.txn)? >= level::OUTCOMES;
            let at = if is_dated { cx.now } else { 0 };
            source.nodes.tests.remove(&agent);
            source.nodes.confirmed = Some(ConfirmedPrimary { agent, timeline, at });
            source.is_served_by(&change.agent)
        }
        MemberAction::Observe(timeline) => {
            source
                .nodes
                .copies
                .retain(|member, _| member != agent && before.is_served_by(member));
            source
                .nodes
                .copies
                .extend(timeline.map(|timeline| (agent.clone(), timeline)));
            source.is_served_by(agent)
        }
        MemberAction::SetTest(timeline) => {
            source.nodes.tests.retain(|member, _| before.is_served_by(member));
            source.nodes.tests.insert(agent.clone(), *timeline);
            source.is_served_by(agent)
        }
    };
    cx.txn.put(keys::source(name), &source)?;
    let changes_members = is_member != source.is_served_by(agent);
    if changes_members {
        let mut members: Vec<Name> = before.agents().skip(1).cloned().collect();
        members.retain(|member| member != agent);
        members.extend(is_member.then(|| agent.clone()));
        match source.spec.clone() {
            Some(spec) => set_members_of_spec(cx, &source, SourceSpec { members, ..spec })?,
            None => {
                // Earlier versions registered the source of a standby without streaming.
                let adds_stream = before.agents().count() == 1
                    && before.streaming().is_none()
                    && source.nodes.first.is_some();
                update_settings(cx, &source, members, adds_stream)?;
            }
        }
    }
    Ok(Reply::Put {
        created: source.nodes.applicants.contains(agent),
        changed: changes_members || source != before,
    })
}

fn accepts_members(source: &Source) -> bool {
    let settings = holdfast_specs::find(source.kind()).map(|kind| kind.document.settings);
    source.postgres.is_some() || settings.is_some_and(|all| all.iter().any(|setting| setting.name == MEMBERS))
}

/// Records a host's report, and returns whether the host is to be a member.
fn join<R: Read>(
    cx: &Context<'_, '_, R>,
    source: &mut Source,
    vault: VaultId,
    name: &Name,
    node: &NodeIdentity,
) -> Outcome<bool> {
    let agent = cx.existing_agent(name)?;
    if !cx.txn.may_register(&agent)? {
        return refuse::denied(not_permitted(name));
    }
    if *name == source.source.agent {
        source.nodes.first = Some(node.clone());
        return Ok(true);
    }
    // The ID of a server group comes from the login of the source's own host, which its members can outlive.
    let is_group_member = source.spec.is_some() && source.is_served_by(name);
    if source.cluster_id() != Some(node.system_id) && !is_group_member {
        return refuse::conflict(format!("{} belongs to another database cluster", source.source));
    }
    let is_admitted = source.is_served_by(name) || cx.txn.registration(&source.source)?.is_created_by_host;
    if is_admitted && agent.vault_for(&source.source) == vault {
        return Ok(true);
    }
    if source.nodes.applicants.len() >= SOURCE_MEMBERS_MAX {
        return refuse::too_large(format!(
            "{SOURCE_MEMBERS_MAX} hosts already wait to join {}",
            source.source
        ));
    }
    source.nodes.applicants.push(name.clone());
    source.nodes.applicants.sort();
    // A rebuilt host remains listed while it waits for the keys.
    Ok(source.is_served_by(name))
}

/// Records the keys that an agent of another vault needs.
fn share_keys<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source: &Source,
    vault: VaultId,
    name: &Name,
    keys: Option<&SharedKeys>,
) -> Outcome<()> {
    let mut agent = cx.existing_agent(name)?;
    if agent.vault == vault {
        return Ok(());
    }
    let Some(new) = keys.filter(|keys| keys.vault == vault && keys.sealing_key == agent.sealing_key) else {
        return refuse::conflict(format!(
            "the request lacks the keys of {} for agent {name}",
            source.source
        ));
    };
    agent.shared_keys.retain(|old| old.source != source.source);
    if agent.shared_keys.len() >= SHARED_SOURCES_MAX {
        return refuse::too_large(format!(
            "agent {name} is a member of {SHARED_SOURCES_MAX} sources in other vaults"
        ));
    }
    agent.shared_keys.push(new.clone());
    Ok(cx.txn.put(keys::agent(name), &agent)?)
}

/// Stores `spec`, and repeats its members in its settings and in the source's document.
fn set_members_of_spec<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source: &Source,
    mut spec: SourceSpec,
) -> Outcome<()> {
    let mut values = sources::without_members(&spec);
    if !spec.members.is_empty() {
        values.insert(MEMBERS.into(), json!(spec.members));
    }
    spec.settings = json!(values).to_string();
    let mut document: Map<String, Value> = serde_json::from_str(&source.document).unwrap_or_default();
    document.insert(spec.kind.to_string(), Value::Object(values));
    let settings = sources::Settings {
        files: &None,
        postgres: &None,
        spec: Some(&spec),
        limits: &source.limits,
    };
    let document = Value::Object(document).to_string();
    sources::put(cx, &source.source, &document, settings, &PolicyChange::Keep).map(drop)
}

/// Changes the `members` setting, and turns on asynchronous streaming if `adds_stream` is set.
pub(super) fn update_settings<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source: &Source,
    members: Vec<Name>,
    adds_stream: bool,
) -> Outcome<()> {
    let (name, mut postgres) = (&source.source, source.postgres.clone());
    let mut document: Value = serde_json::from_str(&source.document).unwrap_or_default();
    let (Some(spec), Some(text)) = (
        &mut postgres,
        document.get_mut("postgres").and_then(Value::as_object_mut),
    ) else {
        return refuse::invalid(format!("the document of {name} has no `postgres` settings"));
    };
    if adds_stream {
        spec.streaming = Some(Streaming::Async);
        text.insert("streaming".into(), json!("async"));
        // The stream does not continue the existing snapshots.
        let new_roots = NewRoots {
            sequence: source.next_sequence,
            active_job: source.active_job,
        };
        shortfalls::update(cx, name, |shortfall| shortfall.new_roots = Some(new_roots))?;
    }
    if members.is_empty() {
        text.remove("members");
    } else {
        text.insert("members".into(), json!(members));
    }
    spec.members = members;
    let settings = sources::Settings {
        files: &None,
        postgres: &postgres,
        spec: None,
        limits: &source.limits,
    };
    sources::put(cx, name, &document.to_string(), settings, &PolicyChange::Keep).map(drop)
}
