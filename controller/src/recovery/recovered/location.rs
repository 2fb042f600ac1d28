//! Decides whether a source backs up the data that a recovery plan's restore step has restored, and proposes a source
//! document if none does. The *original* is the source whose snapshot was restored.
//!
//! Directories are compared by their paths. The address of a server is known only to its agent, so servers are compared
//! by kind, PostgreSQL system identifier and *section*: the name under which `agent.toml` configures the server.

use crate::catalog::model::{MovedFiles, RestoreStep, Snapshot, Source};
use holdfast_core::{Name, UnixMillis};
use holdfast_job::stored::PathProblem;
use holdfast_kind::protect::Placement;
use serde_json::{Value, json};
use std::{
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

/// Where a step has put the data of one source.
pub(super) struct Location<'a> {
    /// The source that was recovered; `None` if it is unknown or was deleted.
    pub original: Option<&'a Source>,
    /// The step's settings. It restores to the directory `to`, or to the server whose section is `into`.
    pub target: &'a RestoreStep,
    /// The agent that received the data.
    pub agent: &'a Name,
    /// When the step finished.
    pub since: UnixMillis,
}

impl Location<'_> {
    /// Whether a backup of `source` would include the recovered data.
    pub fn is_included_in(&self, source: &Source) -> bool {
        if !source.agents().any(|agent| agent == self.agent) {
            return false;
        }
        let is_new = source.created_at >= self.since;
        // Without the original source, accept a source that was created after the recovery or has the original's name.
        // If even the name is unknown, the step promoted a standby, so accept any PostgreSQL source.
        let Some(original) = self.original else {
            let resembles_original = match &self.target.source {
                Some(original) => original.source == source.source.source,
                None => source.postgres.is_some(),
            };
            return is_new || resembles_original;
        };
        if let Some(dirs) = self.directories_for(source.files.is_some()) {
            let has_matching_kind = source.files.is_some() || source.kind() == original.kind();
            return has_matching_kind && dirs.iter().all(|dir| includes_path(source, dir));
        }
        let has_same_section = section(source) == self.target_section(original);
        match (original.kind(), source.kind()) {
            ("postgres", "postgres") => match source.system_id {
                Some(id) => original.system_id.is_none_or(|original_id| original_id == id),
                None => has_same_section || is_new,
            },
            (original_kind, source_kind) if original_kind != source_kind => {
                holdfast_specs::protect(original_kind).included_in == Some(source_kind)
                    && (has_same_section || is_new)
            }
            _ => {
                has_same_section
                    || (self.target.into.is_none() && source.source.source == original.source.source)
            }
        }
    }

    /// Whether the step may have left out some of the original's data.
    pub fn is_partial(&self) -> bool {
        let step = self.target;
        !self.omitted_roots().is_empty()
            || step.keys.as_ref().is_some_and(|pattern| pattern != "*")
            || step.database.is_some()
            || step.repository.is_some()
            || !step.namespaces.is_empty()
    }

    /// The roots of a file source that the step did not restore completely.
    pub fn omitted_roots(&self) -> Vec<PathBuf> {
        let paths = &self.target.paths;
        let is_selected = |root: &PathBuf| {
            root.starts_with(self.prefix())
                && (paths.is_empty() || paths.iter().any(|path| root.starts_with(path)))
        };
        let original = self
            .original
            .filter(|original| placement(original) == Placement::Trees);
        let all = original.map(roots).unwrap_or_default();
        all.into_iter().filter(|root| !is_selected(root)).collect()
    }

    /// Where the restored files are in the snapshots of `source`, if that is a file source.
    pub fn moved_files(&self, source: &Source) -> Option<MovedFiles> {
        self.original
            .filter(|original| placement(original) != Placement::Search)?;
        let dirs = self.directories_for(true).filter(|_| source.files.is_some())?;
        let (mut to, first) = (PathBuf::from(self.target.to.as_ref()?), dirs.first()?);
        let mut has_other_roots = roots(source).iter().any(|root| !dirs.contains(root));
        // `protect` resolves the symbolic links that lead to the target.
        if !includes_path(source, first) {
            let rest = first.strip_prefix(&to).ok()?;
            let root = roots(source).into_iter().find(|root| root.ends_with(rest))?;
            (to, has_other_roots) = (root.ancestors().nth(rest.components().count())?.into(), false);
        }
        let paths = dirs.iter().filter(|_| has_other_roots);
        Some(MovedFiles {
            from: self.prefix().to_string_lossy().into(),
            to: to.to_string_lossy().into(),
            paths: paths.map(|dir| dir.to_string_lossy().into()).collect(),
        })
    }

    /// The restored paths. Named trees that were restored to a directory have some only for a file source.
    pub fn directories_for(&self, is_file_source: bool) -> Option<Vec<PathBuf>> {
        let Some(trees_dir) = placement(self.original?).trees_dir().filter(|_| is_file_source) else {
            return self.directories();
        };
        match &self.target.paths[..] {
            [] => self.restored_paths(&[trees_dir.into()]),
            paths => self.restored_paths(&Vec::from_iter(paths.iter().map(PathBuf::from))),
        }
    }

    /// The original's exclude patterns. They are relative to a root, so they are dropped unless the restored paths
    /// correspond to its roots.
    pub fn excludes(&self) -> Vec<String> {
        let is_valid = |original: &&Source| match placement(original) {
            Placement::Trees => {
                !self.splits_root(original)
                    && self.restored_paths(&roots(original)).is_some_and(|all| {
                        self.directories()
                            .is_some_and(|dirs| dirs.iter().all(|dir| all.contains(dir)))
                    })
            }
            Placement::NamedTrees(dir) => {
                self.target.paths.is_empty() && self.prefix().parent() == Some(Path::new(dir))
            }
            _ => false,
        };
        let patterns = self
            .original
            .filter(is_valid)
            .map(|original| settings(original)["exclude"].clone());
        serde_json::from_value(patterns.unwrap_or_default()).unwrap_or_default()
    }

    /// Whether a snapshot skipped the file system that holds the data.
    pub fn is_left_out_of(&self, snapshot: &Snapshot) -> bool {
        let dirs = self.directories().unwrap_or_default();
        let mut mounts = snapshot
            .left_out
            .iter()
            .filter(|entry| {
                !matches!(
                    PathProblem::of(&entry.reason),
                    PathProblem::LinkTarget | PathProblem::Gap
                )
            })
            .map(|mount| OsStr::from_bytes(&mount.path));
        mounts.any(|mount| dirs.iter().any(|dir| dir.starts_with(mount)))
    }

    /// Proposes a source document for the new location, derived from the original's. The proposed name is not used by
    /// any of `existing`.
    pub fn proposal(&self, existing: &[Source]) -> Option<String> {
        let original = self.original?;
        let (kind, target) = (original.kind(), self.target);
        let mut document: Value = serde_json::from_str(&original.document).ok()?;
        let settings = document.get_mut(kind)?.as_object_mut()?;
        let mut name = original.source.source.as_str();
        let section = self.target_section(original);
        match (placement(original), self.directories()) {
            (Placement::Search, Some(dirs)) => {
                settings.retain(|key, _| key != "remotes" && key != "exclude");
                settings.insert("roots".into(), json!(dirs));
            }
            (_, Some(dirs)) => {
                if self.excludes().is_empty() {
                    settings.remove("exclude");
                }
                settings.insert("roots".into(), json!(dirs));
            }
            (_, None) if kind == "postgres" => {
                settings.remove("members");
            }
            (Placement::SourceName, None) => name = &section,
            (_, None) => {
                settings.remove("members");
                settings.insert("instance".into(), json!(section));
                if let Some(database) = target.rename.as_ref().or(target.database.as_ref()) {
                    settings.insert("databases".into(), json!([database]));
                }
                if !target.namespaces.is_empty() {
                    settings.insert("namespaces".into(), json!(target.namespaces));
                }
                for namespace in settings
                    .get_mut("namespaces")
                    .and_then(Value::as_array_mut)
                    .into_iter()
                    .flatten()
                {
                    if let Some(new) = namespace.as_str().and_then(|old| target.map_namespaces.get(old)) {
                        *namespace = json!(new);
                    }
                }
            }
        }
        // Prefer the plain name. If that is taken, prefix it with the original's agent.
        let short_names = [name.to_owned(), format!("{}-{name}", original.source.agent)];
        let mut full_names = short_names
            .into_iter()
            .map(|name| format!("{}/{name}", self.agent));
        let unused_name =
            full_names.find(|name| existing.iter().all(|source| source.source.to_string() != *name))?;
        document
            .as_object_mut()?
            .insert("name".into(), unused_name.into());
        Some(document.to_string())
    }

    /// The `agent.toml` section of the server that received the data: the step's `into`, or else the original's
    /// section.
    fn target_section(&self, original: &Source) -> String {
        (self.target.into.as_ref()).map_or_else(|| section(original), ToString::to_string)
    }

    /// The restored paths, for the kinds whose data is a directory.
    fn directories(&self) -> Option<Vec<PathBuf>> {
        let original = self.original?;
        match placement(original) {
            Placement::Search => Some(vec![self.target.to.as_ref()?.into()]),
            Placement::Trees if self.target.paths.is_empty() => self.restored_paths(&roots(original)),
            Placement::Trees => {
                self.restored_paths(&Vec::from_iter(self.target.paths.iter().map(PathBuf::from)))
            }
            _ => None,
        }
    }

    /// Where the restore put these paths of the snapshot.
    fn restored_paths(&self, paths: &[PathBuf]) -> Option<Vec<PathBuf>> {
        let (to, prefix) = (Path::new(self.target.to.as_ref()?), self.prefix());
        let moved = paths.iter().filter_map(|path| match path.strip_prefix(prefix) {
            Ok(rest) => Some(to.join(rest).components().collect()),
            // For an ancestor of the prefix, only the part below the prefix was restored, directly into `to`.
            Err(_) => prefix.starts_with(path).then(|| to.to_owned()),
        });
        Some(moved.collect())
    }

    /// Whether `strip_prefix` is below one of the original's roots, so that only a part of that root was restored.
    fn splits_root(&self, original: &Source) -> bool {
        let prefix = self.prefix();
        roots(original)
            .iter()
            .any(|root| prefix != root && prefix.starts_with(root))
    }

    /// The leading part that the restore removed from each path.
    fn prefix(&self) -> &Path {
        Path::new(self.target.strip_prefix.as_deref().unwrap_or("/"))
    }
}

