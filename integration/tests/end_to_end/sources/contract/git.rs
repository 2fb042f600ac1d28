//! The source contract for local Git repositories.

use super::Fixture;
use holdfast_integration::{
    harness::{
        Cluster, Output,
        git::{SOURCE, checked_refs, commit},
    },
    seed::Rng,
};
use std::path::{Path, PathBuf};

struct Repositories {
    root: PathBuf,
    rng: Rng,
}

impl Fixture for Repositories {
    const SOURCE: &str = SOURCE;

    fn start(cluster: &mut Cluster) -> Self {
        cluster.add_git_agent("");
        Self {
            root: cluster.dir().join("git"),
            rng: Rng::new(1),
        }
    }

    fn settings(&self) -> String {
        format!("git: {{roots: [{:?}]}}", self.root)
    }

    fn change(&mut self) -> String {
        let mut content = vec![0; 1 << 20];
        self.rng.fill(&mut content);
        commit(&self.root.join("app"), "data", content);
        self.digest_of(&self.root)
    }

    /// Backs up an empty root, as if its disk were not mounted.
    fn back_up_truncated(&self, cluster: &Cluster) -> Output {
        let (app, moved) = (self.root.join("app"), cluster.dir().join("away"));
        rustix::fs::rename(&app, &moved).unwrap();
        let output = cluster.backup(SOURCE);
        rustix::fs::rename(&moved, &app).unwrap();
        output
    }

    fn digest_of(&self, dir: &Path) -> String {
        checked_refs(&dir.join("app/.git"))
    }
}

#[test]
fn git_meets_the_contract() {
    super::run::<Repositories>();
}
