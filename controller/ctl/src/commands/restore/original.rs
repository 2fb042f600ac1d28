//! The advice for a restore of files that an agent has failed, above all for one to the original location.
//!
//! An agent checks the target directory, so it accepts `--to /` only if every path on its host may be overwritten. The
//! advice therefore limits both the permission and the target to the directories of the source.

use crate::{cli::RestoreArgs, cluster::Cluster};
use holdfast_core::{Code, Fault, Name, SourceRef, escape, shell};
use holdfast_job::finding::{Finding, with_code};
use holdfast_repo::EntryKind;
use holdfast_restore::Snapshot;
use std::path::{Path, PathBuf};

/// The command with which the administrator of a source's host allows restores to its directories.
pub(crate) fn allow_command(source: &SourceRef) -> String {
    format!(
        "holdfast-agent protect files --name {} --allow-in-place",
        source.source
    )
}

/// The `--config` option that [`allow_command`] needs, after a space, if a job failed because of `restore_targets`. It is
/// empty for the default file.
pub(crate) fn config_option(findings: &[Finding]) -> Option<String> {
    let refusal = with_code(findings, Code::NotRestoreTarget).next()?;
    Some(match refusal.what.as_str() {
        "" => String::new(),
        path => format!(" --config {}", shell::word(&escape(path))),
    })
}

/// Advises a search if an agent has not found a requested path. Other faults are unchanged.
fn advise_search(fault: Fault, findings: &[Finding], source: &SourceRef) -> Fault {
    // A search by name also finds a file whose path has a symbolic link, which a snapshot records resolved.
    let missing = with_code(findings, Code::NoSuchPath).next();
    let Some(path) = missing.map(|finding| Path::new(&finding.what)) else {
        return fault;
    };
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let text = format!(
        "restore of {source} failed: {} is not in this snapshot",
        escape(&path.to_string_lossy())
    );
    Fault::new(fault.kind, text).with_hint(format!(
        "find the snapshots that have it, and then restore from {source}@SNAPSHOT:\n    holdfastctl find {source} {}",
        shell::word(&escape(&name))
    ))
}

/// Replaces the advice of `fault`, if it is such a refusal. `snapshot` is `None` if the user cannot open it.
pub(super) async fn advise(
    cluster: &Cluster,
    fault: Fault,
    findings: &[Finding],
    (source, snapshot): (&SourceRef, Option<&Snapshot>),
    args: &RestoreArgs,
) -> Fault {
    let target = args.dir();
    let is_original = args.files.strip_prefix.as_deref().unwrap_or(Path::new("/")) == target;
    let config = config_option(findings).filter(|_| is_original);
    let Some((agent, config)) = args.agent.as_ref().zip(config) else {
        return advise_search(fault, findings, source);
    };
    let found = cluster.source(source).await.ok().flatten();
    let Some(files) = found.and_then(|found| found.files) else {
        return fault;
    };
    let paths: Vec<PathBuf> = args.files.paths.iter().map(PathBuf::from).collect();
    let mut roots = selected_roots(&files.roots, target, &paths);
    // Restoring a root that is a single file would need the permission for its entire directory.
    let trees = snapshot
        .map(|snapshot| &snapshot.root().sealed.trees[..])
        .unwrap_or_default();
    for tree in trees
        .iter()
        .filter(|tree| !matches!(tree.entry.kind, EntryKind::Dir { .. }))
    {
        roots.retain(|root| root.as_bytes() != tree.path.as_slice());
    }
    let hint = next_steps(source, agent, target, &roots, &config);
    if target != Path::new("/") {
        return fault.with_hint(hint);
    }
    let text = format!("restore of {source} failed: / is not a restore target on {agent}");
    Fault::new(fault.kind, text).with_hint(hint)
}

/// The roots that a restore of `paths` to `target` can write to.
fn selected_roots<'r>(roots: &'r [String], target: &Path, paths: &[PathBuf]) -> Vec<&'r str> {
    let mut roots: Vec<&str> = roots.iter().map(String::as_str).collect();
    roots.retain(|root| target.starts_with(*root) || Path::new(*root).starts_with(target));
    // A relative path or a pattern can match in any root.
    if !paths.is_empty()
        && paths
            .iter()
            .all(|path| roots.iter().any(|root| path.starts_with(*root)))
    {
        roots.retain(|root| paths.iter().any(|path| path.starts_with(*root)));
    }
    roots
}

fn next_steps(source: &SourceRef, agent: &Name, target: &Path, roots: &[&str], config: &str) -> String {
    if roots.is_empty() {
        return format!(
            "restore to a directory in the `restore_targets` of {agent}, and copy the files from there"
        );
    }
    let manually = format!(
        "add {} to `restore_targets` in its agent.toml, and reload the agent",
        roots.join(" and ")
    );
    let mut text = if *agent == source.agent {
        format!(
            "unless {agent} allows restores to the source's directories already, run there:\n    {}{config}\n  \
             If `protect` did not set up the source, {manually}.",
            allow_command(source)
        )
    } else {
        format!("unless {agent} allows it already, {manually}.")
    };
    // The refused command may have implied the agent, which a command with --to does not.
    text.push_str(&format!("\n  Then repeat the restore with --agent {agent} "));
    text.push_str(match roots {
        [_] => "and this target:",
        _ => "for each of these targets, with only the --path options that belong to it:",
    });
    for root in roots {
        // A target inside a root selects only a part of it.
        let dir = target
            .to_str()
            .filter(|_| target.starts_with(*root))
            .unwrap_or(*root);
        text.push_str(&format!("\n    --to {0} --strip-prefix {0}", shell::word(dir)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice(agent: &str, target: &str, paths: &[&str]) -> String {
        let roots = ["/etc/app".to_owned(), "/srv/my files".to_owned()];
        let paths: Vec<PathBuf> = paths.iter().map(PathBuf::from).collect();
        let (source, target) = ("web1/files".parse().unwrap(), Path::new(target));
        next_steps(
            &source,
            &agent.parse().unwrap(),
            target,
            &selected_roots(&roots, target, &paths),
            "",
        )
    }

    #[test]
    fn the_advice_never_selects_more_than_the_refused_restore() {
        let one = advice("web1", "/", &["/srv/my files/a"]);
        assert!(one.contains("protect files --name files --allow-in-place") && !one.contains("/etc"));
        assert!(
            one.ends_with("--to '/srv/my files' --strip-prefix '/srv/my files'"),
            "{one}"
        );
        assert_eq!(advice("web1", "/", &[]).matches("--to ").count(), 2);
        assert_eq!(advice("web1", "/", &["a"]).matches("--to ").count(), 2);
        assert!(
            advice("web1", "/etc/app/d", &[]).ends_with(":\n    --to /etc/app/d --strip-prefix /etc/app/d")
        );
        assert!(!advice("web2", "/", &[]).contains("protect"));
    }
}
