//! `restore SOURCE --path PATH --in-place` without a destination: puts files back at their original location.
//!
//! The restore always runs on an agent, because nothing proves that this machine is the source's host. The agent's
//! `restore_targets` apply as usual.

use super::successor;
use crate::{cli::RestoreArgs, cluster::Cluster};
use holdfast_client::data::Opener;
use holdfast_core::{
    Name, Result, SourceRef, escape,
    fault::{invalid, not_found},
    message, shell,
};
use holdfast_repo::EntryKind;
use holdfast_restore::pattern::is_pattern;
use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt as _,
    path::{Component, Path, PathBuf},
};

const DESTINATION_HINT: &str = "specify the destination with --to, and its host with --agent";

/// Sets `--agent`, `--to` and `--strip-prefix` if `args` has no destination. clap permits that only with `--in-place`
/// and `--path`.
pub(crate) async fn resolve(cluster: &Cluster, source: &SourceRef, args: &mut RestoreArgs) -> Result<()> {
    if args.to.is_some() || args.server.into.is_some() || args.server.into_command.is_some() {
        return Ok(());
    }
    if args.delete || args.files.strip_prefix.is_some() {
        return Err(invalid("--delete and --strip-prefix require --to"));
    }
    let mut dir = parent_of(&args.files.paths)?;
    let Some(found) = cluster.source(source).await? else {
        return Err(not_found(format!("source {source} does not exist")).with_hint("holdfastctl get sources"));
    };
    // For other kinds, a path in a snapshot is not a path on the host, or belongs to a running server.
    if found.spec.is_some() || found.postgres.is_some() {
        return Err(invalid(format!("{source} is not a file source")).with_hint(DESTINATION_HINT));
    }
    let agent = match &args.agent {
        Some(agent) => agent.clone(),
        None => named_agent(cluster, source, &args.source).await?,
    };
    // The agent allows restores to a protected directory, but not to its parent.
    if let [path] = &args.files.paths[..]
        && is_directory_root(cluster, source, Path::new(path)).await
    {
        dir = path.into();
    }
    let quoted = shell::word(&escape(&dir.to_string_lossy()));
    message!("note: using --agent {agent} --to {quoted} --strip-prefix {quoted}");
    args.agent = Some(agent);
    args.to = Some(dir.clone());
    args.files.strip_prefix = Some(dir);
    Ok(())
}

/// Whether `path` is a root of the source's newest snapshot, and a directory. False if the user cannot open it.
async fn is_directory_root(cluster: &Cluster, source: &SourceRef, path: &Path) -> bool {
    let newest = async {
        let snapshots = cluster.snapshots(Some(source), false).await.ok()?;
        let opener = Opener::new(cluster).await.ok()?;
        opener
            .open(snapshots.iter().find(|row| row.is_visible())?)
            .await
            .ok()
    };
    newest.await.is_some_and(|snapshot| {
        let mut trees = snapshot.root().sealed.trees.iter();
        trees.any(|tree| {
            Path::new(OsStr::from_bytes(&tree.path)) == path
                && matches!(tree.entry.kind, EntryKind::Dir { .. })
        })
    })
}

/// Returns the source's agent, provided that the user's `argument` names it and no recovery has moved the data.
async fn named_agent(cluster: &Cluster, source: &SourceRef, argument: &str) -> Result<Name> {
    let name = source.to_string();
    let problem = if argument.split('@').next() != Some(name.as_str()) {
        format!("the snapshot belongs to {source}, which the command does not name")
    } else if let Some(newer) = successor::find(cluster, name, String::new(), None).await? {
        format!("{} replaced {source} after a recovery", escape(&newer))
    } else {
        return Ok(source.agent.clone());
    };
    Err(invalid(problem).with_hint("specify the host to restore to with --agent"))
}

/// Returns the directory that directly contains all `paths`. A restore to a higher directory would also replace a file
/// that now has the name of a directory in between.
fn parent_of(paths: &[OsString]) -> Result<PathBuf> {
    let mut parents = paths.iter().map(|text| {
        let path = Path::new(text);
        let is_exact = path.is_absolute()
            && !is_pattern(text.as_encoded_bytes())
            && path.components().all(|part| part != Component::ParentDir);
        path.parent().filter(|_| is_exact)
    });
    let first = parents.next().flatten();
    let is_shared = parents.all(|parent| parent == first);
    first.filter(|_| is_shared).map(Path::to_path_buf).ok_or_else(|| {
        invalid(
            "without --to, the paths must be absolute and in one directory, and contain no pattern or `..`",
        )
        .with_hint(format!(
            "restore each file by its full path, or {DESTINATION_HINT}"
        ))
    })
}
