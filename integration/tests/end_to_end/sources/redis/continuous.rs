//! Tests point-in-time recovery of Redis from its replication stream. A *base* is a snapshot from which the stream is
//! replayed. A restore exits with 10 (not found) if its target time is not recoverable.

mod failovers;
mod group;
mod histories;
mod independence;
mod load;
mod protect_group;
mod rollbacks;
mod settings;

use crate::{
    sources::redis::{SOURCE, assert_reports, ctl},
    stores::takeover::with_kit,
};
use holdfast_integration::{
    harness::{
        Cluster, Output,
        exit_code::{FINDINGS, INVALID, NOT_FOUND},
        redis::{AGENT, Server},
    },
    seed::{self, Rng},
    wait,
};
use load::{Load, WriteLog, now, writes};
use std::{fs, path::PathBuf, process::Command, time::Duration};

/// The server option for a replication backlog that is large enough to bridge an outage.
const BACKLOG: &str = "--repl-backlog-size 64mb";
/// An outage that is longer than the maximum interval between heartbeats that restores tolerate.
const OUTAGE: Duration = Duration::from_secs(3);

/// Runs `date -ud` with a time and an output format.
fn date(arguments: [&str; 2]) -> String {
    let output = Command::new("date").arg("-ud").args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim().into()
}

fn format_time(millis: u64) -> String {
    date([&format!("@{}.{:03}", millis / 1000, millis % 1000), "+%FT%T.%3NZ"])
}

fn parse_time(time: &str) -> u64 {
    date([time, "+%s%3N"]).parse().unwrap()
}

/// The states of the periods in `describe journal` that contain this time.
fn listed_states(cluster: &Cluster, time: u64) -> Vec<String> {
    let journal = cluster.ctl(["describe", "journal", SOURCE, "-o", "json"]).json();
    let bound = |period: &serde_json::Value, key: &str| parse_time(period[key].as_str().unwrap());
    (journal["periods"].as_array().unwrap().iter())
        .filter(|period| (bound(period, "from")..bound(period, "to")).contains(&time))
        .map(|period| period["state"].as_str().unwrap().to_owned())
        .collect()
}

/// Declares a continuous source, and waits for the base snapshot that its agent requests.
pub(crate) fn start_following(cluster: &mut Cluster, server: &Server) {
    cluster.add_redis_agent(&format!("[redis.main]\nurl = '{}'", server.url));
    cluster.apply_redis(SOURCE, "continuous: true");
    wait::until("the first base", || {
        let output = dry_run(cluster, "");
        output.text().contains("would replay").then_some(())
    });
}

fn replica_of(cluster: &Cluster, primary: &Server) -> Server {
    let options = format!("{BACKLOG} --replicaof 127.0.0.1 {}", primary.port);
    let replica = Server::start(&cluster.dir().join("replica"), &options);
    replica.wait_for("master_link_status", "up");
    replica
}

fn dry_run(cluster: &Cluster, options: &str) -> Output {
    let dir = cluster.dir().join("unused");
    ctl(
        cluster,
        &format!("restore {SOURCE} --dry-run --to {} {options}", dir.display()),
    )
}

/// Waits until the journal is confirmed complete up to the current time.
pub(crate) fn wait_stored(cluster: &Cluster) {
    let present = now();
    wait::until("a heartbeat", || {
        let output = dry_run(cluster, "-o json");
        (output.code == 0 && complete_until(&output) > present).then_some(())
    });
}

/// The time, in Unix milliseconds, up to which a restore reports that it has every write.
fn complete_until(restore: &Output) -> u64 {
    restore.json()["counts"]["recovered_until_ms"]
        .as_u64()
        .unwrap_or(0)
}

/// Parses the nearest recoverable times, in Unix milliseconds, from the error of a refused restore.
fn nearest_times(refusal: &Output) -> Vec<u64> {
    let (_, rest) =
        (refusal.stderr.split_once("nearest recoverable")).unwrap_or_else(|| panic!("{refusal:?}"));
    let words = rest.split([' ', ';']);
    words.filter(|word| word.ends_with('Z')).map(parse_time).collect()
}

