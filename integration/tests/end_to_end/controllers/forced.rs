//! Forced failover to a standby site without a quorum, and the failback.
//!
//! A forced failover starts a new cluster generation. The old generation consists of the members that were left behind.
//! The failback imports their stores, or declares them lost.

use super::{DAY, assert_recovers, assert_verifies, objects};
use holdfast_integration::{
    harness::{Archiving, Cluster, Members, Options, Output, archiving, entries},
    seed::{self, Rng},
    tree::{self, Tree},
    wait,
};
use std::{fs, path::PathBuf, process::Command};

const FILES: &str = "web1/files";
const PRIMARY: [&str; 2] = ["ctl1", "ctl2"];
const STANDBY: &str = "ctl3";
const FORCE: [&str; 6] = ["site", "failover", "standby", "--force", "--kit", "kit.txt"];
const PEER_HOST: &str = "127.0.0.1";
// The other members do not know this address, so they cannot reach a standby that listens on it.
const HIDDEN_HOST: &str = "127.0.0.2";
/// The configuration directory of an operator who has not seen the new cluster generation.
const OLD_CONTEXT: &str = "old-admin";
const PAUSED: &str = "paused after a forced failover";
const SHORT_POLICY: &str = "kind: Policy\nname: short\nkeep: {last: 1, at_least: 1, manual: true}\n";

/// A file source, and every snapshot that was acknowledged.
struct FileSource {
    source: String,
    root: PathBuf,
    snapshots: Vec<(String, Tree)>,
}

impl FileSource {
    fn add(cluster: &mut Cluster, agent: &str) -> Self {
        let (source, root) = (
            format!("{agent}/files"),
            cluster.dir().join(format!("{agent}-data")),
        );
        fs::create_dir(&root).unwrap();
        cluster.add_agent(agent, &[&root]);
        cluster.apply_source(&source, &root);
        Self {
            source,
            root,
            snapshots: Vec::new(),
        }
    }

    /// Adds a file, and returns the ID of the new snapshot.
    fn back_up(&mut self, cluster: &Cluster) -> String {
        let (number, mut bytes) = (entries(&self.root).len() as u64, vec![0; 200_000]);
        Rng::part(number, self.snapshots.len() as u64).fill(&mut bytes);
        fs::write(
            self.root.join(format!("{number}-{}", self.snapshots.len())),
            bytes,
        )
        .unwrap();
        let id = ctl_with_retries(cluster, &["backup", "run", &self.source, "--wait", "-o", "name"]);
        self.snapshots
            .push((format!("{}@{id}", self.source), tree::read(&self.root)));
        id
    }

    fn use_short_policy(&self, cluster: &Cluster) {
        cluster.apply(&format!(
            "{SHORT_POLICY}---\nkind: Source\nname: {}\npolicy: short\nfiles:\n  roots: [{}]\n",
            self.source,
            self.root.display()
        ));
    }

    fn assert_all_restore(&self, cluster: &Cluster) {
        for (snapshot, expected) in &self.snapshots {
            cluster.assert_restores(snapshot, &self.root, expected);
        }
    }
}

/// Two members at the primary site and one at the standby.
fn two_sites(cluster: &mut Cluster) -> Members {
    let mut members = Members::of(cluster);
    members.grow_at(cluster, "primary");
    members.grow_at(cluster, "standby");
    cluster.wait_in_sync();
    members
}

/// Repeats a command until it succeeds, and returns its output. On a busy machine, an election can interrupt it.
fn ctl_with_retries(cluster: &Cluster, args: &[&str]) -> String {
    wait::until(&args.join(" "), || {
        let output = cluster.ctl(args);
        if output.code != 0 {
            println!("{}", output.stderr);
        }
        (output.code == 0).then(|| output.text().trim().to_owned())
    })
}

fn force_failover(cluster: &Cluster) -> Output {
    cluster.ctl(FORCE.into_iter().chain(["--yes"]))
}

fn assert_refused(output: &Output, reason: &str) {
    assert!(
        output.code != 0 && output.stderr.contains(reason),
        "{}: {}",
        output.code,
        output.stderr
    );
}

