//! Tests that a cloned controller, which has the same identity as the original, cannot damage the original's secondary
//! stores unnoticed.

use super::*;
use holdfast_integration::harness::{Members, Process, exit_code::FINDINGS};

const ALERT: &str = "another controller with this cluster's identity";

/// Reads a store's owner file. Each controller writes its *stamp* there: its instance and a generation number.
fn owner(store: &Path) -> String {
    fs::read_to_string(store.join("holdfast-store.owner")).unwrap()
}

/// Copies the state of the stopped controller, and returns the clone's configuration file.
fn clone_controller(cluster: &Cluster) -> PathBuf {
    let to = cluster.dir().join("clone");
    let mut text = fs::read_to_string(cluster.controller_config()).unwrap();
    for (from, to) in [
        (cluster.controller_dir(), to.clone()),
        (cluster.store_dir(), to.join("store")),
    ] {
        let mut cp = std::process::Command::new("cp");
        cp.arg("-aT").arg(&from).arg(&to);
        let _ = Output::of(cp).ok();
        text = text.replace(from.to_str().unwrap(), to.to_str().unwrap());
    }
    let config = to.join("controller.toml");
    fs::write(&config, text.replace(cluster.address(), &cluster.next_address())).unwrap();
    config
}

#[test]
fn clone_is_detected_across_failovers_and_deleted_packs_are_recopied() {
    let (mut scenario, copy, first) = replicated_scenario("clone");
    set_policy(&scenario, "after: [standby]");
    // An owner file in the format of an earlier release, which has only the cluster ID, is accepted and upgraded.
    scenario.cluster.stop_controller();
    let released = format!("{}\n", owner(&copy).lines().next().unwrap());
    fs::write(copy.join("holdfast-store.owner"), &released).unwrap();
    restart(&mut scenario.cluster);
    wait_for_state(&scenario.cluster, "copy", "ok");
    assert!(owner(&copy).starts_with(&(released + "instance ")));
    assert!(!status(&scenario.cluster).contains(ALERT));

    // The clone stamps the store's owner file before it uses the store.
    scenario.cluster.stop_controller();
    let (config, before) = (clone_controller(&scenario.cluster), owner(&copy));
    let mut run = scenario
        .cluster
        .command(&scenario.cluster.binaries().controller());
    run.args(["run", "--config"]).arg(config);
    let clone = Process::start("clone", run, None);
    wait::until("the clone's stamp", || (owner(&copy) != before).then_some(()));
    clone.kill();
    // A root object that is not in the catalog simulates a backup taken by the clone.
    let root = copy.join(objects(&copy).pop().unwrap());
    let unknown = root.with_file_name(holdfast_core::SnapshotId::generate().to_string());
    fs::copy(&root, &unknown).unwrap();
    restart(&mut scenario.cluster);
    wait::until("the alert", || {
        let text = status(&scenario.cluster);
        (text.contains(ALERT) && text.contains("takeover --from")).then_some(())
    });
    fs::remove_file(unknown).unwrap();
    let _ = scenario.cluster.ctl(["store", "claim", "copy"]).ok();

    // A new leader recognises the stamp of its predecessor.
    let mut members = Members::three(&mut scenario.cluster);
    let mut fail_over = |cluster: &Cluster| {
        let (leader, before) = (cluster.wait_in_sync(), owner(&copy));
        members.process(&leader).kill();
        wait::until("the new leader's stamp", || {
            (owner(&copy) != before).then_some(())
        });
        members.start(cluster, &leader);
        cluster.wait_in_sync();
        wait_for_state(cluster, "copy", "ok");
    };
    fail_over(&scenario.cluster);
    assert!(!status(&scenario.cluster).contains(ALERT));

    // Simulate a clone's garbage collection. It leaves its stamp and the newest root object, but deletes the packs that
    // the next backup reuses.
    let scratch = copy.with_file_name("drawer");
    for name in objects(&copy).iter().filter(|name| name.starts_with("packs")) {
        rename(&copy.join(name), &scratch);
    }
    let cluster_id = owner(&copy).lines().next().unwrap().to_owned();
    fs::write(&scratch, format!("{cluster_id}\ninstance 1\ngeneration 1000\n")).unwrap();
    rename(&scratch, &copy.join("holdfast-store.owner"));
    scenario.cluster.wait_connected("web1");
    let second = scenario.backup();
    assert_recovers(&scenario, &["copy"], &second);

    // The alert and the ban on deletions outlast a failover, until the store is claimed.
    let cluster = &scenario.cluster;
    wait_for_state(cluster, "copy", "ok");
    fail_over(cluster);
    assert!(
        cluster
            .ctl(["status", "--check"])
            .expect_code(FINDINGS)
            .text()
            .contains(ALERT)
    );
    let _ = cluster.ctl(["snapshot", "delete", &first]).ok();
    set_clock(cluster, 20 * DAY);
    wait::until("garbage collection", || {
        (cluster.ctl(["gc"]).code == 0).then_some(())
    });
    let has_first = || objects(&copy).iter().any(|name| name.ends_with(&first));
    wait_for_state(cluster, "copy", "ok");
    assert!(
        cluster
            .ctl(["store", "prune", "copy", "--yes"])
            .stderr
            .contains("another controller")
    );
    assert!(has_first());
    let _ = cluster.ctl(["store", "claim", "copy"]).ok();
    assert!(!status(cluster).contains(ALERT));
    wait::until("the deletion", || (!has_first()).then_some(()));
}