/// Returns `target` if it is recoverable. On an overloaded machine, late heartbeats can leave the state at `target`
/// uncertain; the result is then the preceding recoverable time.
fn recoverable_time(cluster: &Cluster, target: u64) -> u64 {
    let output = dry_run(cluster, &format!("--at {}", format_time(target)));
    if output.code == 0 {
        return target;
    }
    assert!(output.stderr.contains("uncertain"), "{output:?}");
    nearest_times(&output)[0]
}

fn new_dir(cluster: &Cluster) -> PathBuf {
    let parent = cluster.dir().join("agent-restores");
    fs::create_dir_all(&parent).unwrap();
    parent.join(fs::read_dir(&parent).unwrap().count().to_string())
}

/// Restores to a new directory and starts a server on its AOF.
fn restore(cluster: &Cluster, options: &str) -> (Output, Server) {
    let dir = new_dir(cluster);
    let output = ctl(
        cluster,
        &format!("restore {SOURCE} --to {} {options}", dir.display()),
    )
    .ok();
    (output, Server::start(&dir, "--appendonly yes"))
}

/// Restores to `target`, and checks the data against the recorded writes. Returns the restored server.
fn assert_restores(cluster: &Cluster, record: &WriteLog, target: u64) -> Server {
    let (output, server) = restore(cluster, &format!("--at {} -o json", format_time(target)));
    record.assert_matches(&server, complete_until(&output), target);
    let increment = fs::read(server.dir.join("appendonlydir/appendonly.aof.1.incr.aof")).unwrap();
    let increment = String::from_utf8_lossy(&increment).to_lowercase();
    // Commands that change no data must not be in the restored AOF.
    for name in ["ping", "publish", "replconf"] {
        assert!(!increment.contains(&format!("\n{name}\r")), "{name}");
    }
    server
}

fn wait_status(cluster: &Cluster, text: &str) {
    wait::until(&format!("{text:?} in the status"), || {
        let output = cluster.ctl(["status"]);
        (output.text() + &output.stderr).contains(text).then_some(())
    });
}

#[test]
fn flushall_under_load_is_undone_by_every_kind_of_restore() {
    let mut cluster = Cluster::start();
    let server = Server::start(&cluster.dir().join("redis"), BACKLOG);
    let load = Load::start(&server, WriteLog::default());
    start_following(&mut cluster, &server);
    let base = cluster.snapshots(SOURCE).pop().unwrap();
    assert_reports(cluster.ctl(["check", SOURCE]), 0, "no problems found");
    server.run("SET marker yes");
    wait_stored(&cluster);
    wait::pause_for(Duration::from_secs(1));
    let flushed_at = now();
    server.run("FLUSHALL");
    wait::pause_for(Duration::from_millis(100));
    let record = load.stop();
    wait_stored(&cluster);

    let target = recoverable_time(&cluster, flushed_at - 1000);
    let at = format_time(target);
    let undone = assert_restores(&cluster, &record, target);
    assert!(undone.query::<bool>("EXISTS marker"));
    let digest = undone.digest();
    assert_eq!(Server::start(&undone.dir, "--appendonly no").digest(), digest);
    assert_eq!(
        restore(&cluster, &format!("--at {at} --agent {AGENT}"))
            .1
            .digest(),
        digest
    );

    let empty = Server::start(&cluster.dir().join("empty"), "");
    let _ = ctl(
        &cluster,
        &format!("restore {SOURCE}@{at} --keys * --into {}", empty.url),
    )
    .ok();
    assert_eq!(empty.digest(), digest);

    let dir = new_dir(&cluster);
    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: undo\nsteps: [{{name: cache, restore: {{source: {SOURCE}, agent: {AGENT}, to: {dir:?}}}}}]\n"
    ));
    // The measured RPO is shorter than the time since FLUSHALL, which shows that the drill has replayed the stream.
    let drill = ctl(&cluster, "plan drill undo -o json").ok().json();
    assert!(
        drill["rpo"]["measured_ms"].as_u64().unwrap() < now() - flushed_at,
        "{drill}"
    );
    let drill = ctl(&cluster, &format!("plan drill undo --at {at} -o json"))
        .ok()
        .json();
    let point = parse_time(drill["snapshots"][0]["recovery_point"].as_str().unwrap());
    assert!((target - 3500..=target).contains(&point), "{drill}");
    let run = ctl(&cluster, &format!("plan run undo --at {at} -o json"))
        .ok()
        .json();
    let point = parse_time(run["recovery_point"].as_str().unwrap());
    assert!((target - 3500..=target).contains(&point), "{point} {target}");
    assert_eq!(Server::start(&dir, "").digest(), digest);
    assert_reports(
        cluster.ctl(["verify", SOURCE, "--test-restore", "--wait"]),
        0,
        "replayed",
    );

    // The default target is the latest state. A named snapshot is restored without replay.
    assert_eq!(restore(&cluster, "").1.digest(), server.digest());
    let dir = new_dir(&cluster);
    let _ = cluster.restore(&format!("{SOURCE}@{base}"), &dir).ok();
    assert!(!Server::start(&dir, "").query::<bool>("EXISTS marker"));
    assert_reports(dry_run(&cluster, "--xid 7"), INVALID, "does not apply");
    assert_reports(
        dry_run(&cluster, &format!("--at {at} --exclusive")),
        INVALID,
        "--exclusive",
    );

    let _ = ctl(&cluster, &format!("export {base} --wal-until {at} --to usb")).ok();
    cluster.kill_controller();
    let dir = new_dir(&cluster);
    let recover = ["recover", &base, "--at", &at, "--to", dir.to_str().unwrap()];
    let _ = with_kit(&cluster, &cluster.kit(), &recover).ok();
    assert_eq!(Server::start(&dir, "").digest(), digest);
    let dir = new_dir(&cluster);
    let recover = format!(
        "recover --from usb --kit kit.txt {base} --at {at} --to {}",
        dir.display()
    );
    let _ = ctl(&cluster, &recover).ok();
    assert_eq!(Server::start(&dir, "").digest(), digest);
}