/// Repeats a command until it is refused with `reason`, which can depend on other controllers answering in time. The
/// command must never succeed. Without `--yes`, the attempts change nothing.
fn wait_for_refusal(cluster: &Cluster, args: &[&str], reason: &str) {
    wait::until(reason, || {
        let output = cluster.ctl(args);
        assert_ne!(output.code, 0);
        output.stderr.contains(reason).then_some(())
    });
}

fn is_paused(cluster: &Cluster) -> bool {
    ctl_with_retries(cluster, &["status"]).contains(PAUSED)
}

/// Copies the administrator's configuration directory to `OLD_CONTEXT`.
fn copy_context(cluster: &Cluster) {
    let mut copy = Command::new("cp");
    copy.arg("-a")
        .arg(cluster.config_dir())
        .arg(cluster.dir().join(OLD_CONTEXT));
    let _ = Output::of(copy).ok();
}

fn kill_standby(cluster: &Cluster, members: &Members) {
    members.process(STANDBY).kill();
    cluster.wait_for_members("led without the standby", |rows| {
        rows.iter()
            .any(|row| row["name"] == STANDBY && row["state"] == "unreachable")
    });
}

/// Kills the standby, replaces the text `from` by `to` in its configuration and its address, and starts it again.
fn restart_standby(cluster: &Cluster, members: &mut Members, from: &str, to: &str) {
    members.process(STANDBY).kill();
    let standby = members.all.get_mut(STANDBY).unwrap();
    let config = fs::read_to_string(&standby.config).unwrap();
    assert!(config.contains(from), "{config}");
    fs::write(&standby.config, config.replace(from, to)).unwrap();
    standby.address = standby.address.replace(from, to);
    members.start(cluster, STANDBY);
}

/// Replaces the primary site's members with empty ones.
fn rebuild_primary(cluster: &Cluster, members: &mut Members) {
    for name in PRIMARY {
        members.all.remove(name);
        members.grow_at(cluster, "primary");
    }
    cluster.wait_in_sync();
}

fn wait_for_leader_at_primary(cluster: &Cluster) {
    cluster.wait_for_members("led by the primary site", |rows| {
        rows.iter()
            .any(|row| row["role"] == "leader" && row["name"] != STANDBY)
    });
}

