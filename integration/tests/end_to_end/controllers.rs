//! Tests of clusters of three and five controllers, and the helpers that they share.

mod addresses;
mod bucket;
mod bucket_scale;
mod distant;
mod failover;
mod fleet;
mod forced;
mod groups;
mod host_loss;
mod membership;
pub(crate) mod network;
mod partitions;
mod quickstart;
mod recovery_plans;
mod repair;
mod rollback;
mod scrub;
mod shop;
mod sites;
mod stream_tail;
mod tolerance;

use holdfast_integration::{
    harness::{Cluster, Output, entries, restored_root},
    tree::{self, Tree},
};
use holdfast_net::{client::ClientTls, pem, pki::TlsIdentity};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

const DAY: u64 = 24 * 3600;

/// The packs and roots in a store, by their relative paths.
fn objects(store: &Path) -> BTreeSet<PathBuf> {
    let dirs = ["packs", "roots"]
        .into_iter()
        .flat_map(|area| entries(&store.join(area)));
    dirs.flat_map(|dir| entries(&dir))
        .map(|path| path.strip_prefix(store).unwrap().to_owned())
        .collect()
}

/// Replaces a directory by a copy of another.
fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    let mut command = Command::new("cp");
    command.arg("-a").args([from, to]);
    let _ = Output::of(command).ok();
}

/// Asserts that an offline restore of `snapshot` from this one store, without any controller, yields `expected`.
fn assert_recovers(cluster: &Cluster, store: &Path, snapshot: &str, root: &Path, expected: &Tree) {
    let target = tempfile::tempdir_in(cluster.dir()).unwrap();
    let to = target.path().join("to");
    let snapshot = snapshot.rsplit('@').next().unwrap();
    let _ = cluster
        .ctl([
            "recover",
            "--kit",
            "kit.txt",
            "--from",
            store.to_str().unwrap(),
            snapshot,
            "--to",
            to.to_str().unwrap(),
        ])
        .ok();
    tree::assert_same(snapshot, expected, &tree::read(&restored_root(&to, root)));
}

fn client_tls(cluster: &Cluster, identity: &TlsIdentity) -> ClientTls {
    let root = fs::read_to_string(cluster.config_dir().join("root-certificate.pem")).unwrap();
    ClientTls::new(identity, &pem::certificates(&root).unwrap()[0]).unwrap()
}

pub(crate) fn admin_tls(cluster: &Cluster) -> ClientTls {
    client_tls(
        cluster,
        &TlsIdentity::load(&cluster.config_dir().join("admin.pem")).unwrap(),
    )
}

/// Removes the uploads that a failover interrupted, then requires a clean verification of every member's store.
fn assert_verifies(cluster: &Cluster) {
    holdfast_integration::wait::until("a garbage collection", || {
        (cluster.ctl(["gc"]).code == 0).then_some(())
    });
    let _ = cluster.ctl(["verify", "--read-data"]).ok();
    assert_nothing_was_repaired(cluster);
}

/// Asserts that verification repaired nothing. A repair means that a member counted as in sync while it lacked data.
fn assert_nothing_was_repaired(cluster: &Cluster) {
    let summary = cluster.ctl(["verify", "-o", "json"]).json();
    assert_eq!(summary["healed"], 0, "an in-sync member lacked data: {summary}");
    let status = cluster.ctl(["status"]).ok().text();
    assert!(!status.contains("were repaired"), "{status}");
}
