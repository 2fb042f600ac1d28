//! Tests users' configuration directories and keys, and the revocation and expiry of their access.

use super::{FOREIGN, OWN, admin, as_user, assert_stream_ends, create_user};
use holdfast_integration::harness::{
    Cluster, entries,
    exit_code::{DENIED, INVALID, NOT_FOUND},
    restored_root,
};
use std::{fs, process::Command};

fn restored_file(cluster: &Cluster, target: &str) -> String {
    let root = restored_root(&cluster.dir().join(target), &cluster.dir().join("own-data"));
    fs::read_to_string(root.join("file")).unwrap()
}

pub(super) fn keys_are_granted_only_on_request(cluster: &Cluster) {
    let names = |dir: &str| {
        let paths = entries(&cluster.dir().join(dir));
        let mut names: Vec<_> = paths
            .iter()
            .map(|path| path.file_name().unwrap().to_str().unwrap().to_owned())
            .collect();
        names.sort();
        names
    };
    assert_eq!(
        names("all-operator"),
        ["ca.crt", "context.toml", "keyring", "user.crt", "user.key"]
    );
    assert_eq!(names("all-operator/keyring"), [""; 0]);
    let _ = as_user(cluster, "own-operator", &format!("backup run {OWN} --wait")).ok();
    let refused = as_user(cluster, "own-operator", &format!("restore {OWN} --to local")).expect_code(DENIED);
    assert!(refused.stderr.contains("--keys"), "{}", refused.stderr);
    for line in ["find file".to_owned(), format!("ls {OWN}")] {
        let refused = as_user(cluster, "own-viewer", &line).expect_code(DENIED);
        assert!(refused.stderr.contains("role operator"), "{}", refused.stderr);
    }
    let target = cluster.dir().join("agent-restores/keyless");
    let on_agent = format!("restore {OWN} --agent own --to {}", target.display());
    fs::create_dir_all(target.parent().unwrap()).unwrap();
    let _ = as_user(cluster, "own-operator", &on_agent).ok();
    assert_eq!(restored_file(cluster, "agent-restores/keyless"), "own");

    create_user(cluster, "reader", "--role operator --vault own --keys");
    let keys = names("reader/keyring");
    assert_eq!(
        keys.iter().filter(|name| name.ends_with(".key")).count(),
        1,
        "{keys:?}"
    );
    let _ = as_user(cluster, "reader", &format!("restore {OWN} --to local")).ok();
    assert_eq!(restored_file(cluster, "local"), "own");
    let _ = as_user(cluster, "reader", "find file").ok();
    let _ = as_user(cluster, "reader", &format!("restore {FOREIGN} --to other")).expect_code(NOT_FOUND);

    let audit = admin(cluster, "audit -o json").ok().rows();
    let is_recorded = |record: &serde_json::Value| {
        record["actor"] == "user/own-operator" && record["action"] == "restore.run"
    };
    assert!(audit.iter().any(is_recorded), "{audit:?}");
}

pub(super) fn second_admin_cannot_create_what_the_kit_cannot_recover(cluster: &Cluster) {
    create_user(cluster, "bob", "--role admin --keys");
    let refused = as_user(cluster, "bob", "token create new").expect_code(DENIED);
    assert!(refused.stderr.contains("recovery kit"), "{}", refused.stderr);
    let _ = as_user(cluster, "bob", "token create new --vault own").ok();
    let _ = as_user(cluster, "bob", "admin renew --kit kit.txt").expect_code(INVALID);
}

pub(super) fn revoked_and_expired_users_stay_out(cluster: &mut Cluster) {
    // With its agent offline, the job never finishes.
    cluster.kill_agent("own");
    let job = cluster.start_backup(OWN);
    let address = cluster.address().to_owned();
    let (state, saved) = (cluster.data_dir(), cluster.dir().join("saved"));
    cluster.stop_controller();
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([&state, &saved])
            .status()
            .unwrap()
            .success()
    );
    cluster.start_controller(None);
    cluster.wait_ready();

    assert_stream_ends(cluster, &address, "all-viewer", &job, || {
        let _ = admin(cluster, "user revoke all-viewer").ok();
    });
    let _ = admin(cluster, "user create all-viewer --role viewer --out successor").ok();
    let _ = as_user(cluster, "successor", "status").ok();
    let refused = as_user(cluster, "all-viewer", "status").expect_code(DENIED);
    assert!(refused.stderr.contains("revoked"), "{}", refused.stderr);

    // Roll the catalog back to before the revocation. `doctor` runs first because it waits for the catalog backup.
    let _ = cluster.ctl(["doctor"]);
    cluster.stop_controller();
    fs::remove_dir_all(&state).unwrap();
    rustix::fs::rename(&saved, &state).unwrap();
    cluster.start_controller(None);
    cluster.wait_ready();
    let _ = as_user(cluster, "all-viewer", "status").expect_code(DENIED);
    let status = admin(cluster, "status -o json").ok().text();
    assert!(
        status.contains("All users were revoked, and the two-person approval setting"),
        "{status}"
    );
    assert!(
        admin(cluster, "audit -o json")
            .ok()
            .text()
            .contains("all users revoked")
    );

    create_user(cluster, "brief", "--role viewer --expires 30m");
    // 1900 seconds is just past the user's 30 minutes.
    assert_stream_ends(cluster, &address, "brief", &job, || cluster.set_clock_ahead(1900));
    let _ = as_user(cluster, "brief", "status").expect_code(DENIED);
    let users = admin(cluster, "user list -o json").ok().rows();
    let brief = users.iter().find(|user| user["name"] == "brief").unwrap();
    assert_eq!(brief["state"], "expired");

    // The controller keeps its identity, but its catalog is rebuilt from the catalog backup.
    cluster.stop_controller();
    fs::remove_dir_all(&state).unwrap();
    cluster.start_controller(None);
    cluster.wait_ready();
    let _ = admin(
        cluster,
        &format!("takeover --from {} --kit kit.txt", cluster.store_dir().display()),
    )
    .ok();
    let _ = admin(cluster, "user create all-viewer --role viewer --out rebuilt").ok();
    let _ = as_user(cluster, "rebuilt", "get sources").ok();
    for old in ["all-viewer", "successor", "bob"] {
        let _ = as_user(cluster, old, "status").expect_code(DENIED);
    }
}
