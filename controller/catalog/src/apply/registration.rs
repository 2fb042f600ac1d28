//! Applies the commands with which hosts register and withdraw their own sources.

use super::{Context, Outcome, groups, refuse, snapshots::shortfalls, sources};
use crate::{
    command::{Actor, Reply},
    keys,
    kv::Read,
    level,
    model::{Agent, GroupChange, NewRoots, PolicyChange, Source, Streaming},
    query::{Queries as _, groups::GroupQueries as _},
    registration::{NewSource, Registration, RegistrationChange, RegistrationQueries as _, SuccessorChange},
};
use holdfast_core::{HostLimits, Name, SourceRef};
use serde_json::Value;
use std::collections::BTreeSet;

/// A host cannot register a source once it has this many.
const SOURCES_MAX: usize = 64;

pub(super) fn change<R: Read>(cx: &mut Context<'_, '_, R>, change: &RegistrationChange) -> Outcome {
    match change {
        RegistrationChange::Permit { agent, is_allowed } => {
            let incarnation = cx.existing_agent(agent)?.incarnation;
            if *is_allowed {
                cx.txn.put(keys::protect_permission(agent), &incarnation)?;
            } else {
                cx.txn.delete(keys::protect_permission(agent));
            }
            Ok(Reply::Done)
        }
        RegistrationChange::PermitToken { agent, auth_hash } => {
            if !cx
                .txn
                .token(auth_hash)?
                .is_some_and(|token| token.is_good(agent, cx.now))
            {
                return refuse::not_found(super::TOKEN_NOT_VALID);
            }
            cx.txn.put(keys::protect_token(auth_hash), &true)?;
            Ok(Reply::Done)
        }
        RegistrationChange::Register(new) => register(cx, new),
        RegistrationChange::Withdraw { source } => withdraw(cx, source),
        RegistrationChange::Successor(change) => change_successor(cx, change),
        RegistrationChange::Member(change) => super::source_members::change(cx, change),
    }
}

fn change_successor<R: Read>(cx: &mut Context<'_, '_, R>, change: &SuccessorChange) -> Outcome {
    match change {
        SuccessorChange::Register {
            new,
            limits,
            origin,
            replaces,
        } => {
            let name = &new.source;
            let exists = cx.txn.source(name)?.is_some();
            if exists && *replaces {
                check_owner(cx, name)?;
                check_permission(cx, &name.agent)?;
            } else {
                register(cx, new)?;
            }
            if !exists || *replaces {
                let settings = sources::Settings {
                    files: &new.files,
                    postgres: &new.postgres,
                    spec: new.spec.as_ref(),
                    limits,
                };
                sources::put(cx, name, &new.document, settings, &new.policy)?;
            }
            let source = cx.txn.source(name)?;
            let source = source.filter(|source| source.origin.as_ref() != Some(origin));
            let changed = source.is_some();
            if let Some(mut source) = source {
                source.origin = Some(origin.clone());
                cx.txn.put(keys::source(name), &source)?;
                // Its earlier backups lack the recovered data.
                let new_roots = exists.then_some(NewRoots {
                    sequence: source.next_sequence,
                    active_job: source.active_job,
                });
                shortfalls::update(cx, name, |shortfall| shortfall.new_roots = new_roots)?;
            }
            Ok(Reply::Put {
                created: !exists,
                changed,
            })
        }
        SuccessorChange::Group(spec) => groups::change(cx, &GroupChange::Put(spec.clone())),
        SuccessorChange::Link {
            source,
            before,
            after,
        } => {
            let found = cx
                .txn
                .source(source)?
                .filter(|found| found.successions == *before);
            let changed = found.is_some();
            if let Some(mut found) = found {
                found.successions.clone_from(after);
                cx.txn.put(keys::source(source), &found)?;
            }
            Ok(Reply::Put {
                created: false,
                changed,
            })
        }
    }
}

/// Passes a token's permission, if it has one, to the agent that has joined with it.
pub(super) fn inherit_from_token<R: Read>(
    cx: &mut Context<'_, '_, R>,
    auth_hash: &[u8; 32],
    agent: &Agent,
) -> Outcome<()> {
    if cx.txn.get(&keys::protect_token(auth_hash))?.is_some() {
        cx.txn
            .put(keys::protect_permission(&agent.name), &agent.incarnation)?;
    }
    Ok(())
}

fn register<R: Read>(cx: &mut Context<'_, '_, R>, new: &NewSource) -> Outcome {
    let name = &new.source;
    check_owner(cx, name)?;
    check_permission(cx, &name.agent)?;
    let settings = sources::Settings {
        files: &new.files,
        postgres: &new.postgres,
        spec: new.spec.as_ref(),
        limits: &HostLimits::default(),
    };
    if let Some(existing) = cx.txn.source(name)? {
        if lacks_stream(cx, &existing, new)? {
            set_withdrawn(cx, name, false)?;
            super::source_members::update_settings(cx, &existing, Vec::new(), true)?;
            return Ok(Reply::Put {
                created: false,
                changed: true,
            });
        }
        if existing.is_deleted() || !has_same_data(&existing, new) {
            return refuse::conflict(format!(
                "source {name} already exists with other paths, exclusions or settings, which only an administrator can change; choose another name with --name"
            ));
        }
        let reply = set_withdrawn(cx, name, false)?;
        if level::in_force(&*cx.txn)? >= level::APPLICATIONS && cx.txn.differs_by_on_change(new)? {
            sources::put(cx, name, &new.document, settings, &PolicyChange::Keep)?;
        }
        return Ok(reply);
    }
    if cx
        .txn
        .page(&keys::sources_prefix(&name.agent), None, SOURCES_MAX)?
        .len()
        == SOURCES_MAX
    {
        return refuse::too_large(format!(
            "agent {} has {SOURCES_MAX} sources; only an administrator can add more",
            name.agent
        ));
    }
    let reply = sources::put(cx, name, &new.document, settings, &new.policy)?;
    let registration = Registration {
        is_created_by_host: true,
        is_withdrawn: false,
    };
    cx.txn.put(keys::registration(name), &registration)?;
    Ok(reply)
}

