//! Copies follow deletions, but a disk that comes back keeps what it has until somebody agrees.

use super::*;

/// Replaces all data, backs it up, and collects the old snapshot on that day.
pub(super) fn replace(scenario: &mut Scenario, old: &str, day: u64) -> String {
    fs::remove_dir_all(scenario.root()).unwrap();
    fs::create_dir(scenario.root()).unwrap();
    for n in 0..30 {
        fs::write(scenario.root().join(n.to_string()), old).unwrap();
    }
    scenario.look();
    let new = scenario.backup();
    let _ = scenario.cluster.ctl(["snapshot", "delete", old]).ok();
    set_clock(&scenario.cluster, day * DAY);
    wait::until("the collection", || {
        let is_done = scenario.cluster.ctl(["gc"]).code == 0;
        (is_done
            && !objects(&scenario.cluster.store_dir())
                .iter()
                .any(|name| name.ends_with(old)))
        .then_some(())
    });
    new
}

#[test]
fn deletions_follow_at_once_or_wait_for_a_yes() {
    let (mut scenario, copy, first) = copied("deletion");
    let (primary, drawer) = (scenario.cluster.store_dir(), copy.with_file_name("drawer"));
    let second = replace(&mut scenario, &first, 20);
    wait::until("equal stores", || {
        (objects(&copy) == objects(&primary)).then_some(())
    });
    wait_for(&scenario.cluster, "copy", "ok");

    rename(&copy, &drawer);
    let third = replace(&mut scenario, &second, 40);
    let cluster = &scenario.cluster;
    set_clock(cluster, 42 * DAY);
    rename(&drawer, &copy);
    assert_eq!(wait_for(cluster, "copy", "ok")["deletions_waiting"], 1);
    assert!(
        cluster
            .ctl(["store", "prune", "copy"])
            .ok()
            .text()
            .contains(&second)
    );
    assert_recovers(&scenario, &["copy"], &second);

    let lost = copy.with_file_name("lost");
    rename(&primary, &lost);
    assert!(
        cluster
            .ctl(["store", "prune", "copy", "--yes"])
            .stderr
            .contains("lacks data")
    );
    rename(&lost, &primary);
    let _ = cluster.ctl(["store", "prune", "copy", "--yes"]).ok();
    assert_eq!(objects(&copy), objects(&primary));
    let _ = recover(cluster, &["copy"], &["--list"]).ok();
    assert_recovers(&scenario, &["copy"], &third);
}
