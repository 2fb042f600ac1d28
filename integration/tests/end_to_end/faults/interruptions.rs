//! Directories that are renamed during a backup, and more backups than can run at once, cause delays but no failures.

use holdfast_integration::{
    harness::{Cluster, source_document},
    seed::{self, Rng},
    tree,
};
use std::fs;

const AGENT: &str = "web1";
const SOURCE: &str = "web1/data";

#[test]
fn directories_renamed_during_a_backup_are_in_the_snapshot() {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("clients");
    let mut rng = Rng::new(seed::of_run("renamed"));
    for client in 0..40 {
        let dir = root.join(format!("client{client:02}"));
        fs::create_dir_all(&dir).unwrap();
        let mut bytes = vec![0; 1 << 20];
        rng.fill(&mut bytes);
        fs::write(dir.join("plan"), &bytes).unwrap();
        (0..20).for_each(|n| fs::write(dir.join(n.to_string()), format!("{client} {n}")).unwrap());
    }
    cluster.add_agent(AGENT, &[&root]);
    cluster.apply_limits(SOURCE, &root, "{bandwidth: 1KiB/s, read_rate: 1MiB/s}");
    let job = cluster.start_backup(SOURCE);
    cluster.wait_for_job(&job, "running", |job| job["state"] == "running");
    for client in 0..40 {
        let name = |prefix: &str| root.join(format!("{prefix}{client:02}"));
        rustix::fs::rename(name("client"), name("customer")).unwrap();
    }
    // Remove the limits, which kept the backup running during the renames.
    cluster.apply_source(SOURCE, &root);
    cluster.wait_for_job(&job, "succeeded", |job| job["state"] == "succeeded");
    cluster.assert_restores(SOURCE, &root, &tree::read(&root));
}

#[test]
fn backups_beyond_the_concurrency_limit_all_succeed() {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("sources");
    let sources: Vec<_> = (0..40).map(|n| root.join(format!("s{n}"))).collect();
    for dir in &sources {
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join("file"), dir.to_str().unwrap()).unwrap();
    }
    cluster.add_agent(AGENT, &[&root]);
    let name = |n: usize| format!("{AGENT}/s{n}");
    let documents: Vec<String> = (0..sources.len())
        .map(|n| source_document(&name(n), &sources[n], &[]) + "policy: none\n")
        .collect();
    cluster.apply(&documents.join("---\n"));
    let jobs: Vec<String> = (0..sources.len())
        .map(|n| cluster.start_backup(&name(n)))
        .collect();
    for job in &jobs {
        cluster.wait_for_job(job, "succeeded", |job| job["state"] == "succeeded");
    }
}
