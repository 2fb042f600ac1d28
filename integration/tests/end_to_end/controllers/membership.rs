//! Growing, shrinking, rolling restarts, CA renewal, and the loss of the quorum.

use super::assert_recovers;
use holdfast_integration::{
    harness::{
        Members, Options, Output, Receiver,
        exit_code::{CONFLICT, FINDINGS, NO_QUORUM, NOT_FOUND},
    },
    scenario::{SOURCE, Scenario},
    seed, wait,
};
use std::fs;

/// Asserts the exit code and the error text. The codes are 4 (problems found), 10 (not found), 11 (conflict) and 13 (no
/// quorum).
fn assert_refused(output: Output, code: i32, text: &str) {
    let output = output.expect_code(code);
    assert!(output.stderr.contains(text), "{}", output.stderr);
}

#[test]
fn a_single_controller_grows_to_five_and_shrinks_again() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("grow"), 20);
    scenario.backup();
    let mut members = Members::of(&mut scenario.cluster);
    let cluster = &scenario.cluster;
    let add = |name| cluster.ctl(["cluster", "add", name, "--kit", "kit.txt"]);
    assert_refused(add("ctl2"), NOT_FOUND, "has not joined");
    members.join(cluster, &cluster.next_address());
    assert_refused(add("ctl2"), CONFLICT, "does not answer");
    assert!(!cluster.controller_dir().join("identity/member.json").exists());
    members.start(cluster, "ctl2");

    // A backup runs while the cluster is formed.
    scenario.rewrite_blob(4 << 20);
    let cluster = &scenario.cluster;
    cluster.apply_limits(SOURCE, scenario.root(), "{bandwidth: 1MiB/s}");
    let backup = cluster.ctl_in_background(&["backup", "run", SOURCE, "--wait"]);
    members.grow(cluster, 3);
    let _ = backup.join().unwrap().ok();
    scenario.record_new_snapshots();
    assert_refused(
        scenario
            .cluster
            .ctl(["token", "create", "ctl2", "--role", "controller"]),
        CONFLICT,
        "already a member",
    );

    scenario.cluster.wait_in_sync();
    members.process("ctl1").kill();
    members.process("ctl2").kill();
    scenario.change();
    scenario.backup();
    let cluster = &scenario.cluster;
    assert!(
        cluster
            .ctl(["status", "--check"])
            .expect_code(FINDINGS)
            .text()
            .contains("controller ctl1: unreachable")
    );
    let _ = cluster.ctl(["cluster", "transfer-leader", "ctl5"]).ok();
    assert_refused(
        cluster.ctl(["verify"]),
        FINDINGS,
        "2 other controllers could not be verified",
    );
    let remove = |name| cluster.ctl(["cluster", "remove", name]);
    let force_remove = |name| cluster.ctl(["cluster", "remove", name, "--allow-fewer-copies"]);
    assert_refused(remove("ctl5"), CONFLICT, "is the leader");
    assert_refused(remove("ctl3"), CONFLICT, "complete copies");
    assert_refused(force_remove("ctl3"), CONFLICT, "quorum");
    assert_refused(
        cluster.ctl(["cluster", "transfer-leader", "ctl1"]),
        CONFLICT,
        "in-sync voter",
    );
    for name in ["ctl1", "ctl2", "ctl3"] {
        let _ = remove(name).ok();
    }
    assert_refused(remove("ctl4"), CONFLICT, "complete copies");
    let _ = force_remove("ctl4").ok();

    // A member that was offline when it was removed also learns of its removal.
    members.start(cluster, "ctl1");
    for name in ["ctl1", "ctl4"] {
        assert_eq!(
            wait::until("a removed member to exit", || members.process(name).exited()).code(),
            Some(12)
        );
    }
    members.start(cluster, "ctl5");
    scenario.change();
    scenario.backup();
    scenario.assert_all_restore();
}

#[test]
fn members_restart_in_turn_and_a_minority_explains_how_to_restore() {
    let mut scenario = Scenario::start(Options::with_test_clock(), seed::of_run("rolling"), 20);
    let (mut members, receiver) = (Members::three(&mut scenario.cluster), Receiver::start());
    let issuing_cas = |members: &Members| -> Vec<Vec<u8>> {
        members
            .all
            .values()
            .map(|member| fs::read(member.config.with_file_name("identity/issuing-ca.pem")).unwrap())
            .collect()
    };
    let before = issuing_cas(&members);
    let _ = scenario.cluster.ctl(["admin", "renew", "--kit", "kit.txt"]).ok();
    assert!(issuing_cas(&members).iter().all(|ca| !before.contains(ca)));

    let mut newest = String::new();
    // Restart each member with an added notification channel. Once the first member has it, `status` reports that the
    // members' channels differ.
    for name in ["ctl2", "ctl3", "ctl1"] {
        if scenario.cluster.wait_in_sync() == name {
            let _ = scenario.cluster.ctl(["cluster", "transfer-leader"]).ok();
        }
        assert_eq!(
            scenario
                .cluster
                .ctl(["status"])
                .ok()
                .text()
                .contains("channels differ"),
            name != "ctl2"
        );
        assert!(members.process(name).terminate().success());
        scenario.change();
        newest = scenario.backup();
        let config = &members.all[name].config;
        let channel = format!(
            "\n[notify.ops]\nwebhook = {{ style = \"generic\", url = {:?} }}\n",
            receiver.url("/ops")
        );
        fs::write(config, fs::read_to_string(config).unwrap() + &channel).unwrap();
        members.start(&scenario.cluster, name);
    }

    // Kill every member except the leader.
    let cluster = &scenario.cluster;
    let leader = cluster.wait_in_sync();
    let others = members.except(&leader);
    others.iter().for_each(|name| members.process(name).kill());
    assert_refused(cluster.ctl(["status"]), NO_QUORUM, "holdfastctl recover --from");
    assert_refused(cluster.backup(SOURCE), NO_QUORUM, "no quorum");
    assert_recovers(
        cluster,
        &members.all[&leader].store_dir,
        &newest,
        scenario.root(),
        scenario.expected(&newest),
    );
    cluster.set_clock_ahead(120);
    let is_notified = |text: &str| {
        format!("{:?}", receiver.requests("/ops"))
            .contains(text)
            .then_some(())
    };
    wait::until("an alert", || is_notified("no quorum"));
    members.start(cluster, &others[0]);
    wait::until("the alert to clear", || is_notified("has a leader again"));
    scenario.assert_all_restore();
}
