//! Tests of a complete node with on-disk state: founding a cluster, restarts, log purges and retried requests.

use super::*;
use crate::{Reply, model::FilesSpec};
use holdfast_core::{ClusterId, ErrorKind, HasKind as _, ManualClock, RequestId, VaultId};
use std::sync::Arc;

const TIMEOUT: Duration = Duration::from_secs(30);

fn meta() -> Meta {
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

/// Starts a single node in `dir` with its wall clock set to `wall` milliseconds.
async fn start(dir: &Path, snapshot_log_bytes: u64, wall: u64) -> Node {
    let clock = Arc::new(ManualClock::new(wall));
    let options = NodeOptions {
        id: 1,
        address: "127.0.0.1:1".into(),
        snapshot_log_bytes,
        clock,
    };
    Node::start(dir, options, Some(meta())).await.unwrap()
}

fn alice() -> Actor {
    Actor::Admin("alice".parse().unwrap())
}

/// Returns a command that creates vault number `n`. Its key object is 3000 bytes of 7, which tests can find in the log
/// files.
fn put_vault(n: u64) -> Command {
    let mut id = [0; 16];
    id[8..].copy_from_slice(&n.to_be_bytes());
    Command::PutVault {
        vault: VaultId(id),
        name: format!("v{n}").parse().unwrap(),
        key_object: vec![7; 3000],
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn state_and_request_ids_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), SNAPSHOT_LOG_BYTES, 1_000_000).await;
    let request = RequestId::generate();
    let first = node
        .catalog()
        .propose(alice(), Some(request), put_vault(1))
        .await
        .unwrap();
    assert_eq!(
        first,
        Reply::Put {
            created: true,
            changed: true
        }
    );
    let hash = node.catalog().read().await.unwrap().hash();
    let now = node.catalog().now();
    node.shutdown().await;

    // Restart with the wall clock set back.
    let node = start(dir.path(), SNAPSHOT_LOG_BYTES, 5).await;
    assert!(node.catalog().now() >= now, "catalog time went back");
    let view = node.catalog().read().await.unwrap();
    assert_eq!(view.vaults().unwrap().len(), 1);
    assert_eq!(view.hash().1, hash.1);
    // A retry after a lost reply gets the same reply and has no second effect.
    let again = node
        .catalog()
        .propose(alice(), Some(request), put_vault(1))
        .await
        .unwrap();
    assert_eq!(again, first);
    let other = node
        .catalog()
        .propose(alice(), Some(request), put_vault(2))
        .await
        .unwrap_err();
    assert_eq!(other.kind(), ErrorKind::Conflict);
    assert_eq!(
        node.catalog().view().audit(None, 10).unwrap().items.len(),
        3,
        "two audit records for the founding, and one for the vault"
    );
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_clusters_seed_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    start(dir.path(), SNAPSHOT_LOG_BYTES, 0).await.shutdown().await;
    let options = NodeOptions {
        id: 1,
        address: "127.0.0.1:1".into(),
        snapshot_log_bytes: SNAPSHOT_LOG_BYTES,
        clock: Arc::new(ManualClock::new(0)),
    };
    let other = Meta {
        cluster: ClusterId([6; 16]),
        ..meta()
    };
    let refused = Node::start(dir.path(), options, Some(other)).await.err().unwrap();
    assert_eq!(refused.kind(), ErrorKind::Conflict);
}

