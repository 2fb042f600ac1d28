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
    let home = std::env::var("HOME").unwrap_or_default();
    let parent = local_parent(&home, rustix::process::geteuid().is_root());
    context! {
        local => format!("{parent}/{name}"),
        agent => format!("{AGENT_PARENT}/{name}"),
    }
}

/// Root starts a restored server as the owner of its data, who cannot enter root's home directory.
fn local_parent(home: &str, is_root: bool) -> &str {
    if is_root || !home.starts_with('/') {
        AGENT_PARENT
    } else {
        home.trim_end_matches('/')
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_home_of_root_is_not_proposed() {
        assert_eq!(local_parent("/root", true), AGENT_PARENT);
        assert_eq!(local_parent("", false), AGENT_PARENT);
        assert_eq!(local_parent("/home/ann/", false), "/home/ann");
    }
}
