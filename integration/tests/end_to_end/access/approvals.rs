//! Two-person approval: what needs it, who can give it, and that it works once across a failover.

use super::{DENIED, FOREIGN, OWN, admin, as_user, assert_stream_ends, create_user, start};
use holdfast_integration::harness::{Cluster, Members, Options, Output, source_document};
use std::fs;

/// Requires exit code 14, and returns the ID of the request.
fn requested(output: Output) -> String {
    let output = output.expect_code(14);
    let (_, rest) = output
        .stderr
        .split_once("holdfastctl approve ")
        .expect(&output.stderr);
    rest.chars().take_while(char::is_ascii_digit).collect()
}

/// Runs a command of the first administrator with bob's approval.
fn approved(cluster: &Cluster, line: &str) {
    let id = requested(admin(cluster, line));
    let _ = as_user(cluster, "bob", &format!("approve {id} --yes")).ok();
    let _ = admin(cluster, line).ok();
}

pub(super) fn every_destructive_command_needs_approval(cluster: &Cluster) {
    let apply = |name: &str, document: String| {
        fs::write(cluster.dir().join(name), document).unwrap();
        format!("apply -f {name}")
    };
    let policy = |daily: u32| format!("kind: Policy\nname: keep\nkeep: {{daily: {daily}}}\n");
    let source = |name: &str, policy: &str| {
        format!(
            "{}policy: {policy}\n",
            source_document(name, &cluster.dir().join("own-data"), &[])
        )
    };
    let store = |more: &str| {
        let location = cluster.dir().join("second-store");
        fs::create_dir_all(&location).unwrap();
        format!("kind: Store\nname: second\nsite: second\nlocation: {location:?}\n{more}")
    };
    let snapshots = cluster.snapshots(OWN);
    let (held, other) = (&snapshots[0], &snapshots[1]);
    let _ = admin(cluster, "approve --enable").ok();
    let restore = format!(
        "restore {OWN} --agent own --to {}/agent-restores/approved",
        cluster.dir().display()
    );
    for harmless in [
        apply("new.yaml", policy(7)),
        apply("longer.yaml", policy(9)),
        apply("source.yaml", source("own/empty", "keep")),
        apply("store.yaml", store("")),
        format!("snapshot hold {held} --reason audit"),
        format!("{restore} --dry-run"),
        "gc --ignore-undo-period --dry-run".into(),
        "user revoke reader".into(),
    ] {
        let _ = admin(cluster, &harmless).ok();
    }
    for destructive in [
        format!("snapshot delete {other}"),
        format!("snapshot release {held}"),
        format!("snapshot hold {held} --reason audit --until 2099-01-01T00:00:00Z"),
        "delete source own/empty".into(),
        "delete agent foreign".into(),
        "token create foreign --replace".into(),
        "delete store second".into(),
        "store prune second --yes".into(),
        "store claim second".into(),
        format!("takeover --from {} --kit kit.txt", cluster.store_dir().display()),
        apply("changed.yaml", store("removable: true\n")),
        "gc --ignore-undo-period".into(),
        "gc --discard-unknown".into(),
        "retention resume".into(),
        "cluster remove ctl1".into(),
        apply("shorter.yaml", policy(8)),
        apply("assigned.yaml", source(OWN, "keep")),
        apply(
            "standard.yaml",
            "kind: Policy\nname: standard\nkeep: {daily: 1}\n".into(),
        ),
        restore.clone(),
        "user create puppet --role admin --out puppet".into(),
        "approve --disable".into(),
    ] {
        requested(admin(cluster, &destructive));
    }
    assert_eq!(cluster.snapshots(OWN), snapshots);
    assert!(!cluster.dir().join("agent-restores/approved").exists());

    // An approval covers neither other parameters nor another requester.
    let id = requested(admin(cluster, &restore));
    let shown = as_user(cluster, "bob", &format!("approve {id}")).ok().text();
    assert!(
        shown.contains(held) && shown.contains("\"in_place\": false"),
        "{shown}"
    );
    let _ = as_user(cluster, "bob", &format!("approve {id} --yes")).ok();
    assert_ne!(requested(admin(cluster, &format!("{restore} --in-place"))), id);
    let of_operator = requested(as_user(cluster, "own-operator", &restore));
    let listed = as_user(cluster, "own-operator", "approve -o name").ok().text();
    assert_eq!(listed.trim(), of_operator);
    let _ = admin(cluster, &restore).ok();
    let again = requested(admin(cluster, &restore));
    let _ = as_user(cluster, "bob", &format!("approve {again} --reject")).ok();
    let _ = as_user(cluster, "bob", &format!("approve {again} --yes")).expect_code(10);

    approved(cluster, "gc --ignore-undo-period");
    requested(admin(cluster, "gc --ignore-undo-period"));

    // Neither directly, nor through a new user, nor for that user.
    approved(cluster, "user create puppet --role admin --out puppet");
    let own = requested(admin(cluster, "approve --disable"));
    let _ = admin(cluster, &format!("approve {own} --yes")).expect_code(DENIED);
    let _ = as_user(cluster, "puppet", &format!("approve {own} --yes")).expect_code(DENIED);
    let of_puppet = requested(as_user(cluster, "puppet", "approve --disable"));
    let _ = admin(cluster, &format!("approve {of_puppet} --yes")).expect_code(DENIED);

    // The way out when the second person is gone.
    let renew = format!(
        "admin renew --kit kit.txt --address {} --admin rescue",
        cluster.address()
    );
    let _ = as_user(cluster, "rescue", &renew).ok();
    let _ = as_user(cluster, "rescue", &format!("approve {own} --yes")).ok();
    let _ = admin(cluster, "approve --disable").ok();
    let _ = admin(cluster, &format!("snapshot delete {other}")).ok();
}

#[test]
fn approvals_and_revocations_survive_a_failover() {
    let mut cluster = start(Options::default());
    cluster.kill_agent("own");
    let mut members = Members::three(&mut cluster);
    let cluster = &cluster;
    let _ = admin(cluster, "approve --enable").expect_code(11);
    create_user(cluster, "bob", "--role admin");
    create_user(cluster, "gone", "--role viewer");
    let _ = admin(cluster, "approve --enable").ok();
    let snapshot = cluster.snapshots(FOREIGN).remove(0);
    let delete = format!("snapshot delete {snapshot}");
    let id = requested(admin(cluster, &delete));
    let _ = as_user(cluster, "bob", &format!("approve {id} --yes")).ok();

    let (leader, job) = (cluster.wait_in_sync(), cluster.start_backup(OWN));
    let follower = &members.all[&members.except(&leader)[0]].address;
    assert_stream_ends(cluster, follower, "gone", &job, || {
        let _ = admin(cluster, "user revoke gone").ok();
    });

    let leader = cluster.wait_in_sync();
    members.all.get_mut(&leader).unwrap().process = None;
    cluster.wait_for_members("led by another member", |rows| {
        rows.iter()
            .any(|row| row["role"] == "leader" && row["name"] != leader.as_str())
    });
    let _ = as_user(cluster, "gone", "status").expect_code(DENIED);
    let _ = admin(cluster, &delete).ok();
    assert_eq!(cluster.snapshots(FOREIGN), [""; 0]);
    let _ = admin(cluster, &format!("snapshot undelete {snapshot}")).ok();
    assert_ne!(requested(admin(cluster, &delete)), id);
    assert_eq!(cluster.snapshots(FOREIGN), [snapshot]);
}