#[test]
fn the_standby_takes_over_from_a_destroyed_site_and_fails_back() {
    let mut cluster = Cluster::start_with(Options::with_test_clock());
    let mut files = FileSource::add(&mut cluster, "web1");
    // This source is in another vault, because damage also pauses retention.
    let mut expiring = FileSource::add(&mut cluster, "web2");
    expiring.use_short_policy(&cluster);
    let mut members = two_sites(&mut cluster);
    let cluster = &cluster;
    // The first snapshot is deleted later. Its large file then becomes garbage, so its pack is rewritten.
    let mut garbage = vec![0; 4 << 20];
    Rng::new(99).fill(&mut garbage);
    fs::write(files.root.join("garbage"), garbage).unwrap();
    let deleted = files.back_up(cluster);
    fs::remove_file(files.root.join("garbage")).unwrap();
    files.back_up(cluster);
    files.snapshots.remove(0);
    wait_for_refusal(cluster, &FORCE, "a forced failover is refused");

    // Leave a plan run unfinished. After the failover, the standby cannot know whether the primary site has continued
    // the run, so resuming it must require `--retry`.
    cluster.apply(
        "kind: RecoveryPlan\nname: move\nsteps:\n- {name: ask, approval: {}}\n\
         - {name: switch, command: {agent: web1, name: switch}}\n",
    );
    wait::until("the run to start", || {
        let output = cluster.ctl(["plan", "run", "move", "--detach"]);
        (output.code == 0 || output.stderr.contains("unfinished run")).then_some(())
    });

    // A huge `reserve` makes the standby's store count as full. The standby then misses a snapshot and a rewritten
    // pack, while its catalog keeps up.
    cluster.wait_in_sync();
    restart_standby(cluster, &mut members, "\"1MiB\"", "\"100000GiB\"");
    fs::write(files.root.join("missed"), "only the primary site has this").unwrap();
    // The backup fails while the standby leads. Afterwards the standby is not in sync, so it cannot lead again.
    let incomplete = ctl_with_retries(cluster, &["backup", "run", FILES, "--wait", "-o", "name"]);
    let packs_of = |name: &str| {
        let mut packs = objects(&members.all[name].store_dir);
        packs.retain(|path| path.starts_with("packs"));
        packs
    };
    ctl_with_retries(cluster, &["snapshot", "delete", &deleted]);
    cluster.set_clock_ahead(2 * DAY);
    wait::until("a pack to be rewritten", || {
        let is_collected = cluster.ctl(["gc", "--ignore-undo-period"]).code == 0;
        (is_collected && !packs_of(STANDBY).is_subset(&packs_of("ctl1"))).then_some(())
    });
    cluster.wait_equal_catalogs();
    for name in PRIMARY {
        members.process(name).kill();
        fs::remove_dir_all(&members.all[name].data_dir).unwrap();
        fs::remove_dir_all(&members.all[name].store_dir).unwrap();
    }
    restart_standby(cluster, &mut members, "\"100000GiB\"", "\"1MiB\"");

    let unconfirmed = cluster.ctl(FORCE);
    assert_refused(&unconfirmed, "What may be lost");
    assert_refused(&unconfirmed, "--yes");
    assert_refused(&unconfirmed, "ctl1 (site primary), ctl2 (site primary)");
    assert_refused(&unconfirmed, "which ctl3 has not received");
    let _ = force_failover(cluster).ok();
    assert!(force_failover(cluster).ok().stderr.contains("already forced"));
    assert!(is_paused(cluster));
    wait_for_refusal(cluster, &["plan", "resume", "move"], "--retry switch");
    assert_refused(&cluster.ctl(["gc"]), PAUSED);
    assert_refused(&cluster.ctl(["site", "failback"]), "ctl1, ctl2 must be imported");
    let status = ctl_with_retries(cluster, &["status"]);
    assert!(status.contains("damaged or missing pack"), "{status}");
    assert!(!status.contains("snapshot delete"), "{status}");
    expiring.back_up(cluster);
    let kept = expiring.back_up(cluster);
    // These restores need the pack that garbage collection removed from the catalog. The standby still has that pack,
    // but not its replacement.
    files.assert_all_restore(cluster);
    assert_ne!(
        cluster
            .restore(
                &format!("{FILES}@{incomplete}"),
                &cluster.dir().join("incomplete")
            )
            .code,
        0
    );
    ctl_with_retries(cluster, &["snapshot", "delete", &incomplete]);

    // The agent reconnects automatically, and the new generation survives a restart.
    files.back_up(cluster);
    members.process(STANDBY).kill();
    members.start(cluster, STANDBY);
    cluster.wait_in_sync();
    files.back_up(cluster);

    rebuild_primary(cluster, &mut members);
    wait_for_refusal(cluster, &["site", "failback", "--lost", "ctl1,ctl2"], "--yes");
    // Retention is paused: it had time during the restart and the rebuild, but has not deleted the older snapshot.
    expiring.assert_all_restore(cluster);
    assert!(cluster.snapshots(&expiring.source).len() >= 2);
    ctl_with_retries(cluster, &["site", "failback", "--lost", "ctl1,ctl2", "--yes"]);
    wait::until("retention to resume", || {
        (cluster.snapshots(&expiring.source) == [kept.as_str()]).then_some(())
    });
    ctl_with_retries(cluster, &["site", "failback"]);
    wait_for_leader_at_primary(cluster);
    assert!(!is_paused(cluster));
    files.back_up(cluster);
    files.assert_all_restore(cluster);
    let audit = ctl_with_retries(cluster, &["audit"]);
    assert!(
        audit.contains("site.force-failover") && audit.contains("member.declare-lost"),
        "{audit}"
    );
}

