//! A group's run continues under a new leader.

use crate::jobs::groups::{create_member, ctl, restored_version, runs};
use holdfast_integration::{
    harness::{Cluster, Members},
    wait,
};
use std::fs;

const MEMBERS: [&str; 3] = ["web1/a", "web1/b", "web1/c"];

#[test]
fn a_run_survives_the_death_of_the_leader() {
    let mut cluster = Cluster::start();
    let (waiting, go) = (cluster.dir().join("waiting"), cluster.dir().join("go"));
    // The hook blocks the second member's backup until the file `go` exists.
    let hook = format!("[hooks.b]\npre = 'touch {waiting:?}; until test -e {go:?}; do sleep 0.1; done'");
    cluster.add_agent_with("web1", Some("web1"), &hook);
    let sources = MEMBERS
        .map(|source| create_member(&cluster, source, source))
        .concat();
    cluster.apply(&format!(
        "{sources}kind: Group\nname: shop\nmembers: {MEMBERS:?}\npolicy: none\n"
    ));
    let mut controllers = Members::three(&mut cluster);
    let backup = cluster.ctl_in_background(&["backup", "run", "--group", "shop", "--wait", "-o", "json"]);
    wait::until("the second member's backup", || waiting.exists().then_some(()));
    let leader = cluster.wait_in_sync();
    controllers.process(&leader).kill();
    fs::write(&go, "").unwrap();

    let run = backup.join().unwrap().ok().json();
    assert_eq!(run["state"], "good", "{run}");
    controllers.start(&cluster, &leader);
    cluster.wait_in_sync();
    cluster.wait_equal_catalogs();
    assert_eq!(runs(&cluster).len(), 1);
    let _ = ctl(&cluster, "restore --group shop --to restored").ok();
    for (index, source) in MEMBERS.into_iter().enumerate() {
        // No member was skipped or repeated.
        assert_eq!(
            cluster.snapshots(source),
            [run["members"][index]["snapshot"].as_str().unwrap()]
        );
        assert_eq!(
            restored_version(&cluster, &cluster.dir().join("restored"), source),
            source
        );
    }
}
