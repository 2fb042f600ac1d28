//! Tests that priorities decide the order in which vaults are replicated to a secondary store.

use super::*;

#[test]
fn an_urgent_vault_is_copied_first_and_a_low_one_is_not_starved() {
    let (mut scenario, copy, _) = replicated_scenario("priorities");
    let (offline_path, other) = (
        copy.with_file_name("drawer"),
        scenario.cluster.dir().join("other"),
    );
    let primary = scenario.cluster.store_dir();
    // Vaults take turns to be replicated. At this bandwidth, one turn of the urgent vault copies only some of its
    // packs.
    let slow_store = store_document("copy", &copy) + "bandwidth: 64KiB/s\n";
    scenario.cluster.apply(&slow_store);
    wait_for_state(&scenario.cluster, "copy", "ok");
    rename(&copy, &offline_path);
    wait_for_state(&scenario.cluster, "copy", "away");

    let added_since = |known: &[PathBuf]| {
        let mut added = objects(&primary);
        added.retain(|name| !known.contains(name));
        added
    };
    let known = objects(&primary);
    set_policy(&scenario, "sites: [standby]\npriority: P0");
    for _ in 0..8 {
        scenario.rewrite_blob(350_000);
        scenario.backup();
    }
    let (urgent, known) = (added_since(&known), objects(&primary));
    fs::create_dir(&other).unwrap();
    fs::write(other.join("file"), "small").unwrap();
    let cluster = &mut scenario.cluster;
    cluster.add_agent("web2", &[&other]);
    let source = source_document("web2/data", &other, &[]);
    cluster.apply(&format!(
        "kind: Policy\nname: low\nsites: [standby]\npriority: P2\n---\n{source}policy: low\n"
    ));
    let _ = cluster.backup("web2/data").ok();
    let low = added_since(&known);

    rename(&offline_path, &copy);
    wait::until("the first copy of the low vault", || {
        low.iter().find(|name| copy.join(name).exists())
    });
    cluster.apply(&store_document("copy", &copy));
    let copy_times = |names: &[PathBuf]| {
        let time = |name| copy.join(name).metadata().ok()?.modified().ok();
        let mut copy_times: Vec<_> = wait::until("the copies", || names.iter().map(time).collect());
        copy_times.sort();
        copy_times
    };
    let (urgent, low) = (copy_times(&urgent), copy_times(&low));
    // Without priorities, the smaller backlog would be copied first.
    assert!(urgent.first() < low.first(), "{urgent:?} {low:?}");
    assert!(low.first() < urgent.last(), "{urgent:?} {low:?}");
}
