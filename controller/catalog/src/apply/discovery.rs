//! Ignores discovered items, and lists them again.

use super::{Context, Outcome, refuse};
use crate::{
    command::Reply,
    discovery::{DiscoveryChange, DiscoveryQueries as _, ignored_key},
    kv::Read,
};
use holdfast_core::Name;

/// Maximum number of ignored items of one agent.
const IGNORED_MAX: usize = 512;

pub(super) fn change<R: Read>(cx: &mut Context<'_, '_, R>, change: &DiscoveryChange) -> Outcome {
    let (DiscoveryChange::Ignore { agent, item } | DiscoveryChange::Unignore { agent, item }) = change;
    cx.existing_agent(agent)?;
    let ignored = cx.txn.ignored_items(agent)?;
    match (change, ignored.contains(item)) {
        (DiscoveryChange::Ignore { .. }, false) if ignored.len() >= IGNORED_MAX => {
            return refuse::conflict(format!(
                "agent {agent} already has {IGNORED_MAX} ignored items; unignore those that no longer exist"
            ));
        }
        (DiscoveryChange::Ignore { .. }, _) => cx.txn.put(ignored_key(agent, item), item)?,
        (DiscoveryChange::Unignore { .. }, true) => cx.txn.delete(ignored_key(agent, item)),
        (DiscoveryChange::Unignore { .. }, false) => {
            return refuse::not_found(format!(
                "{agent}:{item} is not ignored; see `holdfastctl discover --all`"
            ));
        }
    }
    Ok(Reply::Done)
}

/// Removes the ignored items of a deleted agent, so that a new host with its name does not inherit them.
pub(super) fn remove_agent<R: Read>(cx: &mut Context<'_, '_, R>, agent: &Name) -> Outcome<()> {
    for item in cx.txn.ignored_items(agent)? {
        cx.txn.delete(ignored_key(agent, &item));
    }
    Ok(())
}
