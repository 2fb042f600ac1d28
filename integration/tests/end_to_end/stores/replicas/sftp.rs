//! Tests secondary stores on an SSH server, against OpenSSH.
//!
//! The tests need a runtime with worker threads: dropping a server blocks until a task has stopped the store's `ssh`.

use super::*;
use holdfast_core::{ClusterId, PackId, StoreId};
use holdfast_integration::harness::{LockstepProxy, SshServer, TcpProxy, exit_code::INVALID};
use holdfast_store::{Area, DirStore, ObjectName, Owner, SftpStore, Store as _, StoreError, contract};
use std::time::Duration;
use tokio::task::JoinSet;

async fn create(server: &SshServer, port: u16) -> Result<SftpStore, StoreError> {
    let credentials = server.credentials("host", "client");
    SftpStore::open_or_create(&server.location(port, "store"), &credentials, StoreId::generate()).await
}

fn proxy(server: &SshServer, rate: u64) -> (TcpProxy, u16) {
    let proxy = TcpProxy::to(&format!("127.0.0.1:{}", server.port), rate);
    let port = proxy.address().rsplit_once(':').unwrap().1.parse().unwrap();
    (proxy, port)
}

/// Writes packs concurrently, each into its own directory. Each holds its name.
async fn put_packs(store: &SftpStore, count: u8) -> Vec<ObjectName> {
    let mut uploads = JoinSet::new();
    for number in 0..count {
        let store = store.clone();
        uploads.spawn(async move {
            let name = ObjectName::pack(&PackId([number; 32]));
            store.put(&name, name.to_string().into()).await.unwrap();
            name
        });
    }
    uploads.join_all().await
}

