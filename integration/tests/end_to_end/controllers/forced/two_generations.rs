//! The steps of the scenario in which both sites continue after a forced failover.

use super::*;

/// The primary site keeps its quorum and continues without the standby.
pub(super) fn primary_continues_alone(
    world: &mut Archiving,
    members: &Members,
    files: &mut FileSource,
    shared_snapshot: &str,
) -> FileSource {
    kill_standby(&world.cluster, members);
    let late_files = FileSource::add(&mut world.cluster, "web2");
    let cluster = &world.cluster;
    ctl_with_retries(
        cluster,
        &["snapshot", "hold", shared_snapshot, "--reason", "audit"],
    );
    for _ in 0..2 {
        files.back_up(cluster);
        write_and_archive(world);
    }
    copy_context(cluster);
    PRIMARY.iter().for_each(|name| members.process(name).kill());
    world.cluster.kill_agent("web2");
    late_files
}

/// The standby has none of those changes, and reuses the same journal page numbers.
pub(super) fn standby_takes_over(
    world: &Archiving,
    members: &mut Members,
    files: &mut FileSource,
    shared_snapshot: &str,
    offsite: &Path,
) -> String {
    let cluster = &world.cluster;
    members.start(cluster, STANDBY);
    let _ = force_failover(cluster).ok();
    assert_eq!(cluster.snapshots(FILES)[0], shared_snapshot);
    let newest = files.back_up(cluster);
    write_and_archive(world);
    // The stamp ends with a counter that holds the cluster generation above bit 40.
    wait::until("the new generation to stamp the secondary store", || {
        Some(owner_stamp(offsite)).filter(|text| {
            text.split_whitespace()
                .last()
                .and_then(|number| number.parse::<u64>().ok())
                > Some(1 << 40)
        })
    });
    newest
}

/// Agents and operators that have seen the new generation refuse the old one, although it has a quorum.
pub(super) fn old_generation_is_refused(cluster: &Cluster, members: &mut Members, offsite: &Path) -> String {
    members.process(STANDBY).kill();
    let (agent, stamp) = (cluster.agent_process("web1"), owner_stamp(offsite));
    let mark = agent.mark();
    PRIMARY.iter().for_each(|name| members.start(cluster, name));
    let replaced = "which a forced failover has replaced";
    assert!(
        agent
            .wait_for_line(mark, wait::TIMEOUT, |line| line.contains(replaced))
            .is_some(),
        "{}",
        agent.tail(20)
    );
    wait::until("holdfastctl to refuse the old generation", || {
        let status = cluster.ctl(["status"]);
        assert_ne!(status.code, 0);
        status.stderr.contains(replaced).then_some(())
    });
    stamp
}

pub(super) fn old_site_accepts_a_backup(
    cluster: &Cluster,
    members: &Members,
    late_files: &mut FileSource,
    offsite: &Path,
    stamp: &str,
) {
    let at_old_site = |args: &[&str]| cluster.ctl(["--config-dir", OLD_CONTEXT].iter().chain(args));
    wait::until("the old site to refuse the secondary store", || {
        at_old_site(&["get", "stores"])
            .text()
            .contains("foreign")
            .then_some(())
    });
    fs::write(late_files.root.join("late"), "after the failover").unwrap();
    let late_snapshot = ctl_with_retries(
        cluster,
        &[
            "--config-dir",
            OLD_CONTEXT,
            "backup",
            "run",
            &late_files.source,
            "--wait",
            "-o",
            "name",
        ],
    );
    late_files.snapshots.push((
        format!("{}@{late_snapshot}", late_files.source),
        tree::read(&late_files.root),
    ));
    assert_eq!(owner_stamp(offsite,), stamp);
    // `doctor` brings the leader's catalog backup up to date.
    let _ = at_old_site(&["doctor"]);
    for name in PRIMARY {
        let store = members.all[name].store_dir.to_str().unwrap();
        wait::until("the store to be complete", || {
            let listed = cluster.ctl(["recover", "--from", store, "--kit", "kit.txt", "--list"]);
            (listed.code == 0 && listed.text().contains(&late_snapshot)).then_some(())
        });
    }
}

/// Both generations run side by side.
pub(super) fn running_members_cannot_be_declared_lost(cluster: &Cluster, members: &mut Members) {
    restart_standby(cluster, members, PEER_HOST, HIDDEN_HOST);
    cluster.wait_in_sync();
    wait_for_refusal(
        cluster,
        &["site", "failback", "--lost", "ctl1"],
        "still running: ctl1, ctl2",
    );
    if seed::long() {
        let agent = cluster.agent_process("web2");
        let has_moved = |line: &str| line.contains("the cluster has a new generation");
        assert!(
            agent.wait_for_line(0, wait::TIMEOUT, has_moved).is_some(),
            "{}",
            agent.tail(20)
        );
    }
}

/// The old members stop as soon as they reach the new generation.
pub(super) fn old_members_stop(cluster: &Cluster, members: &mut Members) {
    restart_standby(cluster, members, HIDDEN_HOST, PEER_HOST);
    for name in PRIMARY {
        wait::until("the former member to stop", || members.process(name).exited());
        let process = members.process(name);
        let hint = |line: &str| line.contains("site failback --import");
        assert!(
            process.wait_for_line(0, wait::TIMEOUT, hint).is_some(),
            "{}",
            process.tail(20)
        );
    }
    cluster.wait_in_sync();
}

pub(super) fn import_old_stores(cluster: &Cluster, members: &Members, shared_snapshot: &str) {
    let import = |name: &str, store_owner: &str| {
        let store = format!("{name}={}", members.all[store_owner].store_dir.display());
        cluster.ctl(["site", "failback", "--import", &store, "--kit", "kit.txt"])
    };
    assert_refused(&import("ctl1", STANDBY), "in use by the cluster");
    let imported = import("ctl1", "ctl1").ok().stderr;
    assert!(
        imported.contains("snapshots and") && !imported.contains("and 0 pages"),
        "{imported}"
    );
    assert_refused(&import("ctl2", "ctl1"), "already imported");
    assert!(is_paused(cluster));
    let prune = ["store", "prune", "copy", "--yes"];
    wait_for_refusal(cluster, &prune, PAUSED);
    let imported = imported + &import("ctl2", "ctl2").ok().stderr;
    assert!(
        imported.contains(&format!("{shared_snapshot} is now held")),
        "{imported}"
    );
    assert!(!is_paused(cluster));
    assert!(!cluster.ctl(prune).stderr.contains(PAUSED));
}

pub(super) fn everything_restores(
    world: &Archiving,
    members: &Members,
    files: &FileSource,
    late_files: &FileSource,
) {
    let cluster = &world.cluster;
    assert_verifies(cluster);
    files.assert_all_restore(cluster);
    late_files.assert_all_restore(cluster);
    for (snapshot, expected) in &files.snapshots {
        assert_recovers(
            cluster,
            &members.all["ctl4"].store_dir,
            snapshot,
            &files.root,
            expected,
        );
    }
    let (copy, _) = world.restore_and_start("copy", &["restore", archiving::SOURCE]);
    // `write_and_archive` ran five times, with 1000 rows each.
    assert_eq!(copy.number("SELECT count(*) FROM t"), 5000);
}
