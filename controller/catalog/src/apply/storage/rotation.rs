//! Applies the steps of a vault key rotation.

use crate::{
    apply::{Context, Outcome, identity, refuse},
    command::Reply,
    keys,
    kv::Read,
    model::KeyChange,
    query::Queries as _,
};

/// The error message for a step that was prepared for an epoch that is no longer current.
pub const CONCURRENT_ROTATION: &str =
    "another command changed the vault's keys at the same time; see `holdfastctl key status`";

pub(crate) fn change<R: Read>(cx: &mut Context<'_, '_, R>, change: &KeyChange) -> Outcome {
    match change {
        KeyChange::Rotate {
            vault,
            name,
            key_object,
            known_objects,
            ..
        } => {
            if cx.txn.key_objects(*vault)?.len() != *known_objects {
                return refuse::conflict(CONCURRENT_ROTATION);
            }
            return identity::put_vault(cx, *vault, name, key_object);
        }
        KeyChange::Distribute {
            vault, epoch, grants, ..
        } => {
            for grant in grants {
                // An agent that was deleted or replaced meanwhile, or has newer keys, is skipped.
                if let Some(mut agent) = cx.txn.agent(&grant.agent)?
                    && agent.vault == *vault
                    && agent.sealing_key == grant.sealing_key
                    && agent.rotation.granted_epoch <= *epoch
                {
                    if agent.rotation.granted_epoch < *epoch {
                        (agent.rotation.granted_epoch, agent.rotation.granted_at) = (*epoch, cx.now);
                    }
                    agent.rotation.sealed_keys.clone_from(&grant.sealed_keys);
                    cx.txn.put(keys::agent(&grant.agent), &agent)?;
                }
            }
        }
        KeyChange::Report {
            agent: name,
            incarnation,
            epoch,
            has_conflict,
        } => {
            if let Some(mut agent) = cx.txn.agent(name)?
                && agent.incarnation == *incarnation
            {
                (agent.rotation.epoch, agent.rotation.has_conflict) = (*epoch, *has_conflict);
                cx.txn.put(keys::agent(name), &agent)?;
            }
        }
    }
    Ok(Reply::Done)
}

/// Action and object for the audit log.
pub(crate) fn describe(change: &KeyChange) -> (&'static str, String) {
    match change {
        KeyChange::Rotate { name, epoch, .. } => ("key.rotate", format!("{name} (epoch {epoch})")),
        KeyChange::Distribute {
            name, epoch, grants, ..
        } => {
            let agents: Vec<_> = grants.iter().map(|grant| grant.agent.as_str()).collect();
            (
                "key.distribute",
                format!("{name} (epoch {epoch}) to {}", agents.join(", ")),
            )
        }
        KeyChange::Report { agent, epoch, .. } => ("key.report", format!("{agent} (epoch {epoch})")),
    }
}
