//! Searches many snapshots for names at once.
//!
//! Snapshots share nearly all of their directory nodes. Each node is read once and only its matches are kept, so the
//! search time grows with the changes between snapshots rather than with their number.

mod query;

pub use query::Query;

use super::{
    ahead::{Child, NodesAhead, Subtree},
    tree::node_of,
};
use crate::{BlobOpener, Problems, RestoreError, Result, Snapshot, path::PathLink, report::ProblemList};
use holdfast_core::{
    ChunkId,
    limits::{DIR_DEPTH_MAX, NODE_DEPTH_MAX},
};
use holdfast_repo::{DirNode, Entry};
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    vec,
};

/// Maximum number of entries with a matching name, and of versions in the result.
const MATCHES_MAX: usize = 500_000;
/// Maximum number of nodes and matches visited, summed over all snapshots.
const VISITS_MAX: usize = 20_000_000;
const TOO_MANY: RestoreError =
    RestoreError::Invalid("too many names match: use a longer name or the full path");

/// One version of a path.
#[derive(Debug, Clone)]
pub struct Version {
    /// Absolute path; bytes, not UTF-8.
    pub path: Vec<u8>,
    /// The entry in the first snapshot that contains this version.
    pub entry: Entry,
    /// The snapshots that contain this version, as ascending indexes into the searched snapshots.
    pub snapshots: Vec<usize>,
}

/// The result of a search.
#[derive(Debug, Default)]
pub struct Versions {
    /// The matches, ordered by path and then by snapshot.
    pub found: Vec<Version>,
    /// Directories that could not be read.
    pub problems: Problems,
}

/// The parts of a directory node that are relevant to the search.
#[derive(Default)]
struct Summary {
    /// The entries whose names match.
    matches: Vec<Entry>,
    /// Child nodes, each with the name of its subdirectory. An empty name marks another node of the same directory.
    children: Vec<(Vec<u8>, ChunkId)>,
    /// Why the node could not be read.
    damage: Option<RestoreError>,
}

/// One level of the depth-first search: a node, and its children that remain to be read.
struct Level {
    /// `None` on the first level, whose children are the top nodes of all trees.
    read: Option<(ChunkId, Summary)>,
    pending: vec::IntoIter<ChunkId>,
}

/// Summaries by node ID. The value is `None` if nothing in or below the node matches.
type Summaries = HashMap<ChunkId, Option<Box<Summary>>>;

/// Searches snapshots of one vault.
pub async fn find(snapshots: Vec<Snapshot>, query: Query) -> Result<Versions> {
    let Some(reader) = snapshots.first().map(|first| first.reader().clone()) else {
        return Ok(Versions::default());
    };
    reader
        .blocking(move |opener| {
            let trees = snapshots
                .iter()
                .flat_map(|snapshot| &snapshot.root().sealed.trees);
            let summaries = summarize(
                opener,
                trees.filter_map(|tree| node_of(&tree.entry)).collect(),
                &query,
            )?;
            collect(&snapshots, &summaries, &query)
        })
        .await
}

/// Reads each directory node below `tops` once, and keeps a summary of those that lead to a match or to damage.
fn summarize(opener: &mut BlobOpener, tops: Vec<ChunkId>, query: &Query) -> Result<Summaries> {
    let mut summaries = Summaries::new();
    let mut match_count = 0;
    let mut nodes = NodesAhead::default();
    let mut stack = vec![Level {
        read: None,
        pending: tops.into_iter(),
    }];
    while let Some(level) = stack.last_mut() {
        let Some(id) = level.pending.find(|id| !summaries.contains_key(id)) else {
            // All children of this node are summarised, so its own summary can be pruned and stored.
            if let Some((id, mut summary)) = stack.pop().and_then(|level| level.read) {
                summary
                    .children
                    .retain(|(_, id)| matches!(summaries.get(id), Some(Some(_))));
                summary.children.shrink_to_fit();
                let is_relevant =
                    !summary.matches.is_empty() || !summary.children.is_empty() || summary.damage.is_some();
                summaries.insert(id, is_relevant.then(|| Box::new(summary)));
            }
            continue;
        };
        if stack.len() > DIR_DEPTH_MAX * NODE_DEPTH_MAX {
            return Err(RestoreError::BadTree("directories are nested too deeply"));
        }
        let pending = stack.iter().rev().flat_map(|level| level.pending.as_slice());
        let later = pending.copied().filter(|id| !summaries.contains_key(id));
        let is_wanted = |child: &Child<'_>| {
            !summaries.contains_key(&child.node) && (child.is_part || query.may_match_below(child.name))
        };
        let opened = nodes.open_where(opener, id, later.map(Subtree::Whole), is_wanted);
        let summary = summary_of(opened, query)?;
        match_count += summary.matches.len();
        if match_count > MATCHES_MAX {
            return Err(TOO_MANY);
        }
        let children: Vec<ChunkId> = summary.children.iter().map(|(_, id)| *id).collect();
        stack.push(Level {
            read: Some((id, summary)),
            pending: children.into_iter(),
        });
    }
    Ok(summaries)
}

