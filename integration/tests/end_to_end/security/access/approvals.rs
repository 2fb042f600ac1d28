//! Tests two-person approval: which commands need it, who can give it, and that an approval survives a failover but can
//! be used only once.

use super::{FOREIGN, OWN, admin, as_user, assert_stream_ends, create_user, start};
use holdfast_integration::harness::{
    Cluster, Members, Options, Output,
    exit_code::{APPROVAL_NEEDED, CONFLICT, DENIED, INVALID, NOT_FOUND},
    source_document,
};
use std::{fs, path::Path};

/// Asserts exit code 14 (approval required), and returns the ID of the request.
pub(super) fn expect_approval_request(output: Output) -> String {
    let output = output.expect_code(APPROVAL_NEEDED);
    let (_, rest) = output
        .stderr
        .split_once("holdfastctl approve ")
        .expect(&output.stderr);
    rest.chars().take_while(char::is_ascii_digit).collect()
}

/// Runs a command of the first administrator with bob's approval.
pub(super) fn run_with_approval(cluster: &Cluster, line: &str) {
    let id = expect_approval_request(admin(cluster, line));
    let _ = as_user(cluster, "bob", &format!("approve {id} --yes")).ok();
    let _ = admin(cluster, line).ok();
}

fn lacks_approvers(cluster: &Cluster) -> bool {
    let status = admin(cluster, "status -o json").ok().text();
    status.contains("fewer than two independent administrators")
}

/// Writes a document, and returns the command that applies it.
fn apply_file(cluster: &Cluster, name: &str, document: &str) -> String {
    fs::write(cluster.dir().join(name), document).unwrap();
    format!("apply -f {name}")
}

/// Checks that changes which stop backups or release snapshots need approval, even if they lower no `keep` value.
fn less_protection_needs_approval(cluster: &Cluster) {
    let apply = |document: &str| admin(cluster, &apply_file(cluster, "change.yaml", document));
    let policy = "kind: Policy\nname: yearly\nschedule: '0 0 1 1 *'\nkeep: {last: 1, recovery: 14d}\n";
    let plain = "kind: Policy\nname: plain\nschedule: '0 0 1 1 *'\n";
    let standard = "kind: Policy\nname: standard\nschedule: '0 1 * * *'\n\
                    keep: {daily: 14, weekly: 8, monthly: 12, recovery: 14d}\n";
    let root = cluster.dir().join("own-data");
    let source = |root: &Path, exclude: &[&str], policy: &str| {
        format!(
            "{}policy: {policy}\n",
            source_document("own/empty", root, exclude)
        )
    };
    let _ = apply(policy).ok();
    let _ = apply(plain).ok();
    let _ = apply(&source(&root, &[], "keep")).ok();
    for weaker in [
        policy.replace(", recovery: 14d", ""),
        format!("{standard}time_zone: Pacific/Kiritimati\n"),
        plain.replace("1 1 *", "2 1 *"),
        plain.replace("schedule: '0 0 1 1 *'\n", ""),
        format!("{plain}window: 03:00-04:00\n"),
        source(&root, &["/db/"], "keep"),
        source(&root.join("file"), &[], "keep"),
    ] {
        expect_approval_request(apply(&weaker));
    }
    let _ = apply(standard).ok();

    // The approval covers the whole document.
    let id = expect_approval_request(apply(&source(&root, &[], "none")));
    let _ = as_user(cluster, "bob", &format!("approve {id} --yes")).ok();
    let refused = apply(&source(&root, &["*.db"], "none"));
    assert!(
        refused.stderr.contains(&format!("Request {id} is approved")),
        "{}",
        refused.stderr
    );
    let other = expect_approval_request(refused);
    let shown = as_user(cluster, "bob", &format!("approve {other}")).ok().text();
    assert!(shown.contains("effect     `exclude` now omits *.db\n"), "{shown}");
    assert!(other != id && shown.contains("*.db"), "{shown}");
    let _ = apply(&source(&root, &[], "none")).ok();
}

