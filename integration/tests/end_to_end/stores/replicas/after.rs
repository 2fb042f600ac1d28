//! Tests the policy setting `after`, which acknowledges a backup only after the named sites have it. Every acknowledged
//! backup must restore from the other site, no matter when the primary store is lost.

use super::*;
use holdfast_integration::harness::{
    Server,
    archiving::{self, Archiving},
};
use std::time::Duration;

/// Adds a store whose bandwidth is so low that background replication copies almost nothing.
fn add_slow_store(cluster: &Cluster) -> PathBuf {
    let copy = add_store(cluster);
    cluster.apply(&(store_document("copy", &copy) + "bandwidth: 16KiB/s\n"));
    copy
}

#[test]
fn acknowledged_backups_outlive_the_primary_store() {
    let mut rng = seed::Rng::new(seed::of_run("moments"));
    for round in 0..seed::count(2, 50) {
        let mut scenario = scenario(&format!("after {round}"));
        // The later snapshots reuse this snapshot's packs.
        scenario.backup();
        let copy = add_slow_store(&scenario.cluster);
        set_policy(&scenario, "after: [standby]");
        let mut acknowledged = vec![scenario.backup()];
        scenario.change();
        let job = scenario.cluster.start_backup(SOURCE);
        wait::pause_for(Duration::from_millis(rng.below(300)));
        rename(&scenario.cluster.store_dir(), &copy.with_file_name("lost"));
        let _ = scenario.cluster.ctl(["job", "cancel", &job]);
        if scenario.cluster.job(&job)["state"] == "succeeded" {
            acknowledged.extend(scenario.record_new_snapshots());
        }
        scenario.cluster.kill_controller();
        acknowledged
            .iter()
            .for_each(|id| assert_recovers(&scenario, &["copy"], id));
    }
}

#[test]
fn offline_site_blocks_or_degrades_the_acknowledgement() {
    let (mut scenario, copy, _) = replicated_scenario("wait");
    let offline_path = copy.with_file_name("drawer");
    set_policy(&scenario, "after: [primary, standby]");
    rename(&copy, &offline_path);
    for final_state in ["cancelled", "succeeded"] {
        let job = scenario.cluster.start_backup(SOURCE);
        let id = wait::until("a visible snapshot", || scenario.record_new_snapshots().pop());
        scenario.assert_restores(&id);
        let cluster = &scenario.cluster;
        assert_eq!(cluster.job(&job)["state"], "running");
        assert!(status(cluster).contains("waiting for it"));
        match final_state {
            "cancelled" => drop(cluster.ctl(["job", "cancel", &job])),
            _ => rename(&offline_path, &copy),
        }
        cluster.wait_for_job(&job, final_state, |job| job["state"] == final_state);
    }

    set_policy(&scenario, "after: [standby]\non_unavailable: degrade");
    rename(&copy, &offline_path);
    scenario.change();
    let id = scenario.backup();
    restart(&mut scenario.cluster);
    assert!(status(&scenario.cluster).contains("acknowledged without site standby"));
    rename(&offline_path, &copy);
    wait::until("the site to catch up", || {
        (!status(&scenario.cluster).contains("degraded")).then_some(())
    });
    assert!(
        scenario
            .cluster
            .ctl(["audit"])
            .ok()
            .text()
            .contains("site.degrade")
    );
    assert_recovers(&scenario, &["copy"], &id);
}

#[test]
fn archived_wal_outlives_the_primary_store() {
    let mut rng = seed::Rng::new(seed::of_run("wal moments"));
    for _ in 0..seed::count(1, 50) {
        let mut fixture = Archiving::start("");
        fixture.server.execute("CREATE TABLE t (n int)");
        // The copy of the backup is still waiting for bandwidth when the store goes offline and returns.
        let copy = add_slow_store(&fixture.cluster);
        let _ = fixture.cluster.backup(archiving::SOURCE).ok();
        let id = fixture.cluster.snapshots(archiving::SOURCE).remove(0);
        fixture.cluster.apply("kind: Policy\nname: p\nafter: [standby]\n---\nkind: Source\nname: db1/main\npolicy: p\npostgres: {}\n");
        rename(&copy, &copy.with_file_name("drawer"));
        fixture.server.execute("INSERT INTO t VALUES (0)");
        let waiting = fixture.server.query("SELECT pg_walfile_name(pg_switch_wal())");
        fixture
            .cluster
            .agent_process(archiving::AGENT)
            .wait_for_line(0, wait::TIMEOUT, |line| line.contains("which is unavailable"))
            .unwrap();
        assert!(!fixture.archived_names().contains(&waiting));
        rename(&copy.with_file_name("drawer"), &copy);
        fixture.wait_archived(&waiting);
        fixture.archive_all();
        let segments = [1, 2, 3].map(|n| {
            fixture.server.execute(&format!("INSERT INTO t VALUES ({n})"));
            fixture.server.query("SELECT pg_walfile_name(pg_switch_wal())")
        });
        wait::pause_for(Duration::from_millis(rng.below(300)));
        rename(&fixture.cluster.store_dir(), &copy.with_file_name("lost"));
        let last = fixture
            .server
            .query("SELECT last_archived_wal FROM pg_stat_archiver");
        fixture.cluster.kill_controller();

        let to = fixture.path("restored");
        let _ = recover(
            &fixture.cluster,
            &["copy"],
            &[&id, "--latest", "--to", to.to_str().unwrap()],
        )
        .ok();
        let mut server = Server::at(&to, &fixture.path("restored.socket"));
        server.start();
        wait::until("the end of recovery", || {
            (server.query("SELECT pg_is_in_recovery()") == "f").then_some(())
        });
        let archived = segments.iter().filter(|segment| **segment <= last).count();
        // The table has row 0, and one more row for each archived segment.
        assert!(server.number("SELECT count(*) FROM t") > archived as i64);
    }
}
