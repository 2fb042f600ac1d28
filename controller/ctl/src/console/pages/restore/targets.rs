//! The target directories that the restore form proposes, and the advice for a restore to the original location.

use super::super::files::location::{encode_path, is_directory};
use crate::{commands::restore::original::allow_command, console::view::format};
use holdfast_core::SourceRef;
use holdfast_restore::{Snapshot, names, shown};
use minijinja::{Value, context};

/// The directory that `holdfast-agent protect` allows as a target by default.
const AGENT_PARENT: &str = "/var/lib/holdfast-restore";

/// Proposes a new directory on this machine, and one on an agent's host.
pub(super) fn propose(source: &SourceRef) -> Value {
    let time = format::date(format::now(), "%Y%m%d-%H%M%S");
    let name = format!("{}-{}-{time}", source.agent, source.source);
    let home = std::env::var("HOME").ok().filter(|home| home.starts_with('/'));
    context! {
        local => format!("{}/{name}", home.as_deref().unwrap_or(AGENT_PARENT).trim_end_matches('/')),
        agent => format!("{AGENT_PARENT}/{name}"),
    }
}

/// Describes what a restore of files to their original paths below `target` needs.
///
/// `command` allows each directory of the source, but not their parents. If `target` is such a parent, `parts` lists the
/// directories below it, which can be restored one at a time.
pub(super) fn in_place(snapshot: &Snapshot, source: &SourceRef, target: &str) -> Value {
    let target = names(target.as_bytes());
    let trees = snapshot.root().sealed.trees.iter();
    let roots: Vec<&[u8]> = trees
        .filter(|tree| is_directory(&tree.entry))
        .map(|tree| tree.path.as_slice())
        .collect();
    if roots.iter().any(|root| target.starts_with(&names(root))) {
        return context! { host => source.agent.to_string(), command => allow_command(source) };
    }
    let parts = roots.into_iter().filter(|root| names(root).starts_with(&target));
    let parts = parts.map(|root| context! { name => shown(root), key => encode_path(root) });
    context! { parts => parts.collect::<Value>() }
}
