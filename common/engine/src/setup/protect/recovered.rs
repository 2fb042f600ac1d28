//! Compares the data that the controllers list for `protect recovered` with this host's own history of restores.

use super::{
    host::{Host, real_path},
    refusal,
};
use holdfast_core::{ErrorKind, Fault, Result, escape, shell};
use holdfast_proto::v1::{RecoveredKey, RecoveredSource};
use std::path::{Component, Path, PathBuf};

/// The data of one source that a recovery plan has restored on this host.
pub struct Recovered<'a> {
    /// This host.
    pub host: &'a Host,
    /// The description by the controllers. It is accepted only as far as this host can confirm it.
    pub item: &'a RecoveredSource,
    /// The plan, the step and the original source.
    pub key: RecoveredKey,
    /// This host's record of the restore, if it has one.
    pub restore: Option<Restore>,
}

/// What this host remembers of a restore.
pub struct Restore {
    /// The paths or volumes that hold restored data.
    pub items: Vec<String>,
    /// How the original source selected its data, in the format of its kind; null if that is unknown.
    pub selection: serde_json::Value,
}

impl Recovered<'_> {
    /// The error for data that must be set up manually.
    pub fn manually(&self, text: &str) -> Fault {
        let next = format!(
            "configure it in agent.toml, reload the agent, and run: holdfastctl plan protect {}",
            shell::word(&escape(&self.key.plan))
        );
        refusal(ErrorKind::Unsupported, text, next)
    }

    /// The error for a kind of restore that has no set-up.
    pub fn unsupported(&self) -> Fault {
        self.manually("`protect` has no set-up for this kind of restore")
    }

    /// The target of the restore. Fails unless it is a directory.
    pub fn directory(&self) -> Result<&Path> {
        let target = Path::new(&self.item.target);
        target
            .is_absolute()
            .then_some(target)
            .ok_or_else(|| self.unsupported())
    }

    /// This host's record of the restore. Fails if it has none.
    pub fn confirmed(&self) -> Result<&Restore> {
        self.restore.as_ref().ok_or_else(|| {
            let next = format!(
                "set it up with `holdfast-agent protect {}`, and run: holdfastctl plan protect {}",
                escape(&self.item.kind),
                shell::word(&escape(&self.key.plan))
            );
            refusal(
                ErrorKind::Unsupported,
                "this host has no record of that restore",
                next,
            )
        })
    }

    /// The roots of the new source. Fails unless this host has restored each of them.
    pub fn roots(&self) -> Result<Vec<PathBuf>> {
        let (target, restore) = (self.directory()?, self.confirmed()?);
        let roots: Vec<PathBuf> = self.item.roots.iter().map(PathBuf::from).collect();
        match roots
            .iter()
            .find(|root| !is_restored(root, target, &restore.items))
        {
            None if !roots.is_empty() => Ok(roots),
            root => Err(self.manually(&format!(
                "{:?} is not a path that this host has restored, or is a symbolic link",
                root.map_or(target, PathBuf::as_path)
            ))),
        }
    }
}

/// Whether the restore has written `root`. A restored link could lead anywhere, so only the target may have links.
fn is_restored(root: &Path, target: &Path, items: &[String]) -> bool {
    root.components().all(|part| part != Component::ParentDir)
        && items.iter().any(|path| root.starts_with(path))
        && root.strip_prefix(target).is_ok_and(|rest| {
            let expected = real_path(target).join(rest);
            real_path(&expected) == expected
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_restored_paths_are_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        std::fs::create_dir_all(path("app/uploads")).unwrap();
        std::os::unix::fs::symlink(dir.path(), path("app/link")).unwrap();
        let items: [String; 1] = [path("app").to_string_lossy().into()];
        let is_accepted = |name: &str| is_restored(&path(name), dir.path(), &items);
        assert!(is_accepted("app") && is_accepted("app/uploads"));
        for other in ["", "other", "app/..", "app/link"] {
            assert!(!is_accepted(other), "{other}");
        }
    }
}
