//! Tests Azure immutability and locks of several years, against a mock of an Azure container.

use super::{buckets::bucket_document, *};
use holdfast_core::StoreId;
use holdfast_integration::harness::{ImmutableContainer, ObjectServer};
use holdfast_store::{BucketStore, CredentialSource, ObjectName, Store as _, contract};
use std::os::unix::fs::PermissionsExt as _;

const LOCATION: &str = "azure://backups/prod";

fn credentials(container: &ImmutableContainer) -> String {
    let (port, key) = (container.port, ObjectServer::SECRET);
    format!("endpoint = 'http://127.0.0.1:{port}/tester'\naccount = 'tester'\nkey = '{key}'\n")
}

/// The number of days for which the first version of a blob is locked, rounded to the nearest day.
fn locked_days(container: &ImmutableContainer, name: &str) -> Option<u64> {
    let policy = container.blobs.lock().unwrap().versions[&format!("prod/{name}")][0].policy;
    let (_, until) = policy.filter(|(is_locked, _)| *is_locked)?;
    let seconds = until
        .duration_since(jiff::Timestamp::try_from(holdfast_core::now()).unwrap())
        .as_secs()
        .unsigned_abs();
    Some((seconds + DAY / 2) / DAY)
}

#[tokio::test]
async fn a_locking_azure_store_keeps_the_contract_and_every_version() {
    let container = ImmutableContainer::start();
    let source = CredentialSource::Text(credentials(&container).into());
    container.blobs.lock().unwrap().is_mutable = true;
    let create =
        async || BucketStore::open_or_create(LOCATION, source.clone(), StoreId::generate(), true).await;
    assert!(create().await.err().unwrap().to_string().contains("--enable-vlw"));
    assert!(container.blobs.lock().unwrap().versions.is_empty());
    container.blobs.lock().unwrap().is_mutable = false;
    create().await.unwrap();

    let period = Some(1000 * DAY * 1000);
    let store = BucketStore::open_locking(LOCATION, source.clone(), period)
        .await
        .unwrap();
    contract::run(&store).await;
    container.blobs.lock().unwrap().ignores_mode_of_uploads = true;
    for (name, days) in [
        (ObjectName::audit([9; 32]), 1000),
        (ObjectName::catalog([9; 16]), 366),
    ] {
        store.put(&name, "locked".into()).await.unwrap();
        store.delete(&name).await.unwrap();
        assert_eq!(store.head(&name).await.unwrap(), None);
        assert_eq!(locked_days(&container, name.as_str()), Some(days));
        let versions = BucketStore::open_versions(LOCATION, source.clone())
            .await
            .unwrap();
        assert_eq!(versions.version_count(&name), 1);
        assert_eq!(versions.get(&name, 10).await.unwrap(), "locked");
    }
}

#[test]
fn backups_in_azure_are_locked_for_seven_years_and_outlive_deletion() {
    let (container, mut scenario) = (ImmutableContainer::start(), scenario("immutability"));
    let file = scenario.cluster.dir().join("azure.toml");
    fs::write(&file, credentials(&container)).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    let document = bucket_document(LOCATION, &file) + "object_lock: true\n";
    scenario.cluster.apply(&document);
    set_policy(&scenario, "sites: [standby]");
    // This snapshot is locked by the first renewal, and the next one by its upload.
    let earlier = scenario.backup();
    let cluster = &scenario.cluster;
    wait_for_state(cluster, "cloud", "ok");
    assert!(
        try_apply(cluster, &format!("{document}lock_for: 8y\n"))
            .stderr
            .contains("7y")
    );
    cluster.apply(&format!("{document}lock_for: 7y\n"));
    wait::until("the locks", || {
        store_row(cluster, "cloud")["locked_until"].as_str().map(drop)
    });
    scenario.change();
    let later = scenario.backup();
    wait_for_state(&scenario.cluster, "cloud", "ok");
    scenario.cluster.kill_controller();
    for name in objects(&scenario.cluster.store_dir()) {
        assert_eq!(
            locked_days(&container, name.to_str().unwrap()),
            Some(2557),
            "{name:?}"
        );
    }

    container.blobs.lock().unwrap().delete_and_overwrite();
    let from = [LOCATION, "--credentials", file.to_str().unwrap(), "--locked"];
    assert_ne!(recover(&scenario.cluster, &from[..3], &["--list"]).code, 0);
    let _ = recover(&scenario.cluster, &from, &["--list"]).ok();
    assert_recovers(&scenario, &from, &earlier);
    assert_recovers(&scenario, &from, &later);
}