#[test]
fn random_targets_match_the_writer_across_a_sentinel_failover() {
    let mut cluster = Cluster::start();
    let primary = Server::start(&cluster.dir().join("primary"), BACKLOG);
    let replica = replica_of(&cluster, &primary);
    let sentinel = Server::sentinel(&cluster.dir().join("sentinel"), &primary);
    wait::until("the Sentinel to find the replica", || {
        sentinel.info("master0").contains("slaves=1").then_some(())
    });
    let load = Load::start(&primary, WriteLog::default());
    start_following(&mut cluster, &sentinel);
    replica.wait_for("connected_slaves", "1");
    primary.wait_for("connected_slaves", "1");
    wait_stored(&cluster);
    let (first, bases) = (now(), cluster.snapshots(SOURCE));
    wait_stored(&cluster);

    // The former primary keeps accepting writes, which must never reach the journal.
    let before_failover = now();
    wait::until("the failover", || {
        let _ = sentinel.try_query::<()>("SENTINEL FAILOVER group");
        wait::poll(Duration::from_secs(5), || {
            (replica.info("role") == "master").then_some(())
        })
    });
    wait::until("the Sentinel to name the new primary", || {
        let address = format!("address=127.0.0.1:{},", replica.port);
        sentinel.info("master0").contains(&address).then_some(())
    });
    let load = Load::start(&replica, load.stop());
    wait_stored(&cluster);
    let after_failover = now();
    let record = load.stop();
    wait_stored(&cluster);

    let mut random = Rng::new(seed::of_run("redis targets"));
    let mut targets = vec![before_failover, after_failover];
    targets.extend((0..seed::count(2, 30)).map(|_| first + random.below(after_failover - first)));
    for target in targets {
        assert_restores(&cluster, &record, recoverable_time(&cluster, target));
    }
    let (_, latest) = restore(&cluster, "");
    assert_eq!(
        (writes(&latest), latest.digest()),
        (record.count(), replica.digest())
    );
    // Replay from the first base snapshot crosses the failover.
    let (oldest, dir) = (bases.last().unwrap(), new_dir(&cluster));
    let _ = ctl(
        &cluster,
        &format!("restore {SOURCE}@{oldest} --latest --to {}", dir.display()),
    )
    .ok();
    assert_eq!(Server::start(&dir, "").digest(), replica.digest());
}