fn error_text<T>(outcome: Result<T, StoreError>) -> String {
    outcome.err().expect("an error").to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn sftp_passes_the_store_contract() {
    let server = SshServer::start("");
    let store = create(&server, server.port).await.unwrap();
    store.probe().await.unwrap();
    contract::run(&store).await;
    assert_eq!(fs::read_dir(server.path("store/tmp")).unwrap().count(), 0);

    // The directory is an ordinary store, and can also be addressed relative to the home directory.
    assert_eq!(
        DirStore::open_read_only(&server.path("store")).unwrap().id(),
        store.id()
    );
    let absolute = server.location(server.port, "store");
    let relative = absolute.replace(server.path("store").to_str().unwrap(), "/~/store");
    let reopened = SftpStore::open(&relative, &server.credentials("host_ecdsa", "client")).await;
    assert_eq!(reopened.unwrap().id(), store.id());

    // Writing the owner file removes only those temporary files that are old.
    for (name, age) in [("upload-old", 2 * DAY), ("upload-running", 0)] {
        let file = fs::File::create(server.path("store/tmp").join(name)).unwrap();
        file.set_modified(holdfast_core::now() - Duration::from_secs(age))
            .unwrap();
    }
    let cluster = ClusterId::generate();
    store.set_owner(cluster).await.unwrap();
    assert_eq!(store.owner().await.unwrap(), Owner::Cluster(cluster));
    assert!(
        !server.path("store/tmp/upload-old").exists() && server.path("store/tmp/upload-running").exists()
    );
    fs::write(server.path("store/packs/notes.txt"), "").unwrap();
    assert_eq!(store.strays(10).await.unwrap(), ["packs/notes.txt"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn sftp_writes_and_lists_many_objects_in_few_round_trips() {
    let server = SshServer::start("");
    drop(DirStore::create(&server.path("store"), StoreId::generate()).unwrap());
    let proxy = LockstepProxy::to(server.port);
    let store = create(&server, proxy.port).await.unwrap();

    let before = proxy.round_trips();
    let names = put_packs(&store, 64).await;
    let writes = proxy.round_trips() - before;
    assert!(writes <= 16, "{writes} round trips");

    let before = proxy.round_trips();
    let listed = store.list(Area::Packs, None, 1000).await.unwrap();
    let listing = proxy.round_trips() - before;
    assert!(listing <= 12, "{listing} round trips");
    assert_eq!(listed.len(), names.len());

    // The end of a listing is known, but a new listing finds later objects.
    let (before, last) = (proxy.round_trips(), Some(&listed[63].name));
    assert!(store.list(Area::Packs, last, 1000).await.unwrap().is_empty());
    assert!(proxy.round_trips() - before <= 1);
    put_packs(&store, 65).await;
    assert_eq!(store.list(Area::Packs, last, 1000).await.unwrap().len(), 1);
    assert_eq!(store.list(Area::Packs, None, 1000).await.unwrap().len(), 65);

    let before = proxy.round_trips();
    assert!(!holdfast_store::began_as_export(&store).await.unwrap());
    let reads = proxy.round_trips() - before;
    assert!(reads <= 5, "{reads} round trips");
}

#[tokio::test(flavor = "multi_thread")]
async fn sftp_shares_a_recent_login_only_for_the_same_keys() {
    let server = SshServer::start("");
    server.add_key("other", "");
    let location = server.location(server.port, "second");
    let open = async |host, client| {
        SftpStore::open_or_create(&location, &server.credentials(host, client), StoreId::generate()).await
    };
    let first = create(&server, server.port).await.unwrap();
    let second = open("host", "client").await.unwrap();
    assert_eq!(server.logins(), 1);
    assert!(error_text(open("other", "client").await).contains("not the pinned one"));
    assert!(error_text(open("host", "other").await).contains("authorized_keys"));

    // A test of credentials notices that the key was revoked, although its sessions are still open.
    fs::write(server.path("client.pub"), "").unwrap();
    SftpStore::forget_logins();
    assert!(error_text(open("host", "client").await).contains("authorized_keys"));

    // Each store creates its own directories.
    for store in [first, second] {
        put_packs(&store, 2).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sftp_adapts_to_a_server_that_allows_few_open_files() {
    let server = SshServer::start("");
    server.limit_open_files(32);
    let store = create(&server, server.port).await.unwrap();
    let names = put_packs(&store, 128).await;
    assert_eq!(
        store.list(Area::Packs, None, 1000).await.unwrap().len(),
        names.len()
    );
    for name in names {
        assert_eq!(store.get(&name, 100).await.unwrap(), name.as_str());
    }
    assert_eq!(fs::read_dir(server.path("store/tmp")).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn sftp_writes_to_a_store_that_has_lost_its_empty_directories() {
    let server = SshServer::start("");
    let store = create(&server, server.port).await.unwrap();
    for dir in ["store/tmp", "store/packs"] {
        fs::remove_dir(server.path(dir)).unwrap();
    }
    put_packs(&store, 8).await;
    assert_eq!(objects(&server.path("store")).len(), 8);
}

#[tokio::test(flavor = "multi_thread")]
async fn sftp_refuses_wrong_keys_and_unusable_directories() {
    let server = SshServer::start("");
    server.add_key("other", "");
    server.add_key("encrypted", "a passphrase");
    let open = async |name, host, client| {
        let (location, credentials) = (
            server.location(server.port, name),
            server.credentials(host, client),
        );
        error_text(SftpStore::open_or_create(&location, &credentials, StoreId::generate()).await)
    };
    for (host, client, expected) in [
        ("other", "client", "host key is not the pinned one"),
        ("host", "other", "authorized_keys"),
        ("host", "encrypted", "has a passphrase"),
    ] {
        let error = open("store", host, client).await;
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(server.logins(), 0);
    assert!(!server.path("store").exists());
    assert!(
        open("", "host", "client")
            .await
            .contains("needs an empty directory")
    );
    assert!(
        open("missing/store", "host", "client")
            .await
            .contains("parent directory")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn sftp_acknowledges_nothing_that_the_server_did_not_sync() {
    // The server refuses these requests.
    for request in ["fsync", "write", "rename"] {
        let server = SshServer::start(&format!("-P {request}"));
        drop(DirStore::create(&server.path("store"), StoreId::generate()).unwrap());
        let (store, name) = (
            create(&server, server.port).await.unwrap(),
            ObjectName::pack(&PackId([1; 32])),
        );
        assert!(store.put(&name, "data".into()).await.is_err(), "{request}");
        assert_eq!(store.head(&name).await.unwrap(), None);
        assert_eq!(fs::read_dir(server.path("store/tmp")).unwrap().count(), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sftp_reconnects_and_does_not_mistake_an_unmounted_disk_for_an_empty_store() {
    let server = SshServer::start("");
    let (proxy, port) = proxy(&server, 8 << 20);
    let (store, name) = (
        create(&server, port).await.unwrap(),
        ObjectName::pack(&PackId([1; 32])),
    );
    let body = random_bytes(1, 8 << 20);
    let upload = tokio::spawn({
        let (store, name, body) = (store.clone(), name.clone(), body.clone());
        async move { store.put(&name, body.into()).await }
    });
    wait::until("the upload to start", || {
        (proxy.upstream_bytes() > 1 << 20).then_some(())
    });
    proxy.cut();
    upload.await.unwrap().unwrap();
    assert_eq!(fs::read(server.path("store").join(name.as_str())).unwrap(), body);

    // A cancelled upload leaves no file.
    let temporary_files = || fs::read_dir(server.path("store/tmp")).unwrap().count();
    let (files, sent) = (temporary_files(), proxy.upstream_bytes());
    let upload = tokio::spawn({
        let store = store.clone();
        async move {
            store
                .put(&ObjectName::pack(&PackId([2; 32])), vec![0; 48 << 20].into())
                .await
        }
    });
    wait::until("the upload to start", || {
        (proxy.upstream_bytes() > sent + (1 << 20)).then_some(())
    });
    upload.abort();
    wait::until("the file to be removed", || {
        (temporary_files() == files).then_some(())
    });

    rename(&server.path("store"), &server.path("drawer"));
    fs::create_dir(server.path("store")).unwrap();
    for holds_another_store in [false, true] {
        if holds_another_store {
            drop(DirStore::create(&server.path("store"), StoreId::generate()).unwrap());
        }
        let errors = [
            store.head(&name).await.err(),
            store.get(&name, 10).await.err(),
            store.list(Area::Packs, None, 10).await.err(),
            store.owner().await.err(),
            store.put(&name, "data".into()).await.err(),
            store.delete(&name).await.err(),
        ];
        assert!(
            errors
                .iter()
                .all(|error| matches!(error, Some(StoreError::Offline { .. }))),
            "{errors:?}"
        );
        assert!(objects(&server.path("store")).is_empty());
    }
}

#[test]
fn an_ssh_server_holds_a_copy_that_restores_alone() {
    let (server, mut scenario) = (SshServer::start(""), scenario("sftp"));
    let (location, copy) = (server.location(server.port, "store"), server.path("store"));
    server.add_key("other", "");
    let with_keys = |cluster: &Cluster, command: &[&str], host: &str| {
        let keys = [server.path(&format!("{host}.pub")), server.path("client")];
        let [host_key, ssh_key] = keys.each_ref().map(|path| path.to_str().unwrap());
        cluster.ctl([command, &["--host-key", host_key, "--ssh-key", ssh_key]].concat())
    };
    let add = ["store", "add", "nas", &location, "--site", "standby"];
    let cluster = &scenario.cluster;
    assert!(
        cluster
            .ctl(add)
            .expect_code(INVALID)
            .stderr
            .contains("--host-key")
    );
    assert!(
        with_keys(cluster, &add, "other")
            .stderr
            .contains("not the pinned one")
    );
    let _ = with_keys(cluster, &[&add[..], &["--dry-run"]].concat(), "host").ok();
    // The login of the dry run does not vouch for a key that has been revoked since.
    let authorized = fs::read(server.path("client.pub")).unwrap();
    fs::write(server.path("client.pub"), "").unwrap();
    let refused = with_keys(cluster, &add, "host").stderr;
    assert!(refused.contains("authorized_keys"), "{refused}");
    fs::write(server.path("client.pub"), authorized).unwrap();
    assert!(!copy.exists());
    let _ = with_keys(cluster, &add, "host").ok();
    // Credentials that fail the test do not replace the stored ones.
    assert_ne!(
        with_keys(cluster, &["store", "credentials", "nas"], "other").code,
        0
    );
    let _ = with_keys(cluster, &["store", "credentials", "nas"], "host_ecdsa").ok();
    // A new private key keeps the pinned host key.
    let client = server.path("client");
    let _ = cluster
        .ctl([
            "store",
            "credentials",
            "nas",
            "--ssh-key",
            client.to_str().unwrap(),
        ])
        .ok();
    let settings = store_row(cluster, "nas")["settings"].to_string();
    assert!(
        settings.contains("ecdsa") && !settings.contains("PRIVATE"),
        "{settings}"
    );

    set_policy(&scenario, "after: [standby]");
    let first = scenario.backup();
    restart(&mut scenario.cluster);
    scenario.cluster.wait_connected("web1");
    scenario.change();
    let second = scenario.backup();
    let cluster = &scenario.cluster;
    assert_eq!(objects(&copy), objects(&cluster.store_dir()));

    // Damage on the server is found and repaired.
    let pack = objects(&copy).remove(0);
    flip_byte(&copy.join(&pack), 50);
    let _ = cluster.ctl(["verify", "--read-data"]);
    let intact = fs::read(cluster.store_dir().join(&pack)).unwrap();
    wait::until("the repair", || {
        (fs::read(copy.join(&pack)).unwrap() == intact).then_some(())
    });
    wait_for_state(cluster, "nas", "ok");

    let key = fs::read_to_string(server.path("client")).unwrap();
    let shown =
        cluster.ctl(["get", "stores", "-o", "json"]).ok().text() + &cluster.controller().lines().concat();
    assert!(!shown.contains(key.lines().nth(3).unwrap()));

    scenario.cluster.kill_controller();
    let credentials = server.credentials("host", "client");
    let from = [&location, "--credentials", credentials.to_str().unwrap()];
    let _ = recover(&scenario.cluster, &from, &["--list"]).ok();
    assert_recovers(&scenario, &from, &first);
    assert_recovers(&scenario, &from, &second);
}
