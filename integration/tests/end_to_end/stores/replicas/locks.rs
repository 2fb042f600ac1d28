//! Tests S3 Object Lock: a protected snapshot restores even if objects were deleted or overwritten with the
//! controller's credentials.

use super::{buckets::bucket_document, *};
use holdfast_integration::harness::ObjectServer;
use holdfast_store::{BucketStore, Store as _};
use std::process::Command;

/// Sends a signed request to the test's bucket and returns the response body.
fn request(server: &ObjectServer, method: &str, path: &str) -> String {
    request_with(server, method, path, &[])
}

fn request_with(server: &ObjectServer, method: &str, path: &str, headers: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args([
        "-s",
        "--noproxy",
        "*",
        "--aws-sigv4",
        "aws:amz:us-east-1:s3",
        "-H",
        "x-amz-content-sha256: UNSIGNED-PAYLOAD",
    ])
    .args(["-u", &format!("tester:{}", ObjectServer::SECRET), "-X", method])
    .arg(format!("http://127.0.0.1:{}/backups{path}", server.port));
    curl.args(headers.iter().flat_map(|header| ["-H", header]));
    if method == "PUT" {
        curl.args(["-H", "content-type: text/plain", "-d", "garbage"]);
    }
    Output::of(curl).ok().text()
}

/// Deletes and overwrites every object version, as far as the credentials allow. With `locks_garbage`, also writes a
/// locked version with garbage content.
fn delete_and_overwrite(server: &ObjectServer, locks_garbage: bool) {
    for (number, version) in request(server, "GET", "?versions=")
        .split("<Version>")
        .skip(1)
        .enumerate()
    {
        let field = |tag| version.split_once(tag).unwrap().1.split_once('<').unwrap().0;
        let path = format!("/{}", field("<Key>"));
        request(
            server,
            "DELETE",
            &format!("{path}?versionId={}", field("<VersionId>")),
        );
        request(server, ["PUT", "DELETE"][number % 2], &path);
        // These headers lock the garbage version and, on MinIO, make it appear older than the genuine version.
        let locked = [
            "content-md5: yOjfiVwsrhZrrQJ/3xUzWw==",
            "x-amz-object-lock-mode: COMPLIANCE",
            "x-amz-object-lock-retain-until-date: 2099-01-01T00:00:00Z",
            "x-minio-source-mtime: 2020-01-01T00:00:00Z",
        ];
        if locks_garbage {
            assert_eq!(request_with(server, "PUT", &path, &locked), "");
        }
    }
}

fn in_a_month() -> String {
    let mut date = Command::new("date");
    date.args(["-u", "-d", "30 days", "+%FT%TZ"]);
    Output::of(date).ok().text().trim().into()
}

#[test]
fn a_protected_snapshot_outlives_deletion_and_overwriting() {
    let (server, mut scenario) = (ObjectServer::s3(), scenario("locks"));
    let (location, credentials) = (
        server.location("prod"),
        server.credentials(server.port, ObjectServer::SECRET),
    );
    // The next snapshot reuses this snapshot's packs.
    scenario.backup();
    scenario.change();
    let protected = scenario.backup();
    let until = in_a_month();
    let protect = ["snapshot", "protect", &protected, "--until", &until, "--yes"];
    let cluster = &scenario.cluster;
    assert!(cluster.ctl(protect).stderr.contains("object_lock: true"));
    cluster.apply(&(bucket_document(&location, &credentials) + "object_lock: true\n"));
    set_policy(&scenario, "sites: [standby]");
    // Without `--yes`, the command only asks for confirmation.
    assert!(cluster.ctl(&protect[..5]).stderr.contains("--yes"));
    for _ in 0..2 {
        let _ = cluster.ctl(protect).ok();
    }
    assert!(
        cluster
            .ctl(["snapshot", "delete", &protected])
            .stderr
            .contains("locked in")
    );
    scenario.change();
    let later = scenario.backup();
    wait_for_state(&scenario.cluster, "cloud", "ok");
    scenario.cluster.kill_controller();

    delete_and_overwrite(&server, false);
    let from = [
        &location,
        "--credentials",
        credentials.to_str().unwrap(),
        "--locked",
    ];
    assert_ne!(recover(&scenario.cluster, &from[..3], &["--list"]).code, 0);
    let listed = recover(&scenario.cluster, &from, &["--list"]).text();
    assert!(
        listed.contains(&protected) && !listed.contains(&later),
        "{listed}"
    );
    assert_recovers(&scenario, &from, &protected);
}