/// Follows the runbook for a stolen administrator directory. `renew` is the command that issued the certificate of the
/// administrator `rescue`; running it again invalidates that certificate.
fn the_kit_revokes_an_administrator(cluster: &Cluster, renew: &str) {
    let users = admin(cluster, "user list -o json").ok().rows();
    let created_by_kit: Vec<_> = users
        .iter()
        .filter(|user| user["created_by"] == "recovery-kit")
        .collect();
    assert!(
        created_by_kit.len() == 2 && created_by_kit.iter().any(|user| user["name"] == "rescue"),
        "{users:?}"
    );
    let refused = admin(cluster, "user revoke rescue").expect_code(INVALID);
    assert!(refused.stderr.contains("--admin rescue"), "{}", refused.stderr);
    let _ = as_user(cluster, "discard", renew).ok();
    fs::remove_dir_all(cluster.dir().join("discard")).unwrap();
    let _ = as_user(cluster, "rescue", "status").expect_code(DENIED);
}

pub(super) fn every_destructive_command_needs_approval(cluster: &Cluster) {
    let snapshots = cluster.snapshots(OWN);
    let (held, other) = (&snapshots[0], &snapshots[1]);
    let _ = admin(cluster, "approve --enable").ok();
    let restore = format!(
        "restore {OWN} --agent own --to {}/agent-restores/approved",
        cluster.dir().display()
    );
    harmless_commands_need_no_approval(cluster, held, &restore);
    destructive_commands_request_approval(cluster, held, other, &restore);
    assert_eq!(cluster.snapshots(OWN), snapshots);
    assert!(!cluster.dir().join("agent-restores/approved").exists());

    less_protection_needs_approval(cluster);
    approver_is_warned_about_important_snapshots(cluster, other);
    approval_covers_one_request(cluster, held, &restore);

    run_with_approval(cluster, "gc --ignore-undo-period");
    expect_approval_request(admin(cluster, "gc --ignore-undo-period"));

    let own_request = own_requests_cannot_be_approved(cluster);

    // The recovery kit can replace a second administrator who is no longer available.
    let renew = format!(
        "admin renew --kit kit.txt --address {} --admin rescue",
        cluster.address()
    );
    let _ = as_user(cluster, "rescue", &renew).ok();
    let _ = as_user(cluster, "rescue", &format!("approve {own_request} --yes")).ok();
    let _ = admin(cluster, "approve --disable").ok();
    let _ = admin(cluster, &format!("snapshot delete {other}")).ok();
    the_kit_revokes_an_administrator(cluster, &renew);
}

fn harmless_commands_need_no_approval(cluster: &Cluster, held: &str, restore: &str) {
    for harmless in [
        apply_line(cluster, "new.yaml", policy_document(7)),
        apply_line(cluster, "longer.yaml", policy_document(9)),
        apply_line(
            cluster,
            "source.yaml",
            source_with_policy(cluster, "own/empty", "keep"),
        ),
        apply_line(cluster, "store.yaml", store_document(cluster, "")),
        format!("snapshot hold {held} --reason audit"),
        format!("{restore} --dry-run"),
        "gc --ignore-undo-period --dry-run".into(),
        "user revoke reader".into(),
    ] {
        let _ = admin(cluster, &harmless).ok();
    }
}

fn destructive_commands_request_approval(cluster: &Cluster, held: &str, other: &str, restore: &str) {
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
        apply_line(
            cluster,
            "changed.yaml",
            store_document(cluster, "removable: true\n"),
        ),
        "gc --ignore-undo-period".into(),
        "gc --discard-unknown".into(),
        "retention resume".into(),
        "cluster remove ctl1".into(),
        apply_line(cluster, "shorter.yaml", policy_document(8)),
        apply_line(cluster, "assigned.yaml", source_with_policy(cluster, OWN, "keep")),
        apply_line(
            cluster,
            "standard.yaml",
            "kind: Policy\nname: standard\nkeep: {daily: 1}\n".into(),
        ),
        restore.to_owned(),
        "user create puppet --role admin --out puppet".into(),
        "approve --disable".into(),
    ] {
        expect_approval_request(admin(cluster, &destructive));
    }
}

fn approver_is_warned_about_important_snapshots(cluster: &Cluster, other: &str) {
    let details = |snapshot: &str| {
        let id = expect_approval_request(admin(cluster, &format!("snapshot delete {snapshot}")));
        as_user(cluster, "bob", &format!("approve {id}")).ok().text()
    };
    assert!(!details(other).contains("warning"));
    assert!(details(&cluster.snapshots(FOREIGN)[0]).contains("the only snapshot"));
    // The approval remains valid when a new backup makes the warning obsolete.
    let _ = cluster.backup(FOREIGN).ok();
    let newest = cluster.snapshots(FOREIGN).remove(0);
    assert!(details(&newest).contains("the newest snapshot"));
    let delete = format!("snapshot delete {newest}");
    let id = expect_approval_request(admin(cluster, &delete));
    let _ = as_user(cluster, "bob", &format!("approve {id} --yes")).ok();
    let _ = cluster.backup(FOREIGN).ok();
    let _ = admin(cluster, &delete).ok();
}

