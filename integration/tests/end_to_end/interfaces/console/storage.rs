//! The command line and the console show what uses a store, and what a change of retention deletes.

use super::pages::page;
use holdfast_integration::harness::{Cluster, console::Console, exit_code::APPROVAL_NEEDED};
use std::fs;

#[test]
fn usage_adds_up_and_a_change_of_retention_lists_its_deletions() {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("data");
    fs::create_dir(&root).unwrap();
    cluster.add_agent("web1", &[&root]);
    cluster.apply_source("web1/data", &root);
    for name in ["a", "b", "c"] {
        fs::write(root.join(name), name).unwrap();
        let _ = cluster.backup("web1/data").ok();
    }
    let ctl = |line: &str| cluster.ctl(line.split(' '));
    let console = Console::start(&cluster);

    let usage = ctl("store usage -o json").ok().json();
    let used = usage["items"][0]["snapshot_bytes"].as_u64().unwrap();
    assert!(used > 0, "{usage}");
    assert_eq!(usage["items"][0]["exclusive_bytes"], used);
    let status = ctl("status -o json").ok().json();
    assert_eq!(
        status["stores"][0]["pack_bytes"],
        used + usage["other_bytes"].as_u64().unwrap()
    );
    let _ = page(&console, "/storage").shows(&["Usage of the primary store", "web1/data"]);

    cluster.apply(
        "kind: Policy\nname: short\nschedule: '0 0 1 1 *'\nkeep: {last: 1, at_least: 1, manual: true}\n",
    );
    let assign = "policy set short --source web1/data";
    let dry_run = ctl(&format!("{assign} --dry-run -o json")).ok();
    assert!(
        dry_run.stderr.contains("web1/data: deletes 2 snapshots"),
        "{}",
        dry_run.stderr
    );
    assert!(!dry_run.stderr.contains("may delete"), "{}", dry_run.stderr);
    let report = dry_run.json();
    assert!(report["items"].to_string().contains("may delete"), "{report}");
    assert_eq!(report["retention"]["sources"][0]["retained_snapshots"], 1);
    let freed = report["retention"]["freed_bytes"].as_u64().unwrap();
    assert!(0 < freed && freed < used, "{report}");

    let _ = ctl("user create bob --role admin --out bob").ok();
    let _ = ctl("approve --enable").ok();
    let _ = ctl(assign).expect_code(APPROVAL_NEEDED);
    let _ = page(&console, "/approvals").shows(&["Retention changes for 1 source", "2 snapshots"]);
}
