//! The schedule and retention of a group, over several nights of the test clock.

use super::{create_member, ctl, restored_version, runs, snapshot_of, status};
use holdfast_integration::{
    harness::{Cluster, Options, exit_code::CONFLICT},
    wait,
};
use serde_json::Value;
use std::cell::Cell;

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
/// The first member has a policy of its own, which would keep only one snapshot.
const OWN_POLICY_MEMBER: &str = "web2/a";
const INHERITING_MEMBER: &str = "web1/b";
const DOCUMENTS: &str = "\
kind: Policy\nname: nightly\nschedule: '0 2 * * *'\ntime_zone: UTC\nkeep: {last: 2, at_least: 1}\n---\n\
kind: Policy\nname: strict\nkeep: {last: 1, at_least: 1, manual: true}\n---\n\
kind: Group\nname: shop\nmembers: [web2/a, web1/b]\npolicy: nightly\n";

fn run_numbers(runs: &[Value]) -> Vec<u64> {
    runs.iter().map(|run| run["number"].as_u64().unwrap()).collect()
}

#[test]
fn scheduled_runs_expire_as_a_unit() {
    let mut cluster = Cluster::start_with(Options::with_test_clock());
    for agent in ["web1", "web2"] {
        let dir = cluster.dir().join(agent);
        std::fs::create_dir(&dir).unwrap();
        cluster.add_agent(agent, &[&dir]);
    }
    let clock_offset = Cell::new(0);
    // Start at 08:00, so that no scheduled run falls between two steps.
    advance(
        &clock_offset,
        &cluster,
        (DAY + 8 * HOUR - holdfast_core::unix_millis(holdfast_core::now()) / 1000 % DAY) % DAY,
    );
    cluster.apply(&(write_members(&cluster, 0) + DOCUMENTS));

    let held = snapshot_of(&run_night(&clock_offset, &cluster, 1), 1).to_owned();
    let _ = ctl(&cluster, &format!("snapshot hold {held} --reason audit")).ok();
    for number in 2..=4 {
        run_night(&clock_offset, &cluster, number);
    }
    runs_are_retained_completely(&cluster);
    held_run_is_restored_and_policy_is_inherited(&cluster);
    released_run_expires(&cluster, &clock_offset, &held);
    offline_member_fails_the_run(&mut cluster, &clock_offset);
    deleted_group_still_retains_its_runs(&cluster);
}

fn runs_are_retained_completely(cluster: &Cluster) {
    // The member's own policy expires the first of these manual snapshots, but none that belongs to a run.
    let manual = [(); 2].map(|()| {
        let output = ctl(cluster, &format!("backup run {OWN_POLICY_MEMBER} --wait -o name")).ok();
        output.text().trim().to_owned()
    });
    wait::until("the member's own retention", || {
        (!cluster.snapshots(OWN_POLICY_MEMBER).contains(&manual[0])).then_some(())
    });
    // The policy keeps the last two runs, and the hold on one snapshot keeps all of run 1.
    let kept = wait_for_runs(cluster, &[4, 3, 1]);
    assert_eq!(kept[2]["retained_by"][0], "web1/b: held: audit");
    assert!(kept.iter().all(|run| run["state"] == "good"), "{kept:?}");
    let snapshots_in_runs = |member: usize| kept.iter().map(move |run| snapshot_of(run, member).to_owned());
    assert_eq!(
        cluster.snapshots(INHERITING_MEMBER),
        snapshots_in_runs(1).collect::<Vec<_>>()
    );
    let own: Vec<String> = std::iter::once(manual[1].clone())
        .chain(snapshots_in_runs(0))
        .collect();
    assert_eq!(cluster.snapshots(OWN_POLICY_MEMBER), own);
}

fn held_run_is_restored_and_policy_is_inherited(cluster: &Cluster) {
    let _ = ctl(cluster, "restore --group shop --run 1 --to restored").ok();
    for source in [OWN_POLICY_MEMBER, INHERITING_MEMBER] {
        assert_eq!(
            restored_version(cluster, &cluster.dir().join("restored"), source),
            "1"
        );
    }
    let source = ctl(cluster, &format!("get sources {INHERITING_MEMBER} -o json"))
        .ok()
        .rows();
    assert_eq!(source[0]["policy"], "nightly");
    let _ = ctl(cluster, "delete policy nightly").expect_code(CONFLICT);
}

