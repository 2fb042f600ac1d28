//! What was protected restores, whatever was deleted or overwritten with the controller's keys.

use super::{buckets::bucket_document, *};
use holdfast_integration::harness::ObjectServer;
use std::process::Command;

/// A signed request to the test's own bucket, and its answer.
fn request(server: &ObjectServer, method: &str, path: &str) -> String {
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
    if method == "PUT" {
        curl.args(["-H", "content-type: text/plain", "-d", "garbage"]);
    }
    Output::of(curl).ok().text()
}

#[test]
fn a_protected_snapshot_outlives_deletion_and_overwriting() {
    let (server, mut scenario) = (ObjectServer::s3(), scenario("locks"));
    let (location, credentials) = (
        server.location("prod"),
        server.credentials(server.port, ObjectServer::SECRET),
    );
    // The next one relies on its packs.
    scenario.backup();
    scenario.change();
    let protected = scenario.backup();
    let mut date = Command::new("date");
    date.args(["-u", "-d", "30 days", "+%FT%TZ"]);
    let until = Output::of(date).ok().text();
    let protect = [
        "snapshot",
        "protect",
        &protected,
        "--until",
        until.trim(),
        "--yes",
    ];
    let cluster = &scenario.cluster;
    assert!(cluster.ctl(protect).stderr.contains("object_lock: true"));
    cluster.apply(&(bucket_document(&location, &credentials) + "object_lock: true\n"));
    set_policy(&scenario, "sites: [standby]");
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
    wait_for(&scenario.cluster, "cloud", "ok");
    scenario.cluster.kill_controller();

    for (number, version) in request(&server, "GET", "?versions=")
        .split("<Version>")
        .skip(1)
        .enumerate()
    {
        let field = |tag| version.split_once(tag).unwrap().1.split_once('<').unwrap().0;
        let path = format!("/{}", field("<Key>"));
        request(
            &server,
            "DELETE",
            &format!("{path}?versionId={}", field("<VersionId>")),
        );
        request(&server, ["PUT", "DELETE"][number % 2], &path);
    }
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