fn summary_of(node: Result<DirNode>, query: &Query) -> Result<Summary> {
    let mut summary = Summary::default();
    match node {
        Ok(DirNode::Leaf(entries)) => {
            for entry in entries {
                if let Some(node) = node_of(&entry)
                    && query.may_match_below(&entry.name)
                {
                    summary.children.push((entry.name.clone(), node));
                }
                if query.matches_name(&entry.name) {
                    summary.matches.push(entry);
                }
            }
        }
        Ok(DirNode::Index(children)) => {
            summary.children = children.into_iter().map(|child| (Vec::new(), child.id)).collect();
        }
        Err(error) if error.is_local() => summary.damage = Some(error),
        Err(error) => return Err(error),
    }
    Ok(summary)
}

/// Walks the summaries once per snapshot, and groups the matching entries into versions of each path.
fn collect(snapshots: &[Snapshot], summaries: &Summaries, query: &Query) -> Result<Versions> {
    let mut found: BTreeMap<Vec<u8>, Vec<Version>> = BTreeMap::new();
    let (problems, mut damaged) = (ProblemList::default(), HashSet::new());
    let (mut visits, mut version_count) = (0, 0);
    for (index, snapshot) in snapshots.iter().enumerate() {
        let mut add_version = |path: Vec<u8>, entry: &Entry| {
            if !found.contains_key(&path) && !query.matches_path(&path) {
                return Ok(());
            }
            let versions = found.entry(path.clone()).or_default();
            match versions
                .iter_mut()
                .rfind(|version| is_same_version(&version.entry, entry))
            {
                // This snapshot is already listed, which happens if one of its trees contains another.
                Some(version) if version.snapshots.last() == Some(&index) => {}
                Some(version) => version.snapshots.push(index),
                None => {
                    version_count += 1;
                    versions.push(Version {
                        path,
                        entry: entry.clone(),
                        snapshots: vec![index],
                    });
                }
            }
            if version_count > MATCHES_MAX {
                Err(TOO_MANY)
            } else {
                Ok(())
            }
        };
        let mut stack = Vec::new();
        for tree in &snapshot.root().sealed.trees {
            add_version(tree.path.clone(), &tree.entry)?;
            stack.extend(node_of(&tree.entry).map(|node| (PathLink::root(&tree.path), node)));
        }
        while let Some((dir, node)) = stack.pop() {
            let Some(Some(summary)) = summaries.get(&node) else {
                continue;
            };
            visits += 1 + summary.matches.len();
            if visits > VISITS_MAX {
                return Err(TOO_MANY);
            }
            if let Some(error) = &summary.damage
                && damaged.insert(node)
            {
                problems.add(dir.path(), error);
            }
            for entry in &summary.matches {
                add_version(dir.path_of(&entry.name), entry)?;
            }
            let child_path = |name: &[u8]| {
                if name.is_empty() {
                    dir.clone()
                } else {
                    dir.below(name)
                }
            };
            stack.extend(
                summary
                    .children
                    .iter()
                    .map(|(name, node)| (child_path(name), *node)),
            );
        }
    }
    Ok(Versions {
        found: found.into_values().flatten().collect(),
        problems: problems.take(),
    })
}

/// Whether two entries count as the same version. Directories always do, regardless of their content.
fn is_same_version(a: &Entry, b: &Entry) -> bool {
    (node_of(a).is_some() && node_of(b).is_some()) || (a.mtime == b.mtime && a.kind == b.kind)
}