#[test]
fn lock_for_locks_every_backup_and_renews_at_half_time() {
    let (server, mut scenario) = (ObjectServer::s3(), scenario("lock_for"));
    let (location, credentials) = (
        server.location("prod"),
        server.credentials(server.port, ObjectServer::SECRET),
    );
    let document = bucket_document(&location, &credentials) + "object_lock: true\n";
    scenario.cluster.apply(&document);
    set_policy(&scenario, "sites: [standby]");
    let earlier_snapshot = scenario.backup();
    let cluster = &scenario.cluster;
    assert!(wait_for_state(cluster, "cloud", "ok")["locked_until"].is_null());
    assert!(
        try_apply(cluster, &format!("{document}lock_for: 3000d\n"))
            .stderr
            .contains("366d")
    );
    cluster.apply(&format!("{document}lock_for: 30d\n"));
    let recorded_lock = || {
        store_row(cluster, "cloud")["locked_until"]
            .as_str()
            .map(str::to_owned)
    };
    let pack = objects(&cluster.store_dir()).remove(0);
    let lock_at_service = || {
        let answer = request(&server, "GET", &format!("/prod/{}?retention=", pack.display()));
        answer
            .split_once("<RetainUntilDate>")
            .map(|(_, date)| date[..19].to_owned())
    };
    let first = wait::until("the locks", recorded_lock);
    let first_lock_at_service = lock_at_service();
    assert!(!status(cluster).contains("offline copy"));

    set_clock(cluster, 16 * DAY);
    let renewed = wait::until("the renewal", || recorded_lock().filter(|until| *until > first));

    assert!(lock_at_service() > first_lock_at_service);
    assert!(
        lock_at_service().unwrap()[..10] < renewed[..10],
        "locks must use the service's clock"
    );

    scenario.change();
    let later_snapshot = scenario.backup();
    wait_for_state(&scenario.cluster, "cloud", "ok");
    scenario.cluster.kill_controller();
    delete_and_overwrite(&server, true);
    let from = [
        &location,
        "--credentials",
        credentials.to_str().unwrap(),
        "--locked",
    ];
    let _ = recover(&scenario.cluster, &from, &["--list"]).ok();
    assert_recovers(&scenario, &from, &earlier_snapshot);
    assert_recovers(&scenario, &from, &later_snapshot);
    let verify_audit = ["audit", "verify", "--kit", "kit.txt", "--from"];
    let _ = scenario.cluster.ctl(verify_audit.iter().chain(&from)).ok();
}

#[test]
fn locks_that_remain_at_the_previous_service_are_not_counted() {
    let (old_server, new_server, mut scenario) = (ObjectServer::s3(), ObjectServer::s3(), scenario("moved"));
    let location = old_server.location("prod");
    let [credentials, new_credentials] =
        [&old_server, &new_server].map(|server| server.credentials(server.port, ObjectServer::SECRET));
    scenario
        .cluster
        .apply(&(bucket_document(&location, &credentials) + "object_lock: true\nlock_for: 2d\n"));
    set_policy(&scenario, "sites: [standby]");
    let (id, until) = (scenario.backup(), in_a_month());
    let cluster = &mut scenario.cluster;
    let protect = ["snapshot", "protect", &id, "--until", &until, "--yes"];
    let _ = cluster.ctl(protect).ok();
    wait::until("the locks", || {
        store_row(cluster, "cloud")["locked_until"].as_str().map(drop)
    });
    cluster.kill_controller();

    // Move the store to another service. The objects are copied, but their locks are not.
    let names = objects(&cluster.store_dir());
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let from = BucketStore::open(&location, &credentials).await.unwrap();
        let to = BucketStore::open_or_create(&location, &new_credentials, from.id(), true)
            .await
            .unwrap();
        for name in names.iter().map(|name| name.to_str().unwrap().parse().unwrap()) {
            to.put(&name, from.get(&name, 1 << 26).await.unwrap())
                .await
                .unwrap();
        }
    });
    fs::copy(new_credentials, credentials).unwrap();
    cluster.start_controller(None);
    cluster.wait_ready();
    let lock = format!("/prod/{}?retention=", names[0].display());
    wait::until("new locks", || {
        request(&new_server, "GET", &lock)
            .contains("COMPLIANCE")
            .then_some(())
    });
    let warns = || status(cluster).contains("is not locked until");
    wait::until("the warning", || warns().then_some(()));
    let _ = cluster.ctl(protect).ok();
    wait::until("the warning to clear", || (!warns()).then_some(()));
}