#[tokio::test(flavor = "multi_thread")]
async fn log_size_triggers_a_snapshot_and_purge_without_losing_state() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 100_000, 0).await;
    for n in 0..600 {
        node.catalog()
            .propose(Actor::System, None, put_vault(n))
            .await
            .unwrap();
    }
    node.catalog()
        .raft()
        .wait(Some(TIMEOUT))
        .metrics(|metrics| metrics.purged.is_some(), "the log is purged")
        .await
        .unwrap();
    assert!(node.machine().snapshot_index().unwrap().is_some());
    let view = node.catalog().read().await.unwrap();
    let (_, hash) = view.hash();
    drop(view);
    node.shutdown().await;
    // Without the sled database, the catalog is rebuilt from the snapshot and the log.
    std::fs::remove_dir_all(dir.path().join("catalog")).unwrap();
    let node = start(dir.path(), 100_000, 0).await;
    let view = node.catalog().read().await.unwrap();
    assert_eq!(view.vaults().unwrap().len(), 600);
    assert_eq!(view.hash().1, hash);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_are_errors_and_waiters_see_applied_entries() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), SNAPSHOT_LOG_BYTES, 0).await;
    let command = Command::PutSource {
        source: "web1/data".parse().unwrap(),
        document: "{}".into(),
        files: Some(FilesSpec {
            roots: vec!["/srv".into()],
            ..FilesSpec::default()
        }),
        postgres: None,
        limits: holdfast_core::HostLimits::default(),
        policy: crate::model::PolicyChange::Keep,
    };
    let refused = node.catalog().propose(alice(), None, command).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::NotFound);
    let mut changes = node.catalog().subscribe();
    changes.mark_unchanged();
    let (index, _) = node
        .catalog()
        .propose_indexed(alice(), None, put_vault(1))
        .await
        .unwrap();
    node.catalog().wait_applied(index, TIMEOUT).await.unwrap();
    tokio::time::timeout(TIMEOUT, changes.changed())
        .await
        .unwrap()
        .unwrap();
    assert!(node.catalog().view().applied_index() >= index);
    // Concurrent proposals share syncs, and all succeed.
    let tasks: Vec<_> = (10..60)
        .map(|n| {
            let catalog = node.catalog().clone();
            tokio::spawn(async move { catalog.propose(alice(), None, put_vault(n)).await })
        })
        .collect();
    for task in tasks {
        task.await.unwrap().unwrap();
    }
    // The first vault, and the 50 concurrent ones.
    assert_eq!(node.catalog().read().await.unwrap().vaults().unwrap().len(), 51);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cleared_log_contains_no_data_of_old_entries() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), SNAPSHOT_LOG_BYTES, 0).await;
    let propose = |n| node.catalog().propose_indexed(Actor::System, None, put_vault(n));
    let (index, _) = propose(1).await.unwrap();
    let is_in_log = || {
        let segments = std::fs::read_dir(dir.path().join("raft/log")).unwrap();
        segments.into_iter().any(|segment| {
            let bytes = std::fs::read(segment.unwrap().path()).unwrap();
            bytes.windows(3000).any(|window| window == [7; 3000])
        })
    };
    assert!(is_in_log());
    clear_log(node.catalog().raft(), index).await.unwrap();
    node.catalog()
        .raft()
        .wait(Some(TIMEOUT))
        .metrics(
            |metrics| metrics.purged.is_some_and(|last| last.index >= index),
            "the log is purged",
        )
        .await
        .unwrap();
    assert!(!is_in_log());
    propose(2).await.unwrap();
    node.shutdown().await;
    let node = start(dir.path(), SNAPSHOT_LOG_BYTES, 0).await;
    assert_eq!(node.catalog().read().await.unwrap().vaults().unwrap().len(), 2);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_of_the_core_is_a_failure_and_a_shutdown_is_not() {
    for is_panic in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let mut node = start(dir.path(), SNAPSHOT_LOG_BYTES, 0).await;
        // Stop the failure watcher, which would abort this process.
        node.tasks[1].abort();
        let _ = (&mut node.tasks[1]).await;
        let raft = node.catalog().raft();
        if is_panic {
            raft.external_request(|_| panic!("planted")).await.unwrap();
        } else {
            raft.shutdown().await.unwrap();
        }
        assert_eq!(wait_for_failure(raft).await.is_some(), is_panic);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_does_not_wait_for_a_missing_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), SNAPSHOT_LOG_BYTES, 0).await;
    let (index, _) = node
        .catalog()
        .propose_indexed(alice(), None, put_vault(1))
        .await
        .unwrap();
    let raft = node.catalog().raft().clone();
    clear_log(&raft, index).await.unwrap();
    raft.wait(Some(TIMEOUT))
        .metrics(|metrics| metrics.purged.is_some(), "a purge")
        .await
        .unwrap();
    drop(raft);
    node.shutdown().await;
    std::fs::remove_dir_all(dir.path().join("snapshots")).unwrap();

    // Without the placeholder that `defer_snapshot` announces, openraft would build a snapshot before it starts.
    let mut machine = Machine::open(&dir.path().join("catalog"), &dir.path().join("snapshots")).unwrap();
    assert!(machine.defer_snapshot(machine.store().applied().last).unwrap());
    let announced = openraft::storage::RaftStateMachine::get_current_snapshot(&mut machine).await;
    assert!(announced.unwrap().is_some());
    drop(machine);

    let node = start(dir.path(), SNAPSHOT_LOG_BYTES, 0).await;
    assert_eq!(node.catalog().read().await.unwrap().vaults().unwrap().len(), 1);
    let rebuilt = async {
        while node.machine().snapshot_index().unwrap().is_none() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, rebuilt).await.unwrap();
    node.shutdown().await;
}