/// An expired run is listed until its snapshots can no longer be undeleted.
fn released_run_expires(cluster: &Cluster, clock_offset: &Cell<u64>, held: &str) {
    let all_runs = |cluster: &Cluster| {
        ctl(cluster, "get group-runs shop --include-deleted -o json")
            .ok()
            .rows()
    };
    assert_eq!(all_runs(cluster)[2]["state"], "expired");
    let _ = ctl(cluster, &format!("snapshot release {held}")).ok();
    run_night(clock_offset, cluster, 5);
    wait_for_runs(cluster, &[5, 4]);
    wait::until("a garbage collection", || {
        (ctl(cluster, "gc --ignore-undo-period").code == 0).then_some(())
    });
    assert_eq!(run_numbers(&all_runs(cluster)), [5, 4, 3, 1]);
    assert!(!status(cluster).contains("group shop"));
}

/// An offline member is skipped once the run can no longer be good. A failed run does not cause a good one to
/// expire.
fn offline_member_fails_the_run(cluster: &mut Cluster, clock_offset: &Cell<u64>) {
    cluster.kill_agent("web2");
    advance(clock_offset, cluster, DAY);
    let sixth = |cluster: &Cluster| runs(cluster).into_iter().find(|run| run["number"] == 6);
    wait::until("the sixth run", || sixth(cluster));
    advance(clock_offset, cluster, 2 * HOUR);
    wait::until("the offline member to be skipped", || {
        let is_skipped = sixth(cluster)?["members"][0]["error"].is_string();
        if !is_skipped {
            advance(clock_offset, cluster, 10);
        }
        is_skipped.then_some(())
    });
    let failed = wait::until("the end of the run", || {
        sixth(cluster).filter(|run| run["state"] != "running")
    });
    assert_eq!(
        failed["reason"], "web2/a: agent web2 is not connected",
        "{failed}"
    );
    assert!(failed["members"][1]["snapshot"].is_string(), "{failed}");
    assert!(status(cluster).contains("group shop: its last good run is"));
    let good: Vec<Value> = runs(cluster)
        .into_iter()
        .filter(|run| run["state"] == "good" && run["expires"] == false)
        .collect();
    assert_eq!(run_numbers(&good), [5, 4]);
}

/// The member's own policy does not take over, so the deletion needs no preview of retention.
fn deleted_group_still_retains_its_runs(cluster: &Cluster) {
    let _ = ctl(cluster, "delete group shop").ok();
    let output = ctl(cluster, &format!("retention plan {OWN_POLICY_MEMBER} -o json")).ok();
    let plan = output.text();
    for number in [4, 5] {
        assert!(plan.contains(&format!("run {number} of group shop")), "{plan}");
    }
}

fn advance(clock_offset: &Cell<u64>, cluster: &Cluster, seconds: u64) {
    clock_offset.set(clock_offset.get() + seconds);
    cluster.set_clock_ahead(clock_offset.get());
}

fn write_members(cluster: &Cluster, version: u64) -> String {
    let own = create_member(cluster, OWN_POLICY_MEMBER, &version.to_string());
    own.replace("policy: none", "policy: strict")
        + &create_member(cluster, INHERITING_MEMBER, &version.to_string())
}

fn run_night(clock_offset: &Cell<u64>, cluster: &Cluster, number: u64) -> Value {
    write_members(cluster, number);
    advance(clock_offset, cluster, DAY);
    let run = wait::until("the scheduled run", || {
        let newest = runs(cluster).into_iter().next()?;
        (newest["number"] == number && newest["state"] != "running").then_some(newest)
    });
    assert_eq!(run["state"], "good", "{run}");
    run
}

fn wait_for_runs(cluster: &Cluster, expected: &[u64]) -> Vec<Value> {
    wait::until(&format!("runs {expected:?} to remain"), || {
        Some(runs(cluster)).filter(|runs| run_numbers(runs) == expected)
    })
}
