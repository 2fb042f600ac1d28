//! Runs openraft's storage test suite, and tests rebuilding the catalog, installing snapshots and rejecting damaged
//! ones.

use super::*;
use crate::{Actor, Command, Proposal, model::Meta, raft::storage::LogStore, store::LeaderId};
use holdfast_core::ClusterId;
use openraft::{
    StorageError,
    testing::log::{StoreBuilder, Suite},
};
use tempfile::TempDir;

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, Machine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, Machine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let log = LogStore::open(&dir.path().join("raft")).unwrap();
        let machine = open(&dir);
        Ok((dir, log, machine))
    }
}

fn open(dir: &TempDir) -> Machine {
    Machine::open(&dir.path().join("catalog"), &dir.path().join("snapshots")).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn passes_the_suite_of_openraft() {
    Suite::test_all(Builder).await.unwrap();
}

fn entry(index: u64, command: Command) -> Entry {
    let proposal = Proposal {
        request: None,
        time: index * 1000,
        elapsed: 0,
        audits_outcomes: false,
        replication: Default::default(),
        actor: Actor::Admin("alice".parse().unwrap()),
        on_behalf_of: None,
        trace: String::new(),
        command,
    };
    Entry {
        log_id: LogId::new(LeaderId { term: 1, node_id: 1 }, index),
        payload: EntryPayload::Normal(proposal),
    }
}

fn meta_record() -> Meta {
    Meta {
        cluster: ClusterId([5; 16]),
        name: "test".into(),
        generation: 1,
        recovery_recipient: "age1…".into(),
        admin_keys: Vec::new(),
        root_ca_fingerprint: vec![1; 32],
        founded_at: 0,
        addresses: Vec::new(),
    }
}

/// Returns entries 1 to `n`. The first initialises the cluster, and each of the others creates a vault with a long key
/// object.
fn entries(n: u64) -> Vec<Entry> {
    (1..=n)
        .map(|index| match index {
            1 => entry(1, Command::Init { meta: meta_record() }),
            _ => {
                let command = Command::PutVault {
                    vault: holdfast_core::VaultId([index as u8; 16]),
                    name: format!("vault{index}").parse().unwrap(),
                    key_object: vec![index as u8; 10_000],
                };
                entry(index, command)
            }
        })
        .collect()
}

#[tokio::test]
async fn missing_or_damaged_catalog_is_rebuilt_from_its_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let (expected, at_snapshot) = {
        let mut machine = open(&dir);
        machine.apply_entries(entries(8)).await.unwrap();
        let at_snapshot = machine.store.index_and_hash();
        machine
            .get_snapshot_builder()
            .await
            .build_snapshot()
            .await
            .unwrap();
        machine
            .apply_entries(vec![entry(9, Command::GcBegin)])
            .await
            .unwrap();
        (machine.store.index_and_hash(), at_snapshot)
    };
    // An intact catalog is not rebuilt.
    assert_eq!(open(&dir).store.index_and_hash(), expected);
    // The catalog is missing.
    std::fs::remove_dir_all(dir.path().join("catalog")).unwrap();
    {
        let machine = open(&dir);
        assert_eq!(machine.store.index_and_hash(), at_snapshot);
        // Later entries are replayed from the log.
        machine
            .apply_entries(vec![entry(9, Command::GcBegin)])
            .await
            .unwrap();
        assert_eq!(machine.store.index_and_hash(), expected);
    }
    // Every file of the catalog is damaged.
    for item in std::fs::read_dir(dir.path().join("catalog")).unwrap() {
        let path = item.unwrap().path();
        if path.is_file() {
            let mut bytes = std::fs::read(&path).unwrap();
            for at in (64..bytes.len()).step_by(97) {
                bytes[at] ^= 0x55;
            }
            std::fs::write(&path, bytes).unwrap();
        }
    }
    let machine = open(&dir);
    if machine.store.applied_index() < 9 {
        assert_eq!(machine.store.index_and_hash(), at_snapshot);
        machine
            .apply_entries(vec![entry(9, Command::GcBegin)])
            .await
            .unwrap();
    }
    assert_eq!(machine.store.index_and_hash(), expected);
}

#[tokio::test]
async fn installed_snapshot_reproduces_the_leaders_catalog() {
    let (leader_dir, follower_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut leader = open(&leader_dir);
    leader.apply_entries(entries(20)).await.unwrap();
    let snapshot = leader.build_snapshot().await.unwrap();
    let mut follower = open(&follower_dir);
    follower.apply_entries(entries(3)).await.unwrap();
    follower
        .install_snapshot(&snapshot.meta, snapshot.snapshot)
        .await
        .unwrap();
    assert_eq!(follower.store.index_and_hash(), leader.store.index_and_hash());
    assert_eq!(*follower.applied().borrow(), 20);
    assert_eq!(follower.store.vaults().unwrap(), leader.store.vaults().unwrap());
    drop(follower);
    assert_eq!(
        open(&follower_dir).store.index_and_hash(),
        leader.store.index_and_hash()
    );
}

#[tokio::test]
async fn a_damaged_snapshot_is_refused_and_leaves_the_catalog_alone() {
    let (leader_dir, follower_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut leader = open(&leader_dir);
    leader.apply_entries(entries(4)).await.unwrap();
    let snapshot = leader.build_snapshot().await.unwrap();
    let original = std::fs::read(&snapshot.snapshot.path).unwrap();
    let mut follower = open(&follower_dir);
    follower.apply_entries(entries(3)).await.unwrap();
    let before = follower.store.index_and_hash();
    let path = follower_dir.path().join("received");
    // Damage a sample of the offsets, and each of the last 40 bytes.
    for at in (0..original.len())
        .step_by(61)
        .chain(original.len() - 40..original.len())
    {
        let mut bytes = original.clone();
        bytes[at] ^= 1 << (at % 8);
        std::fs::write(&path, &bytes).unwrap();
        let received = SnapshotFile { path: path.clone() };
        assert!(
            follower.install_snapshot(&snapshot.meta, received).await.is_err(),
            "byte {at}"
        );
        std::fs::write(&path, &original[..at]).unwrap();
        let received = SnapshotFile { path: path.clone() };
        assert!(
            follower.install_snapshot(&snapshot.meta, received).await.is_err(),
            "cut at {at}"
        );
        assert_eq!(follower.store.index_and_hash(), before);
    }
    assert!(follower.get_current_snapshot().await.unwrap().is_none());
}

#[tokio::test]
async fn received_snapshot_survives_a_build_and_a_crash_before_install() {
    let (leader_dir, follower_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (mut leader, mut follower) = (open(&leader_dir), open(&follower_dir));
    leader.apply_entries(entries(20)).await.unwrap();
    follower.apply_entries(entries(3)).await.unwrap();
    let incoming = follower.incoming_path();
    std::fs::copy(leader.build_snapshot().await.unwrap().snapshot.path, &incoming).unwrap();
    follower.accept(&incoming).unwrap();
    let follower_snapshot = follower.build_snapshot().await.unwrap();
    assert_eq!(
        follower.get_current_snapshot().await.unwrap().unwrap().meta,
        follower_snapshot.meta
    );
    drop(follower);
    assert_eq!(
        open(&follower_dir).store.index_and_hash(),
        leader.store.index_and_hash()
    );
}