#[test]
fn an_outage_of_the_agent_is_bridged_by_the_backlog_or_refused_as_a_gap() {
    let mut cluster = Cluster::start();
    let options = format!("{BACKLOG} --rename-command FLUSHDB wipe");
    let server = Server::start(&cluster.dir().join("redis"), &options);
    start_following(&mut cluster, &server);
    let restored_value =
        |cluster: &Cluster, options: &str| restore(cluster, options).1.query::<String>("GET key");
    server.run("SET key first");
    wait_stored(&cluster);

    cluster.kill_agent(AGENT);
    // The backlog bridges this outage, but the times of the writes within it are uncertain.
    server.run("SET key late");
    wait::pause_for(OUTAGE);
    let during_outage = format_time(now());
    server.run("SET key later");
    cluster.start_agent(AGENT, None);
    wait_stored(&cluster);
    let refusal = dry_run(&cluster, &format!("--at {during_outage}")).expect_code(NOT_FOUND);
    assert!(refusal.stderr.contains("uncertain"), "{refusal:?}");
    let values = nearest_times(&refusal).into_iter();
    let values: Vec<_> = values
        .map(|at| restored_value(&cluster, &format!("--at {}", format_time(at))))
        .collect();
    assert_eq!(values, ["first", "later"]);
    wait::until("the journal to list the uncertain period", || {
        (listed_states(&cluster, parse_time(&during_outage)) == ["uncertain"]).then_some(())
    });
    assert_eq!(
        restored_value(&cluster, &format!("--at {during_outage} --accept-loss")),
        "first"
    );

    cluster.kill_agent(AGENT);
    // This outage overflows the backlog, which leaves a gap.
    server.run("CONFIG SET repl-backlog-size 16kb");
    for _ in 0..50 {
        server.run(&format!("SET filler {}", "x".repeat(20_000)));
    }
    server.run("SET key unseen");
    wait::pause_for(Duration::from_millis(300));
    let during_outage = format_time(now());
    cluster.start_agent(AGENT, None);
    cluster.wait_connected(AGENT);
    let _ = cluster.backup(SOURCE).ok();
    wait_stored(&cluster);
    let refusal = dry_run(&cluster, &format!("--at {during_outage}")).expect_code(NOT_FOUND);
    assert!(refusal.stderr.contains("gap"), "{refusal:?}");
    let values = nearest_times(&refusal).into_iter();
    let values: Vec<_> = values
        .map(|at| restored_value(&cluster, &format!("--at {}", format_time(at))))
        .collect();
    assert_eq!(values, ["later", "unseen"]);
    assert_reports(
        cluster.ctl(["describe", "journal", SOURCE]),
        0,
        "full resynchronisation",
    );
    wait_status(&cluster, "repl-backlog-size");

    // A renamed command cannot be replayed, so it leaves a gap as well.
    server.run("wipe; SET key wiped");
    let during_outage = format_time(now() + 1);
    wait::until("the gap", || {
        let journal = cluster.ctl(["describe", "journal", SOURCE]);
        journal
            .text()
            .contains("renamed or unknown command")
            .then_some(())
    });
    let _ = cluster.backup(SOURCE).ok();
    wait_stored(&cluster);
    let values = nearest_times(&dry_run(&cluster, &format!("--at {during_outage}")).expect_code(NOT_FOUND));
    let values: Vec<_> = values
        .into_iter()
        .map(|at| restored_value(&cluster, &format!("--at {}", format_time(at))))
        .collect();
    assert_eq!(values, ["unseen", "wiped"]);
    assert_reports(
        dry_run(&cluster, ""),
        0,
        "would restore a snapshot of about 1 keys",
    );
}

