//! Prints notes about a finished backup: which paths its snapshot omits, and whether restores will select it.

use crate::{
    address::{Address, At},
    cluster::Cluster,
    rows::{JobRow, ProblemRow, SnapshotRow},
};
use holdfast_client::latest::Completeness;
use holdfast_core::message;
use holdfast_job::stored::PathProblem;
use std::collections::BTreeMap;

/// Number of recent snapshots to fetch; enough to include the new snapshot's predecessors.
const RECENT_SNAPSHOTS: u32 = 50;
/// Maximum number of problems that are printed, and of paths or patterns on one line. `describe snapshots` lists all of
/// them.
const LISTED_MAX: usize = 5;

/// Prints the notes on standard error. The backup has already finished, so errors here are ignored.
pub(super) async fn print(cluster: &Cluster, job: &JobRow) {
    let (Some(id), "backup") = (job.snapshot, job.kind.as_str()) else {
        return;
    };
    let newest = match cluster
        .newest_snapshots(Some(&job.source), RECENT_SNAPSHOTS)
        .await
    {
        Ok(newest) => newest,
        Err(fault) => return tracing::debug!(%fault, "cannot read the new snapshot's details"),
    };
    let Some(index) = newest.iter().position(|row| row.id == id) else {
        return;
    };
    for line in lines(&newest[index], newest.get(index + 1)) {
        message!("{}", holdfast_core::escape(&line));
    }
    let latest = Address::new(job.source.clone(), At::Latest);
    // A restore that replays WAL or Redis commands always starts from the newest snapshot, so the warning below does
    // not apply to such sources.
    let restore_replays_journal = async || {
        let source = cluster.source(&job.source).await;
        newest[index].position.is_some()
            || source.is_ok_and(|found| found.is_some_and(|found| found.postgres.is_some()))
    };
    // Warn if this is the newest snapshot, but a restore of `latest` would skip it in favour of an older one.
    if index == 0
        && let Ok(choice) = cluster
            .choose_latest(&latest, Completeness::Optional, &newest)
            .await
        && choice.snapshot.id != id
        && let Some(note) = choice.note
        && !restore_replays_journal().await
    {
        message!("warning: restores still use {note}");
    }
}

/// Formats the snapshot's failed paths, omitted paths and unused exclude patterns. A pattern that was already unused in
/// the previous snapshot is not reported again: it is probably intended, because a mistake would have been corrected.
fn lines(snapshot: &SnapshotRow, previous: Option<&SnapshotRow>) -> Vec<String> {
    let problems = snapshot.problems.iter().take(LISTED_MAX);
    let mut lines: Vec<String> = problems
        .map(|ProblemRow { path, reason, .. }| format!("FAILED {path}: {reason}"))
        .collect();
    let mut left_out: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for ProblemRow { path, reason, .. } in &snapshot.left_out {
        // The job has a note for each target of a link.
        if PathProblem::of(reason) != PathProblem::LinkTarget {
            left_out.entry(reason).or_default().push(path);
        }
    }
    for (reason, paths) in left_out {
        lines.push(format!(
            "note: not in the snapshot: {}: {reason}",
            abbreviated_list(&paths)
        ));
    }
    let previously_unused = previous
        .map(|previous| &previous.unused_excludes[..])
        .unwrap_or_default();
    let patterns = snapshot
        .unused_excludes
        .iter()
        .filter(|pattern| !previously_unused.contains(pattern));
    let patterns: Vec<&str> = patterns.map(String::as_str).collect();
    if !patterns.is_empty() {
        lines.push(format!(
            "note: exclude patterns that matched nothing: {}",
            abbreviated_list(&patterns)
        ));
    }
    lines
}

fn abbreviated_list(all: &[&str]) -> String {
    let listed = all[..all.len().min(LISTED_MAX)].join(", ");
    match all.len().saturating_sub(LISTED_MAX) {
        0 => listed,
        more => format!("{listed}, and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::tests::snapshot;

    #[test]
    fn omitted_paths_and_unused_patterns_are_listed() {
        let mut current = snapshot(2);
        let mount = |path: String| ProblemRow {
            path,
            path_hex: None,
            reason: "another file system".into(),
        };
        current.left_out = (0..7).map(|n| mount(format!("/srv/{n}"))).collect();
        current.unused_excludes = vec!["#recycle".into(), "*.bak".into()];
        let notes = lines(&current, None);
        assert_eq!(notes[0], "FAILED a\\xff: denied");
        assert_eq!(
            notes[1],
            "note: not in the snapshot: /srv/0, /srv/1, /srv/2, /srv/3, /srv/4, and 2 more: another file system"
        );
        assert_eq!(
            notes[2],
            "note: exclude patterns that matched nothing: #recycle, *.bak"
        );
        let mut previous = snapshot(1);
        previous.unused_excludes = vec!["*.bak".into()];
        assert!(lines(&current, Some(&previous))[2].ends_with("nothing: #recycle"));
        previous.unused_excludes = current.unused_excludes.clone();
        assert_eq!(lines(&current, Some(&previous)).len(), 2);
    }
}