/// An approval covers neither other parameters nor another requester.
fn approval_covers_one_request(cluster: &Cluster, held: &str, restore: &str) {
    let id = expect_approval_request(admin(cluster, restore));
    let shown = as_user(cluster, "bob", &format!("approve {id}")).ok().text();
    assert!(
        shown.contains(held) && shown.contains("\"in_place\": false"),
        "{shown}"
    );
    let _ = as_user(cluster, "bob", &format!("approve {id} --yes")).ok();
    assert_ne!(
        expect_approval_request(admin(cluster, &format!("{restore} --in-place"))),
        id
    );
    let operator_request = expect_approval_request(as_user(cluster, "own-operator", restore));
    let listed = as_user(cluster, "own-operator", "approve -o name").ok().text();
    assert_eq!(listed.trim(), operator_request);
    let _ = admin(cluster, restore).ok();
    let again = expect_approval_request(admin(cluster, restore));
    let _ = as_user(cluster, "bob", &format!("approve {again} --reject")).ok();
    let _ = as_user(cluster, "bob", &format!("approve {again} --yes")).expect_code(NOT_FOUND);
}

/// An administrator cannot approve their own request, either directly or through a user that they created. Nor can
/// they approve that user's requests.
fn own_requests_cannot_be_approved(cluster: &Cluster) -> String {
    run_with_approval(cluster, "user create puppet --role admin --out puppet");
    let own_request = expect_approval_request(admin(cluster, "approve --disable"));
    let refused = admin(cluster, &format!("approve {own_request} --yes")).expect_code(DENIED);
    assert!(refused.stderr.contains("your own request"), "{}", refused.stderr);
    let _ = as_user(cluster, "puppet", &format!("approve {own_request} --yes")).expect_code(DENIED);
    let puppet_request = expect_approval_request(as_user(cluster, "puppet", "approve --disable"));
    let _ = admin(cluster, &format!("approve {puppet_request} --yes")).expect_code(DENIED);
    own_request
}

fn apply_line(cluster: &Cluster, name: &str, document: String) -> String {
    apply_file(cluster, name, &document)
}

fn policy_document(daily: u32) -> String {
    format!("kind: Policy\nname: keep\nkeep: {{daily: {daily}}}\n")
}

fn source_with_policy(cluster: &Cluster, name: &str, policy: &str) -> String {
    format!(
        "{}policy: {policy}\n",
        source_document(name, &cluster.dir().join("own-data"), &[])
    )
}

fn store_document(cluster: &Cluster, more: &str) -> String {
    let location = cluster.dir().join("second-store");
    fs::create_dir_all(&location).unwrap();
    format!("kind: Store\nname: second\nsite: second\nlocation: {location:?}\n{more}")
}

#[test]
fn approvals_and_revocations_survive_a_failover() {
    let mut cluster = start(Options::default());
    cluster.kill_agent("own");
    let mut members = Members::three(&mut cluster);
    let cluster = &cluster;
    // Approval cannot be enabled without a second administrator (exit code 11, conflict).
    let _ = admin(cluster, "approve --enable").expect_code(CONFLICT);
    create_user(cluster, "bob", "--role admin");
    create_user(cluster, "gone", "--role viewer");
    let _ = admin(cluster, "approve --enable").ok();
    let snapshot = cluster.snapshots(FOREIGN).remove(0);
    let delete = format!("snapshot delete {snapshot}");
    let id = expect_approval_request(admin(cluster, &delete));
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
    assert_ne!(expect_approval_request(admin(cluster, &delete)), id);
    assert_eq!(cluster.snapshots(FOREIGN), [snapshot]);

    // A user created by the first administrator is not independent, and so does not replace bob as an approver.
    run_with_approval(cluster, "user create puppet --role admin --out puppet");
    assert!(!lacks_approvers(cluster));
    let _ = admin(cluster, "user revoke bob").ok();
    assert!(lacks_approvers(cluster));
}
