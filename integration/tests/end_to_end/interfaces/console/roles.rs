//! The console acts with its user's rights: it shows what they may see, and explains what they may not do.

use holdfast_integration::harness::{
    Cluster,
    console::{Console, change_role},
    exit_code::APPROVAL_NEEDED,
};
use std::fs;

#[test]
fn pages_follow_the_role_and_a_second_person_approves() {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("data");
    fs::create_dir(&root).unwrap();
    fs::write(root.join("file"), "content").unwrap();
    for host in ["web1", "hidden1"] {
        cluster.add_agent(host, &[&root]);
        cluster.apply_source(&format!("{host}/data"), &root);
    }
    let _ = cluster.backup("web1/data").ok();
    let viewer = Console::start_for_new_user(&cluster, "vera", &["--role", "viewer", "--vault", "web1"]);
    let second = Console::start_for_new_user(&cluster, "bob", &["--role", "admin"]);

    for path in ["/", "/source?source=web1/data", "/jobs", "/hosts"] {
        let response = viewer.get(path).expect(200).shows(&["web1"]);
        assert!(!response.html().contains("hidden1"), "{path}");
        for action in [
            "/restore?",
            "/files",
            "/settings/",
            "/hosts/",
            "/channels",
            "/audit",
        ] {
            let target = format!("{}{action}", viewer.base);
            let is_offered = response.links().iter().any(|link| link.starts_with(&target));
            assert!(!is_offered, "{path} offers {action}");
        }
        assert!(!response.text().contains("Back up now"), "{path}");
    }
    let restores = viewer.get("/restores").shows(&["Your role cannot restore"]);
    assert!(!restores.html().contains("hidden1"));
    let infrastructure = viewer.get("/cluster").shows(&["Background tasks Not permitted"]);
    assert!(!infrastructure.html().contains("hidden1"));
    let _ = viewer.get("/channels").expect(403).shows(&["Not permitted"]);
    let _ = viewer.get("/source?source=hidden1/data").expect(404);
    let _ = viewer.get("/audit").expect(403).shows(&["Not permitted"]);
    let _ = viewer
        .post("/backup", &[("source", "web1/data")])
        .expect(403)
        .shows(&["Not permitted"]);

    a_changed_role_takes_effect(&cluster);

    // `first` belongs to the administrator who requests the deletion, and `second` to another administrator. Exit code
    // 14 means that a second person must approve.
    let first = Console::start(&cluster);
    let _ = first
        .get("/approvals")
        .expect(200)
        .shows(&["Two-person approval is disabled"]);
    let _ = cluster.ctl(["approve", "--enable"]).ok();
    let snapshot = cluster.snapshots("web1/data").remove(0);
    let delete = || cluster.ctl(["snapshot", "delete", &snapshot]);
    let decide = |console: &Console, approve: &str| {
        let id = console
            .get("/approvals")
            .shows(&["snapshot.delete", &snapshot])
            .field("id");
        console.post("/approvals/decide", &[("id", &id), ("approve", approve)])
    };
    let _ = delete().expect_code(APPROVAL_NEEDED);
    let _ = first
        .get("/approvals")
        .shows(&["Another administrator must approve"]);
    let _ = decide(&first, "true").expect(403);
    let _ = second
        .follow(decide(&second, "false"))
        .shows(&["No open requests"]);
    let rejected = "was rejected by user/bob: snapshot.delete";
    for path in ["/", "/approvals"] {
        let _ = first.get(path).shows(&[rejected]);
        assert!(!second.get(path).text().contains(rejected), "{path}");
    }
    assert!(cluster.ctl(["approve"]).ok().stderr.contains(rejected));
    let _ = delete().expect_code(APPROVAL_NEEDED);
    let _ = second.follow(decide(&second, "true")).shows(&["Approved by"]);
    let _ = delete().ok();

    let _ = cluster.ctl(["user", "revoke", "vera"]).ok();
    let response = viewer.get("/");
    assert!(
        response.status >= 400 && !response.html().contains("web1"),
        "{}",
        response.text()
    );
}

fn a_changed_role_takes_effect(cluster: &Cluster) {
    let console = Console::start_for_new_user(cluster, "otto", &["--role", "viewer"]);
    let is_offered = || {
        let page = console.get("/source?source=web1/data").expect(200);
        page.text().contains("Back up now")
    };
    assert!(!is_offered());
    change_role(cluster, "otto", "operator");
    assert!(is_offered());
    change_role(cluster, "otto", "auditor");
    assert!(!is_offered());
    let _ = console.get("/audit").expect(200);
}