/// Whether the host asks to stream a source that it has registered without streaming, as earlier versions did on a standby.
/// If a source has a journal, its setting is an administrator's choice, unless `protect` last found a standby.
fn lacks_stream<R: Read>(cx: &Context<'_, '_, R>, existing: &Source, new: &NewSource) -> Outcome<bool> {
    let (Some(old), Some(wanted)) = (&existing.postgres, &new.postgres) else {
        return Ok(false);
    };
    let was_standby = (existing.nodes.first.as_ref()).is_some_and(|node| !node.upstream.is_empty());
    Ok(old.streaming.is_none()
        && wanted.streaming.is_some()
        && old.cluster == wanted.cluster
        && old.members.is_empty()
        && (existing.journal.is_none() || was_standby)
        && level::in_force(&*cx.txn)? >= level::OUTCOMES
        && cx.txn.registration(&new.source)?.is_created_by_host)
}

/// Whether an existing source backs up what the host asks for. An administrator may have changed its other settings.
fn has_same_data(old: &Source, new: &NewSource) -> bool {
    if let (Some(old), Some(new)) = (&old.files, &new.files) {
        return BTreeSet::from_iter(&old.roots) == BTreeSet::from_iter(&new.roots)
            && old.exclude == new.exclude;
    }
    if let (Some(old), Some(new)) = (&old.postgres, &new.postgres) {
        return old.cluster == new.cluster && (old.streaming.is_some() || new.streaming.is_none());
    }
    let (Some(old_spec), Some(new_spec)) = (&old.spec, &new.spec) else {
        return false;
    };
    // `roots` locates Git repositories, and `instance` a Redis server.
    let location = |settings: &str| {
        let settings: Value = serde_json::from_str(settings).unwrap_or_default();
        let instance = settings["instance"]
            .as_str()
            .unwrap_or(new.source.source.as_str());
        (settings["roots"].clone(), instance.to_owned())
    };
    old_spec.kind == new_spec.kind
        && (old_spec.journal.is_some() || new_spec.journal.is_none())
        && location(&old_spec.settings) == location(&new_spec.settings)
}

fn withdraw<R: Read>(cx: &mut Context<'_, '_, R>, name: &SourceRef) -> Outcome {
    check_owner(cx, name)?;
    let Some(source) = cx.txn.source(name)? else {
        return Ok(Reply::Count(0));
    };
    // A host can undo its own registration even after it has lost the permission.
    let is_created_by_host = cx.txn.registration(name)?.is_created_by_host;
    if !is_created_by_host {
        check_permission(cx, &name.agent)?;
    }
    if is_created_by_host && let Some(member) = source.agents().nth(1) {
        return refuse::conflict(format!(
            "source {name} has other members; run `holdfast-agent protect {} --undo` on {member} first or, to \
             retire only this host, ask an administrator to run: holdfastctl delete agent {}",
            source.kind(),
            name.agent
        ));
    }
    // Commits would wait forever for a synchronous stream, and the other members' streams would stop too.
    if source.streaming() == Some(Streaming::Sync) || source.agents().count() > 1 {
        return refuse::conflict(format!(
            "source {name} has `streaming: sync` or `members`; ask an administrator to remove that setting first"
        ));
    }
    let is_unused = source.journal.is_none()
        && source.active_job.is_none()
        && source.open_session.is_none()
        && cx.txn.group_of(name)?.is_none()
        && cx
            .txn
            .page(&keys::snapshot_by_source_prefix(name), None, 1)?
            .is_empty();
    if is_created_by_host && is_unused {
        sources::delete(cx, name)?;
        return Ok(Reply::Count(1));
    }
    set_withdrawn(cx, name, true)
}

pub(super) fn set_withdrawn<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &SourceRef,
    is_withdrawn: bool,
) -> Outcome {
    let before = cx.txn.registration(name)?;
    let changed = before.is_withdrawn != is_withdrawn;
    if changed {
        cx.txn.put(
            keys::registration(name),
            &Registration {
                is_withdrawn,
                ..before
            },
        )?;
    }
    // The host may now supply other data, so the source is not protected until its next backup.
    if changed
        && !is_withdrawn
        && let Some(source) = cx.txn.source(name)?
    {
        let new_roots = NewRoots {
            sequence: source.next_sequence,
            active_job: source.active_job,
        };
        shortfalls::update(cx, name, |shortfall| shortfall.new_roots = Some(new_roots))?;
    }
    Ok(Reply::Put {
        created: false,
        changed,
    })
}

fn check_owner<R: Read>(cx: &Context<'_, '_, R>, name: &SourceRef) -> Outcome<()> {
    if cx.proposal.actor == Actor::Agent(name.agent.clone()) {
        return Ok(());
    }
    refuse::denied(format!("source {name} belongs to another host"))
}

fn check_permission<R: Read>(cx: &Context<'_, '_, R>, agent: &Name) -> Outcome<()> {
    if cx.txn.may_register(&cx.existing_agent(agent)?)? {
        return Ok(());
    }
    refuse::denied(crate::registration::not_permitted(agent))
}
