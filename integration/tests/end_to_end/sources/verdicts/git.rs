//! The verdicts for local Git repositories.

use super::{Effect, Subject};
use holdfast_integration::harness::{
    Cluster,
    git::{SOURCE, checked_refs, commit},
};
use std::{
    fs,
    path::{Path, PathBuf},
};

const REPOSITORIES: [&str; 2] = ["shop", "attic"];

#[test]
fn success_means_complete_repositories() {
    super::run::<Repositories>();
}

#[derive(Debug, Clone, Copy)]
enum Mishap {
    BrokenRepository,
    RemovedRepository,
    UnmountedRoot,
}

struct Repositories {
    cluster: Cluster,
    root: PathBuf,
}

impl Subject for Repositories {
    /// The refs of each repository that exists.
    type State = [Option<String>; 2];
    type Mishap = Mishap;

    const SOURCE: &str = SOURCE;
    const MISHAPS: &[(Mishap, Effect)] = &[
        (Mishap::BrokenRepository, Effect::Gap),
        (Mishap::RemovedRepository, Effect::Loss),
        (Mishap::UnmountedRoot, Effect::Failure),
    ];

    fn start() -> Self {
        let mut cluster = Cluster::start();
        cluster.add_git_agent("");
        let root = cluster.dir().join("git");
        cluster.apply_git(&format!("roots: [{root:?}]"));
        Self { cluster, root }
    }

    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn write(&mut self, round: usize, mishap: Option<Mishap>) -> Self::State {
        let alternates = self.root.join("attic/.git/objects/info/alternates");
        let _ = fs::remove_file(&alternates);
        let removed = |name: &str| self.cluster.dir().join(name);
        for name in REPOSITORIES {
            let _ = rustix::fs::rename(removed(name), self.root.join(name));
            commit(&self.root.join(name), "round", round.to_string());
        }
        let remove = |name: &str| rustix::fs::rename(self.root.join(name), removed(name)).unwrap();
        match mishap {
            Some(Mishap::RemovedRepository) => remove("attic"),
            Some(Mishap::UnmountedRoot) => REPOSITORIES.into_iter().for_each(remove),
            Some(Mishap::BrokenRepository) | None => {}
        }
        let state = self.read(&self.root);
        if let Some(Mishap::BrokenRepository) = mishap {
            fs::write(alternates, "/nonexistent/objects\n").unwrap();
        }
        state
    }

    fn read(&self, dir: &Path) -> Self::State {
        REPOSITORIES.map(|name| {
            let repository = dir.join(name).join(".git");
            repository.exists().then(|| checked_refs(&repository))
        })
    }
}
