//! What is said of a backup that just ended, beside how it ended: what is not in its snapshot, and whether restores take it.

use crate::{
    address::{Address, At},
    cluster::Cluster,
    rows::{JobRow, ProblemRow, SnapshotRow},
};
use holdfast_core::message;
use std::collections::BTreeMap;

/// Snapshots that are looked at: enough to know what was there before.
const LOOKED_AT: u32 = 50;
/// Paths or patterns on one line, and problems: `describe snapshots` has them all.
const LISTED: usize = 5;

/// Says it on standard error. The run is over, so that whatever goes wrong here is passed over.
pub(super) async fn print(cluster: &Cluster, job: &JobRow) {
    let Some(id) = job.snapshot.filter(|_| job.kind == "backup") else {
        return;
    };
    let newest = match cluster.newest_snapshots(Some(&job.source), LOOKED_AT).await {
        Ok(newest) => newest,
        Err(fault) => return tracing::debug!(%fault, "cannot read the new snapshot's details"),
    };
    let Some(at) = newest.iter().position(|row| row.id == id) else {
        return;
    };
    for line in lines(&newest[at], newest.get(at + 1)) {
        message!("{}", holdfast_core::escape(&line));
    }
    let latest = Address {
        source: job.source.clone(),
        at: At::Latest,
    };
    // A replay of WAL or Redis commands starts from the newest snapshot, whatever it contains.
    let replays = async || {
        let source = cluster.source(&job.source).await;
        newest[at].position.is_some()
            || source.is_ok_and(|found| found.is_some_and(|found| found.postgres.is_some()))
    };
    if at == 0
        && let Ok(choice) = cluster.latest(&latest, false, &newest).await
        && choice.snapshot.id != id
        && let Some(note) = choice.note
        && !replays().await
    {
        message!("warning: restores still use {note}");
    }
}

/// Patterns without effect are only named when the snapshot before had others: they are seldom wrong for long.
fn lines(snapshot: &SnapshotRow, before: Option<&SnapshotRow>) -> Vec<String> {
    let problems = snapshot.problems.iter().take(LISTED);
    let mut lines: Vec<String> = problems
        .map(|ProblemRow { path, reason, .. }| format!("FAILED {path}: {reason}"))
        .collect();
    let mut left_out: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for ProblemRow { path, reason, .. } in &snapshot.left_out {
        left_out.entry(reason).or_default().push(path);
    }
    for (reason, paths) in left_out {
        lines.push(format!("note: not in the snapshot: {}: {reason}", some(&paths)));
    }
    let known = before
        .map(|before| &before.unused_excludes[..])
        .unwrap_or_default();
    let patterns = snapshot
        .unused_excludes
        .iter()
        .filter(|pattern| !known.contains(pattern));
    let patterns: Vec<&str> = patterns.map(String::as_str).collect();
    if !patterns.is_empty() {
        lines.push(format!(
            "note: exclude patterns that matched nothing: {}",
            some(&patterns)
        ));
    }
    lines
}

fn some(all: &[&str]) -> String {
    let listed = all[..all.len().min(LISTED)].join(", ");
    match all.len().saturating_sub(LISTED) {
        0 => listed,
        more => format!("{listed}, and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::tests::snapshot;

    #[test]
    fn what_is_not_in_a_snapshot_is_named() {
        let mut now = snapshot(2);
        let mount = |path: String| ProblemRow {
            path,
            path_hex: None,
            reason: "another file system".into(),
        };
        now.left_out = (0..7).map(|n| mount(format!("/srv/{n}"))).collect();
        now.unused_excludes = vec!["#recycle".into(), "*.bak".into()];
        let told = lines(&now, None);
        assert_eq!(told[0], "FAILED a\\xff: denied");
        assert_eq!(
            told[1],
            "note: not in the snapshot: /srv/0, /srv/1, /srv/2, /srv/3, /srv/4, and 2 more: another file system"
        );
        assert_eq!(
            told[2],
            "note: exclude patterns that matched nothing: #recycle, *.bak"
        );
        let mut before = snapshot(1);
        before.unused_excludes = vec!["*.bak".into()];
        assert!(lines(&now, Some(&before))[2].ends_with("nothing: #recycle"));
        before.unused_excludes = now.unused_excludes.clone();
        assert_eq!(lines(&now, Some(&before)).len(), 2);
    }
}
