//! Detects roots that have lost most of their files since the last backup, which is the symptom of an unmounted disk.

use holdfast_core::{
    count_of,
    limits::{FILE_COUNTS_MAX, PROBLEM_TEXT_MAX},
};
use holdfast_engine::{
    engine::{self, Outcome, Stats},
    sources::items::{Kept, size_of},
};
use holdfast_job::stored::LOST_FILES;
use holdfast_policy::{lost_most, most_bytes_remain};
use holdfast_proto::v1::{FileCount, Problem};
use holdfast_repo::{EntryKind, RootTree};
use std::sync::atomic::Ordering;

/// A directory with fewer files than this may be emptied in normal operation.
const SMALL_DIR_FILES: u64 = 10;

/// Reports each root that has lost most of its files since the previous backup, whose trees are `parent`. This makes
/// the snapshot partial. The loss is taken as intended if most bytes remain, if the exclude rules have changed, or
/// if the roots `may_be_emptied`. Also records each root's file count; for a root with `is_lost`, that is the count
/// before the loss.
pub(super) fn report(
    parent: &[RootTree],
    kept: &Kept,
    may_be_emptied: bool,
    outcome: &mut Outcome,
    stats: &Stats,
) {
    let count = |tree: &RootTree, is_lost| FileCount {
        path: tree.path.clone().into(),
        files: file_count(tree),
        is_lost,
    };
    // A root that could not be opened has no tree, only an entry in `problems`.
    for previous in parent.iter().filter(|previous| file_count(previous) > 0) {
        if outcome.trees.iter().all(|tree| tree.path != previous.path)
            && outcome
                .problems
                .iter()
                .any(|problem| problem.path == previous.path)
        {
            outcome.file_counts.push(count(previous, true));
        }
    }
    for tree in &outcome.trees {
        outcome.file_counts.push(count(tree, false));
        if may_be_emptied {
            continue;
        }
        let Some(previous) = parent.iter().find(|previous| previous.path == tree.path) else {
            if matches!(tree.entry.kind, EntryKind::Dir { files: 0, .. }) {
                outcome.mounts_left_out.push(Problem {
                    path: tree.path.clone().into(),
                    reason: "it contains no files; check that its disk is mounted".into(),
                });
            }
            continue;
        };
        let (had, has) = (file_count(previous), file_count(tree));
        // A small directory may have been emptied on purpose. That is assumed only if its inode is unchanged, because a
        // mount point without its disk has a different inode than the disk's root directory.
        let was_emptied = had < SMALL_DIR_FILES && previous.entry.inode == tree.entry.inode;
        let is_clean_up = most_bytes_remain(
            size_of(previous).bytes,
            size_of(tree).bytes,
            kept.get(&tree.path).map_or(0, |kept| kept.bytes),
            stats.bytes_new.load(Ordering::Relaxed),
        );
        if lost_most(had, has) && !was_emptied && !is_clean_up && !excludes_changed(previous, tree) {
            let now = if has == 0 {
                "none".to_owned()
            } else {
                format!("only {has}")
            };
            let reason = format!(
                "it had {had} at the last backup and has {now} {LOST_FILES}",
                had = count_of(had, "file")
            );
            engine::record_problem(stats, &mut outcome.problems, tree.path.clone(), &reason);
            outcome.file_counts.push(count(previous, true));
        }
    }
    // Sort the lost roots first, so that the truncation keeps them.
    outcome.file_counts.sort_by_key(|count| !count.is_lost);
    outcome.file_counts.truncate(FILE_COUNTS_MAX);
    for count in &mut outcome.file_counts {
        count.path.truncate(PROBLEM_TEXT_MAX);
    }
}

/// Records the loss of a tree that the previous backup had, unless it was empty.
pub fn record_missing(previous: &RootTree, outcome: &mut Outcome) {
    let count = FileCount {
        path: previous.path.clone().into(),
        files: file_count(previous),
        is_lost: true,
    };
    if count.files > 0 {
        outcome.file_counts.insert(0, count);
        outcome.file_counts.truncate(FILE_COUNTS_MAX);
    }
}

fn file_count(tree: &RootTree) -> u64 {
    size_of(tree).count
}

/// Whether both backups recorded their exclude rules, and the rules differ.
fn excludes_changed(before: &RootTree, now: &RootTree) -> bool {
    let rules = |tree: &RootTree| {
        tree.entry
            .attributes
            .as_ref()
            .and_then(|attributes| attributes.excludes.clone())
    };
    matches!((rules(before), rules(now)), (Some(before), Some(now)) if before != now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::ChunkId;
    use holdfast_repo::{Attributes, Entry, Timestamp};

    fn tree(path: &str, files: u64, excludes: Option<&str>) -> RootTree {
        let attributes = Attributes {
            excludes: excludes.map(|rule| vec![rule.to_owned()]),
            ..Attributes::default()
        };
        let entry = Entry {
            name: Vec::new(),
            mode: 0,
            uid: 0,
            gid: 0,
            mtime: Timestamp::default(),
            ctime: Timestamp::default(),
            inode: 1,
            changed_while_read: false,
            is_sparse: false,
            kind: EntryKind::Dir {
                node: ChunkId([0; 32]),
                files,
                bytes: 0,
            },
            attributes: attributes.boxed(),
        };
        RootTree {
            path: path.into(),
            entry,
        }
    }

    #[test]
    fn each_root_is_compared_with_its_previous_backup() {
        let parent = [
            tree("/etc", 2000, None),
            tree("/music", 40, None),
            tree("/some", 40, Some("a")),
            tree("/less", 40, Some("a")),
            tree("/gone", 40, None),
            tree("/spool", 2, None),
            tree("/images", 2, None),
        ];
        let mut outcome = Outcome {
            trees: vec![
                tree("/etc", 1000, Some("a")),
                tree("/music", 0, Some("a")),
                tree("/some", 3, Some("a")),
                tree("/less", 3, Some("b")),
                tree("/new", 0, None),
                tree("/spool", 0, None),
                tree("/images", 0, None),
            ],
            ..Outcome::default()
        };
        outcome.trees.last_mut().unwrap().entry.inode += 1;
        let stats = Stats::default();
        report(&parent, &Kept::new(), false, &mut outcome, &stats);
        let reported: Vec<&[u8]> = outcome.problems.iter().map(|problem| &problem.path[..]).collect();
        assert_eq!(reported, [&b"/music"[..], b"/some", b"/images"]);
        assert_eq!(stats.unreadable.load(Ordering::Relaxed), 3);
        assert!(outcome.problems[0].reason.contains("has none now"));
        let lost = outcome.file_counts.iter().filter(|count| count.is_lost);
        assert_eq!(lost.map(|count| count.files).collect::<Vec<_>>(), [40, 40, 2]);
    }
}