/// The old site acknowledges backups before and after the failover, and neither side learns of the other's.
#[test]
fn after_failback_everything_restores_that_either_side_acknowledged() {
    let mut world = Archiving::start("");
    let mut files = FileSource::add(&mut world.cluster, "web1");
    world.server.execute("CREATE TABLE t (n int)");
    let _ = world.cluster.backup(archiving::SOURCE).ok();
    let mut members = two_sites(&mut world.cluster);
    // An address at which clients can reach the standby, but the other members cannot.
    let hidden_address = members.all[STANDBY].address.replace(PEER_HOST, HIDDEN_HOST);
    let _ = world.cluster.ctl(["address", "add", &hidden_address]).ok();
    let offsite = world.cluster.dir().join("offsite");
    fs::create_dir(&offsite).unwrap();
    world.cluster.apply(&format!(
        "kind: Store\nname: copy\nsite: offsite\nlocation: {}\n",
        offsite.display()
    ));
    let shared_snapshot = files.back_up(&world.cluster);
    let write_and_archive = |world: &Archiving| {
        world
            .server
            .execute("INSERT INTO t SELECT generate_series(1, 1000)");
        world.archive_all();
        world.wait_drained();
    };
    write_and_archive(&world);
    world.cluster.wait_in_sync();
    world.cluster.wait_equal_catalogs();

    // The primary site keeps its quorum and continues without the standby.
    kill_standby(&world.cluster, &members);
    let mut late_files = FileSource::add(&mut world.cluster, "web2");
    let cluster = &world.cluster;
    ctl_with_retries(
        cluster,
        &["snapshot", "hold", &shared_snapshot, "--reason", "audit"],
    );
    for _ in 0..2 {
        files.back_up(cluster);
        write_and_archive(&world);
    }
    copy_context(cluster);
    PRIMARY.iter().for_each(|name| members.process(name).kill());
    world.cluster.kill_agent("web2");
    let cluster = &world.cluster;

    // The standby has none of those changes, and reuses the same journal page numbers.
    members.start(cluster, STANDBY);
    let _ = force_failover(cluster).ok();
    assert_eq!(cluster.snapshots(FILES)[0], shared_snapshot);
    let newest = files.back_up(cluster);
    write_and_archive(&world);
    let owner_stamp = || fs::read_to_string(offsite.join("holdfast-store.owner")).unwrap_or_default();
    // The stamp ends with a counter that holds the cluster generation above bit 40.
    wait::until("the new generation to stamp the secondary store", || {
        Some(owner_stamp()).filter(|text| {
            text.split_whitespace()
                .last()
                .and_then(|number| number.parse::<u64>().ok())
                > Some(1 << 40)
        })
    });

    // Agents and operators that have seen the new generation refuse the old one, although it has a quorum.
    members.process(STANDBY).kill();
    let (agent, stamp) = (cluster.agent_process("web1"), owner_stamp());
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

    // The old generation still serves a host and an operator that have not seen the new one, but it does not write to
    // the secondary store.
    world.cluster.start_agent("web2", None);
    let (world, cluster) = (&world, &world.cluster);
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
    assert_eq!(owner_stamp(), stamp);
    // `doctor` brings the leader's catalog backup up to date.
    let _ = at_old_site(&["doctor"]);
    for name in PRIMARY {
        let store = members.all[name].store_dir.to_str().unwrap();
        wait::until("the store to be complete", || {
            let listed = cluster.ctl(["recover", "--from", store, "--kit", "kit.txt", "--list"]);
            (listed.code == 0 && listed.text().contains(&late_snapshot)).then_some(())
        });
    }

    // Both generations run side by side.
    restart_standby(cluster, &mut members, PEER_HOST, HIDDEN_HOST);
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

    // The old members stop as soon as they reach the new generation.
    restart_standby(cluster, &mut members, HIDDEN_HOST, PEER_HOST);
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

    rebuild_primary(cluster, &mut members);
    ctl_with_retries(cluster, &["site", "failback"]);
    wait_for_leader_at_primary(cluster);
    assert_eq!(cluster.snapshots(FILES)[0], newest);
    wait_for_refusal(cluster, &["snapshot", "delete", &shared_snapshot], "is held");
    late_files.back_up(cluster);
    write_and_archive(world);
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

/// The standby misses a key rotation and a policy change, two operators force a failover, and one names the wrong store.
#[test]
fn missed_changes_and_operator_mistakes_lose_no_backup() {
    let mut cluster = Cluster::start_with(Options::default());
    let mut files = FileSource::add(&mut cluster, "web1");
    files.use_short_policy(&cluster);
    let mut members = two_sites(&mut cluster);
    let cluster = &cluster;
    let renew = [
        "--config-dir",
        "new",
        "admin",
        "renew",
        "--kit",
        "kit.txt",
        "--admin",
        "recovery-kit",
    ];
    wait_for_refusal(
        cluster,
        &[&renew[..], &["--address", cluster.address()]].concat(),
        "is reserved",
    );
    cluster.wait_equal_catalogs();
    kill_standby(cluster, &members);
    cluster.apply(&SHORT_POLICY.replace("last: 1", "last: 50"));
    ctl_with_retries(cluster, &["key", "rotate", "web1"]);
    let missed = files.back_up(cluster);
    // `doctor` brings the leader's catalog backup up to date.
    let _ = cluster.ctl(["doctor"]);
    for name in PRIMARY {
        let store = members.all[name].store_dir.to_str().unwrap();
        wait::until("the store to be complete", || {
            let listed = cluster.ctl(["recover", "--from", store, "--kit", "kit.txt", "--list"]);
            (listed.code == 0 && listed.text().contains(&missed)).then_some(())
        });
    }
    copy_context(cluster);
    PRIMARY.iter().for_each(|name| members.process(name).kill());

    // Force a failover on `ctl2`, and then on the standby. Neither knows of the other, but their generation numbers
    // must still differ.
    members.start(cluster, "ctl2");
    let args = [
        "--config-dir",
        OLD_CONTEXT,
        "site",
        "failover",
        "primary",
        "--force",
        "--kit",
        "kit.txt",
        "--yes",
    ];
    let first = cluster.ctl(args).ok().stderr;
    assert!(first.contains("serving generation 2."), "{first}");
    members.process("ctl2").kill();
    members.start(cluster, STANDBY);
    let second = force_failover(cluster).ok().stderr;
    assert!(second.contains("serving generation 3."), "{second}");

    ctl_with_retries(cluster, &["key", "distribute", "web1"]);
    assert_refused(&cluster.ctl(["key", "rotate", "web1"]), PAUSED);
    files.back_up(cluster);

    let store =
        |name: &str, store_owner: &str| format!("{name}={}", members.all[store_owner].store_dir.display());
    let (ctl1, ctl2) = (store("ctl1", "ctl1"), store("ctl2", "ctl2"));
    ctl_with_retries(cluster, &["site", "failback", "--lost", "ctl1,ctl2", "--yes"]);
    members.all.remove("ctl1");
    let rebuilt = members.grow_at(cluster, "primary");
    let wrong = format!("ctl1={}", members.all[&rebuilt].store_dir.display());
    let again = ["site", "failback", "--kit", "kit.txt", "--again", "--import"];
    wait_for_refusal(
        cluster,
        &[&again[..], &[wrong.as_str()]].concat(),
        "in use by the cluster",
    );
    assert!(!is_paused(cluster));

    let import = [&again[..], &[ctl1.as_str(), "--import", ctl2.as_str()]].concat();
    wait::until("the import to report the policy", || {
        let output = cluster.ctl(&import);
        assert_ne!(output.code, 0, "{}", output.stderr);
        println!("{}", output.stderr);
        output
            .stderr
            .contains("web1/files has policy short here")
            .then_some(())
    });
    assert!(is_paused(cluster));
    cluster.apply(&SHORT_POLICY.replace("last: 1", "last: 50"));
    ctl_with_retries(cluster, &import);
    assert!(!is_paused(cluster));
    files.back_up(cluster);
    files.assert_all_restore(cluster);
}
