//! Restores without a replay, after a server has returned empty.

use super::{dry_run, format_time, group::Node, load::now, new_dir, wait_stored};
use crate::sources::redis::{SOURCE, assert_reports, ctl};
use holdfast_integration::{
    harness::{
        Cluster, Output,
        exit_code::{CONFLICT, FAILURE},
        redis::AGENT,
    },
    wait,
};
use std::fs;

/// Too few keys for an anomaly, so that only the rollback shows their loss.
const WRITE: &str = "MSET a 1 b 2 c 3";

fn back_up_group(cluster: &Cluster) {
    wait::until("a run of the group", || {
        let run = ctl(cluster, "backup run --group shop --wait");
        (run.code == 0).then_some(())
    });
}

fn restore_group(cluster: &Cluster, options: &str) -> Output {
    let dir = new_dir(cluster);
    ctl(
        cluster,
        &format!("restore --group shop --to {} {options}", dir.display()),
    )
}

/// Applies a plan with this name, whose only step restores the group's member with these options.
fn apply_plan(cluster: &Cluster, name: &str, options: &str) {
    let dir = new_dir(cluster);
    let member = format!("{{source: {SOURCE}, to: {dir:?}, {options}}}");
    let step = format!("{{group: shop, agent: {AGENT}, members: [{member}]}}");
    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: {name}\nsteps: [{{name: cache, restore: {step}}}]\n"
    ));
}

#[test]
fn the_snapshot_of_an_emptied_server_is_restored_only_if_the_loss_is_accepted() {
    let mut cluster = Cluster::start();
    let mut server = Node::server(&cluster, "");
    let password = cluster.dir().join("password");
    fs::write(&password, "data-secret").unwrap();
    cluster.add_redis_agent(&format!(
        "[redis.main]\nurl = 'redis://127.0.0.1:{}'\npassword_file = {password:?}",
        server.port
    ));
    cluster.apply_redis(SOURCE, "continuous: true");
    cluster.apply(&format!(
        "kind: Group\nname: shop\nmembers: [{SOURCE}]\npolicy: none\n"
    ));
    wait_stored(&cluster);
    server.client.run(WRITE);
    wait_stored(&cluster);

    server.restart(&cluster);
    wait::until("the rollback", || {
        (dry_run(&cluster, "").code == CONFLICT).then_some(())
    });
    let events = ctl(&cluster, &format!("events {SOURCE} -o json")).ok().rows();
    let before = format!("--before {}", events[0]["id"].as_str().unwrap());
    back_up_group(&cluster);

    assert_reports(restore_group(&cluster, ""), CONFLICT, &before);
    let at = format!("--at {}", format_time(now()));
    assert_reports(dry_run(&cluster, &at), CONFLICT, &before);
    let _ = restore_group(&cluster, "--accept-loss").ok();
    apply_plan(&cluster, "accepted", "if_suspect: newest");
    let _ = ctl(&cluster, "plan drill accepted").ok();
    let _ = ctl(&cluster, "plan run accepted").ok();
    apply_plan(&cluster, "undecided", "replay: snapshot");
    assert_reports(ctl(&cluster, "plan run undecided -o json"), FAILURE, &before);

    // A replay reaches the keys that the server has regained, but the earlier snapshot still lacks them.
    server.client.run(WRITE);
    wait_stored(&cluster);
    assert_reports(restore_group(&cluster, ""), CONFLICT, &before);
    back_up_group(&cluster);
    let _ = restore_group(&cluster, "").ok();
}