pub(super) fn placement(source: &Source) -> Placement {
    holdfast_specs::protect(source.kind()).placement
}

pub(super) fn settings(source: &Source) -> Value {
    match (&source.files, &source.spec) {
        (Some(files), _) => json!({"roots": files.roots, "exclude": files.exclude}),
        (None, Some(spec)) => serde_json::from_str(&spec.settings).unwrap_or_default(),
        (None, None) => json!({"instance": source.postgres.as_ref().map(|postgres| &postgres.cluster)}),
    }
}

fn roots(source: &Source) -> Vec<PathBuf> {
    serde_json::from_value(settings(source)["roots"].clone()).unwrap_or_default()
}

/// The name of the section of `agent.toml` that describes a source's server.
fn section(source: &Source) -> String {
    let name = source.source.source.as_str();
    settings(source)["instance"].as_str().unwrap_or(name).to_owned()
}

/// Whether `source` backs up `path`. The controller does not evaluate exclude patterns, so a source that has any is
/// assumed to include only paths that equal one of its roots.
fn includes_path(source: &Source, path: &Path) -> bool {
    let has_excludes = settings(source)["exclude"]
        .as_array()
        .is_some_and(|patterns| !patterns.is_empty());
    roots(source)
        .iter()
        .any(|root| path == root || (!has_excludes && path.starts_with(root)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::model::FilesSpec;

    fn files(name: &str, root: &str, exclude: &[&str]) -> Source {
        Source {
            document: json!({"name": name, "files": {"roots": [root], "exclude": exclude}}).to_string(),
            files: Some(FilesSpec {
                roots: vec![root.into()],
                exclude: exclude.iter().map(ToString::to_string).collect(),
                ..FilesSpec::default()
            }),
            ..Source::new(name.parse().unwrap(), 0)
        }
    }

    #[test]
    fn restored_files_are_included_only_by_a_source_that_reads_their_new_path() {
        let original = files("old/app", "/srv/app", &["/cache"]);
        for (prefix, root, keeps_excludes) in [
            (None, "/new/srv/app", true),
            (Some("/srv/app"), "/new", true),
            (Some("/srv/app/data"), "/new", false),
        ] {
            let target = RestoreStep {
                to: Some("/new".into()),
                strip_prefix: prefix.map(Into::into),
                ..RestoreStep::default()
            };
            let location = Location {
                original: Some(&original),
                target: &target,
                agent: &"new".parse().unwrap(),
                since: 1,
            };
            for (source, is_included) in [
                (files("new/app", root, &["x"]), true),
                (files("new/all", "/", &[]), true),
                (files("new/all", "/", &["/new"]), false),
                (files("new/app", "/etc", &[]), false),
                (files("old/app", root, &[]), false),
            ] {
                assert_eq!(location.is_included_in(&source), is_included, "{source:?}");
            }
            let proposal = location.proposal(&[files("new/app", "/etc", &[])]).unwrap();
            let proposal: Value = serde_json::from_str(&proposal).unwrap();
            assert_eq!(
                (&proposal["name"], &proposal["files"]["roots"]),
                (&json!("new/old-app"), &json!([root]))
            );
            assert_eq!(proposal["files"]["exclude"].is_array(), keeps_excludes);
        }
    }
}
