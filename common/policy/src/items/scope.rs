//! The part of a source that a restore covers. A loss outside it does not affect the choice of the snapshot.

use super::database_item;
use crate::RestoreStep;
use std::path::{Path, PathBuf};

/// The parent of the claims' trees in a Kubernetes snapshot.
const CLAIMS_DIR: &str = "/claims";

/// The items that a restore covers. In case of doubt, an item counts as covered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Scope {
    /// The whole source.
    #[default]
    All,
    /// These paths or patterns in the snapshot.
    Paths(Vec<String>),
    /// One database of a dump.
    Database(String),
    /// One Git repository, by its absolute or relative path.
    Repository(String),
    /// A scope without the items that are taken from other snapshots.
    Without(Box<Self>, Vec<String>),
}

impl Scope {
    /// The scope of a restore with these options.
    pub fn of(
        paths: &[String],
        database: Option<&str>,
        repository: Option<&str>,
        namespaces: &[String],
    ) -> Self {
        match (database, repository) {
            _ if !paths.is_empty() => Self::Paths(paths.to_vec()),
            (Some(name), _) => Self::Database(name.to_owned()),
            (_, Some(name)) => Self::Repository(name.to_owned()),
            _ if namespaces.is_empty() => Self::All,
            _ => Self::Paths((namespaces.iter().map(|name| format!("{CLAIMS_DIR}/{name}"))).collect()),
        }
    }

    /// The scope of a plan's restore of one source.
    pub fn of_step(step: &RestoreStep) -> Self {
        let (database, repository) = (step.database.as_deref(), step.repository.as_deref());
        Self::of(&step.paths, database, repository, &step.namespaces).below(step.strip_prefix.as_deref())
    }

    /// Limits a restore of the whole source to the directory of `--strip-prefix`.
    #[must_use]
    pub fn below(self, prefix: Option<&str>) -> Self {
        match (self, prefix) {
            (Self::All, Some(prefix)) => Self::Paths(vec![prefix.into()]),
            (scope, _) => scope,
        }
    }

    /// Excludes the items that are taken from other snapshots.
    #[must_use]
    pub fn without(self, items: Vec<String>) -> Self {
        match items.is_empty() {
            true => self,
            false => Self::Without(Box::new(self), items),
        }
    }

    pub fn selects_paths(&self) -> bool {
        matches!(self, Self::Paths(_))
    }

    /// Whether the restore may include data of this item.
    pub fn covers(&self, item: &str) -> bool {
        match self {
            Self::All => true,
            // A database is not identified by a path.
            Self::Paths(_) if !item.starts_with('/') => true,
            Self::Paths(paths) => (paths.iter().map(|path| fixed_prefix(path)))
                .any(|path| path.starts_with(item) || Path::new(item).starts_with(&path)),
            Self::Database(name) => item == database_item(name) || item.starts_with('/'),
            Self::Repository(name) => {
                let name: PathBuf = without_git(name).split('/').filter(is_name).collect();
                let mut dirs = Path::new(item).ancestors().filter_map(Path::to_str);
                dirs.any(|dir| Path::new(without_git(dir)).ends_with(&name))
            }
            Self::Without(scope, items) => scope.covers(item) && !items.iter().any(|other| other == item),
        }
    }

    /// Whether the restore includes nothing outside `items`.
    pub fn is_within(&self, items: &[&str]) -> bool {
        match self {
            Self::All => false,
            Self::Paths(paths) => (paths.iter().map(|path| fixed_prefix(path)))
                .all(|path| items.iter().any(|item| path.starts_with(item))),
            Self::Database(name) => items.contains(&database_item(name).as_str()),
            Self::Without(scope, _) => scope.is_within(items),
            // A relative name may also match another repository, which the restore would then roll back.
            Self::Repository(name) => items.iter().any(|item| without_git(item) == without_git(name)),
        }
    }
}

/// The directory that contains everything that a pattern can match.
fn fixed_prefix(pattern: &str) -> PathBuf {
    let names = pattern.split('/').filter(is_name);
    let fixed = names.take_while(|name| !name.contains(['*', '?', '[', '\\']));
    std::iter::once("/").chain(fixed).collect()
}

fn is_name(component: &&str) -> bool {
    !matches!(*component, "" | "." | "..")
}

fn without_git(path: &str) -> &str {
    let path = path.trim_end_matches('/');
    path.strip_suffix(".git").unwrap_or(path).trim_end_matches('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scope_covers_the_items_that_it_overlaps() {
        let path = |path: &str| Scope::Paths(vec![path.into()]);
        let repository = |name: &str| Scope::Repository(name.into());
        for (scope, item, covers, is_within) in [
            (Scope::All, "/srv/a", true, false),
            (path("/srv"), "/srv/a", true, false),
            (path("/srv/a/x"), "/srv/a", true, true),
            (path("srv/a/"), "/srv/a", true, true),
            (path("/srv/ab"), "/srv/a", false, false),
            (path("/srv/*/x"), "/srv/a", true, false),
            (path("/postgres-dump/a.dump"), "database a", true, false),
            (Scope::Database("a".into()), "database a", true, true),
            (Scope::Database("a".into()), "database ab", false, false),
            (repository("app"), "/git/app/.git", true, false),
            (repository("/git/app"), "/git/app.git", true, true),
            (repository("app.git"), "/git/myapp.git", false, false),
            (
                Scope::of(&[], None, None, &["shop".into()]),
                "/claims/shop/a",
                true,
                false,
            ),
        ] {
            let found = (scope.covers(item), scope.is_within(&[item]));
            assert_eq!(found, (covers, is_within), "{scope:?} {item}");
        }
    }
}