#[test]
fn a_disconnected_replica_confirms_nothing_and_a_scan_is_never_a_base() {
    let mut cluster = Cluster::start();
    let primary = Server::start(&cluster.dir().join("primary"), BACKLOG);
    let replica = replica_of(&cluster, &primary);
    // The replication stream does not repeat this SELECT after the snapshot, so replay must start in database 5.
    primary.run("CONFIG SET repl-ping-replica-period 1; SELECT 5; SET key first; WAIT 1 0");
    start_following(&mut cluster, &replica);
    let mut connection = primary.connect();
    let mut commands = redis::pipe();
    commands.cmd("SELECT").arg(5).set("large", vec![b'\n'; 6 << 20]);
    commands.cmd("WAIT").arg(1).arg(0).exec(&mut connection).unwrap();
    wait_stored(&cluster);

    // Wrong credentials keep the replica disconnected from its primary.
    replica.run("CONFIG SET masteruser unknown masterauth wrong; CLIENT KILL TYPE master");
    primary.run("SELECT 5; SET key unseen");
    wait::pause_for(Duration::from_millis(300));
    let during = format!("--at {}", format_time(now()));
    wait::pause_for(OUTAGE);
    assert_reports(dry_run(&cluster, &during), NOT_FOUND, "after the end");
    for setting in ["masteruser", "masterauth"] {
        let mut reset = redis::cmd("CONFIG");
        reset
            .arg(&["SET", setting, ""])
            .exec(&mut replica.connect())
            .unwrap();
    }
    replica.wait_for("master_link_status", "up");

    cluster.apply_redis(SOURCE, "method: scan");
    let _ = cluster.backup(SOURCE).ok();
    let scanned = cluster.snapshots(SOURCE).remove(0);
    cluster.apply_redis(SOURCE, "continuous: true");
    primary.run("SELECT 5; APPEND key -and-more; WAIT 1 0");
    wait_stored(&cluster);
    assert_reports(dry_run(&cluster, &during), NOT_FOUND, "uncertain");
    assert_eq!(restore(&cluster, "").1.digest(), primary.digest());
    let line = format!(
        "restore {SOURCE}@{scanned} --latest --to {}",
        new_dir(&cluster).display()
    );
    assert_reports(ctl(&cluster, &line), NOT_FOUND, "without `continuous: true`");
}

#[test]
fn the_agent_is_never_promoted_and_risky_settings_are_reported() {
    let mut cluster = Cluster::start();
    let server = Server::start(
        &cluster.dir().join("redis"),
        "--repl-backlog-size 1mb --repl-ping-replica-period 3600",
    );
    start_following(&mut cluster, &server);
    // While the server's replication offset is 0, the agent's acknowledgement would make it a failover candidate. So
    // the agent keeps no replication link yet, and attaches only briefly to keep the backlog from expiring.
    wait::until("the renewal of the backlog", || {
        let count = server.info("sync_partial_ok").parse::<u32>();
        count.is_ok_and(|count| count > 0).then_some(())
    });
    server.wait_for("connected_slaves", "0");
    assert_eq!(server.info("master_repl_offset"), "0");
    server.run("SET key value");
    server.wait_for("connected_slaves", "1");
    wait_stored(&cluster);
    assert!(server.info("slave0").contains("port=0,state=online,offset=0"));
    assert_eq!(server.query::<u32>("SET key other; WAIT 1 100"), 0);

    // Hash fields can expire since Redis 7.4 and Valkey 9. Redis, but not Valkey, replays their expiry incorrectly.
    let expiry = server.try_query::<redis::Value>("HSET hash a 1; HEXPIRE hash 3600 FIELDS 1 a");
    wait_stored(&cluster);
    let preview = dry_run(&cluster, "").ok();
    assert_eq!(
        (preview.text() + &preview.stderr).contains("hash fields with an expiry time may be wrong"),
        expiry.is_ok() && server.info("valkey_version").is_empty(),
        "{preview:?}"
    );

    server.run("FAILOVER");
    wait_status(&cluster, "FAILOVER ABORT");
    assert_eq!(server.info("role"), "master");
    server.run("FAILOVER ABORT");
    for (setting, value) in [("repl-backlog-size", "1mb"), ("min-replicas-to-write", "1")] {
        server.run(&format!("CONFIG SET {setting} {value}"));
        assert_reports(cluster.ctl(["check", SOURCE]), FINDINGS, setting);
        wait_status(&cluster, setting);
    }
    let document = cluster.dir().join("scan.yaml");
    fs::write(
        &document,
        format!("kind: Source\nname: {SOURCE}\nredis: {{continuous: true, method: scan}}\n"),
    )
    .unwrap();
    assert_reports(
        ctl(&cluster, &format!("apply -f {}", document.display())),
        INVALID,
        "method: replication",
    );
}
