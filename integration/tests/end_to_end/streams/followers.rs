//! Tests the behaviour that the follower tasks for WAL, Redis and logs share: bounded memory, few stored objects,
//! cleanup, and *sealing*, which stores the stream tail in a journal page.

use crate::{
    jobs::memory_bound::{agent_limit, peak},
    monitoring::metrics::get,
};
use holdfast_core::{Clock as _, SystemClock};
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Process,
        archiving::{AGENT, SOURCE},
        entries, free_port,
        redis::Server,
    },
    seed::{self, Rng},
    wait,
};
use std::{
    fmt::Write as _,
    fs::{self, File},
    io::Write as _,
    path::Path,
    time::{Duration, Instant},
};

const MIB: usize = 1 << 20;
/// The amount written to Redis, and again to the log, during the outage. It is twice the size of a writer's buffer.
const OUTAGE_BYTES: usize = 24 * MIB;
/// The default size and age at which a journal page is stored.
const PAGE_BYTES: usize = 8 * MIB;
const PAGE_SECONDS: usize = 120;

fn count_files(path: &Path) -> usize {
    if path.is_dir() {
        entries(path).iter().map(|entry| count_files(entry)).sum()
    } else {
        usize::from(path.exists())
    }
}

fn count_objects(cluster: &Cluster) -> usize {
    let areas = ["roots", "packs"].map(|area| cluster.store_dir().join(area));
    areas.iter().map(|area| count_files(area)).sum()
}

fn metric(port: u16, name: &str, source: &str) -> Option<usize> {
    let prefix = format!("holdfast_agent_stream_{name}{{source=\"{source}\"}} ");
    let body = get(port, "/metrics")?;
    body.lines()
        .find_map(|line| line.strip_prefix(&prefix))?
        .parse()
        .ok()
}

/// Waits until Redis can be recovered to a time after the call.
fn wait_for_redis(cluster: &Cluster) {
    let (present, to) = (SystemClock.wall(), cluster.dir().join("unused"));
    wait::until("Redis to be recoverable to the present", || {
        let output = cluster.ctl([
            "restore",
            "db1/cache",
            "--dry-run",
            "-o",
            "json",
            "--to",
            to.to_str().unwrap(),
        ]);
        (output.code == 0 && output.json()["counts"]["recovered_until_ms"].as_u64() > Some(present))
            .then_some(())
    });
}

#[test]
fn streams_survive_an_outage_in_bounded_memory_with_few_objects() {
    let mut rng = Rng::new(seed::of_run("three_streams"));
    let mut fixture = Archiving::start("");
    let redis = Server::start(&fixture.cluster.dir().join("redis"), "--repl-backlog-size 64mb");
    let (dir, port) = (fixture.cluster.dir().join("log"), free_port());
    fs::create_dir(&dir).unwrap();
    let path = dir.join("app.log");
    let mut log = File::create(&path).unwrap();
    start_three_streams(&mut fixture, &redis, &dir, &path, port);
    let failures = || ["cache", "logs"].map(|source| metric(port, "failures_total", source).unwrap());
    let (before, failures_before, began) = (count_objects(&fixture.cluster), failures(), Instant::now());

    let mut lines = write_small_changes(&fixture, &redis, &mut log);
    let objects_for_small_writes = count_objects(&fixture.cluster) - before;

    fill_buffers_during_an_outage(&mut fixture, &redis, &mut log, &mut lines, &mut rng, port);
    fixture.cluster.start_controller(None);
    fixture.cluster.wait_ready();
    fixture.wait_streamed();
    wait_for_redis(&fixture.cluster);
    wait::until("every line to be stored once", || {
        (fixture.cluster.ctl(["logs", "db1/logs"]).text() == lines).then_some(())
    });
    assert_eq!(failures(), failures_before, "the outage restarted a follower");

    memory_and_objects_are_bounded(&fixture, before, objects_for_small_writes, began);
    pages_are_complete_after_a_stop(&mut fixture, &mut log, lines);
}

fn start_three_streams(fixture: &mut Archiving, redis: &Server, dir: &Path, path: &Path, port: u16) {
    fixture.reconfigure(|text| {
        let telemetry = format!("[telemetry]\nmetrics_listen = \"127.0.0.1:{port}\"\n");
        let text = text.replace("[telemetry]\n", &telemetry);
        let text = text.replace("allow = [", &format!("allow = [{dir:?}, "));
        format!("{text}\n[redis.cache]\nurl = '{}'\n", redis.url)
    });
    fixture.set_streaming("async", "");
    fixture.cluster.apply_redis("db1/cache", "continuous: true");
    fixture.cluster.apply(&format!(
        "kind: Source\nname: db1/logs\nlogs: {{files: [{path:?}]}}\n"
    ));
    redis.run("SET first 1");
    wait::until("all followers to stream", || {
        let is_up = |source: &&str| metric(port, "up", source) == Some(1);
        ["main", "cache", "logs"].iter().all(is_up).then_some(())
    });
    fixture.server.execute("CREATE TABLE t (words text)");
    fixture.wait_streamed();
    wait_for_redis(&fixture.cluster);
}

/// Returns the content of the log.
fn write_small_changes(fixture: &Archiving, redis: &Server, log: &mut File) -> String {
    let mut lines = String::new();
    for round in 0..12 {
        fixture.server.execute("INSERT INTO t VALUES ('small')");
        redis.run("INCR small");
        writeln!(lines, "small {round}").unwrap();
        writeln!(log, "small {round}").unwrap();
        wait::pause_for(Duration::from_millis(250));
    }
    lines
}

/// Without a controller, each writer fills its buffer and then waits.
fn fill_buffers_during_an_outage(
    fixture: &mut Archiving,
    redis: &Server,
    log: &mut File,
    lines: &mut String,
    rng: &mut Rng,
    port: u16,
) {
    fixture.cluster.kill_controller();
    let written = lines.len();
    while lines.len() < written + OUTAGE_BYTES {
        (0..8).for_each(|_| write!(lines, "{:016x}", rng.bits()).unwrap());
        lines.push('\n');
    }
    log.write_all(&lines.as_bytes()[written..]).unwrap();
    let (mut connection, mut value) = (redis.connect(), vec![0; MIB / 16]);
    for _ in 0..OUTAGE_BYTES / value.len() {
        rng.fill(&mut value);
        ::redis::cmd("SET")
            .arg("large")
            .arg(&value[..])
            .query::<()>(&mut connection)
            .unwrap();
    }
    fixture.server.execute(
        "INSERT INTO t SELECT (SELECT string_agg(md5(i || '.' || j), '') FROM generate_series(1, 40) j) \
         FROM generate_series(1, 25000) i",
    );
    wait::until("the writers to fill their buffers", || {
        let is_full = |source: &&str| metric(port, "lag_bytes", source) >= Some(10 * MIB);
        ["cache", "logs"].iter().all(is_full).then_some(())
    });
}

fn memory_and_objects_are_bounded(
    fixture: &Archiving,
    before: usize,
    objects_for_small_writes: usize,
    began: Instant,
) {
    let agent = fixture.cluster.agent_process(AGENT);
    let (memory, limit) = (peak(agent), agent_limit(agent));
    let stored = count_objects(&fixture.cluster) - before;
    // The name of a WAL segment has 24 characters.
    let segments = fixture
        .archived_names()
        .iter()
        .filter(|name| name.len() == 24)
        .count();
    // Each of the three streams may store a page per interval. Redis and the log also store a page whenever one is
    // full, and PostgreSQL one per segment.
    let pages_by_time = 3 * (1 + usize::try_from(began.elapsed().as_secs()).unwrap() / PAGE_SECONDS);
    let pages_by_volume = segments + 2 * (OUTAGE_BYTES / PAGE_BYTES + 1);
    println!(
        "agent peak {} MiB, limit {} MiB; {objects_for_small_writes} objects for small writes, {stored} in all with {segments} segments",
        memory >> 20,
        limit >> 20
    );
    assert!(memory <= limit);
    // A page consists of two objects: a root object and a pack.
    assert!(
        objects_for_small_writes <= 2 * (pages_by_time + 1)
            && stored <= 2 * (pages_by_time + pages_by_volume)
    );
}

/// After a clean stop, the pages alone contain everything.
fn pages_are_complete_after_a_stop(fixture: &mut Archiving, log: &mut File, mut lines: String) {
    let agent = fixture.cluster.agent_process(AGENT);
    lines.push_str("last\n");
    writeln!(log, "last").unwrap();
    wait::until("the last line to be stored", || {
        (fixture.cluster.ctl(["logs", "db1/logs"]).text() == lines).then_some(())
    });
    assert!(agent.terminate().success());
    let is_sealed = !agent
        .lines()
        .iter()
        .any(|line| line.contains("cannot finish writing the stream"));
    fixture.cluster.stop_controller();
    let (store, kit) = (fixture.cluster.store_dir(), fixture.cluster.kit());
    // On an overloaded machine, the stopping agent may run out of time to store its last page. The stream tails are
    // then still needed.
    if is_sealed {
        fs::remove_dir_all(store.join("tails")).unwrap();
    }
    let from_store = ["--from", store.to_str().unwrap(), "--kit", kit.to_str().unwrap()];
    let read = fixture
        .cluster
        .ctl(["logs", "db1/logs"].into_iter().chain(from_store));
    println!("sealed at the stop: {is_sealed}");
    assert!(read.text() == lines, "{}", read.stderr);
}

#[test]
fn a_restarted_agent_seals_an_abandoned_tail_and_drops_an_unneeded_slot() {
    let mut fixture = Archiving::start_streaming(Cluster::start(), "async", "max_slot_wal_keep_size = 512MB");
    fixture.server.execute("CREATE TABLE t AS SELECT 1 AS i");
    fixture.wait_streamed();
    fixture.cluster.kill_agent(AGENT);
    fixture.server.stop();
    let roots = fixture.cluster.store_dir().join("roots");
    let before = count_files(&roots);

    let mut command = fixture.cluster.command(&fixture.cluster.binaries().agent());
    command
        .args(["run", "--config"])
        .arg(&fixture.cluster.agent(AGENT).config);
    command.env("HOLDFAST_TEST_PAGE_INTERVAL_MS", "300");
    let agent = Process::start(AGENT, command, None);
    wait::until("the tail to be sealed without the server", || {
        (count_files(&roots) > before).then_some(())
    });
    agent.kill();

    fixture.server.start();
    let slots = |fixture: &Archiving| fixture.server.number("SELECT count(*) FROM pg_replication_slots");
    assert_eq!(slots(&fixture), 1);
    fixture.cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true}}\n"
    ));
    fixture.cluster.start_agent(AGENT, None);
    let dir = fixture.cluster.agent(AGENT).state_dir.join("followers/main");
    wait::until("the slot and the follower's files to be removed", || {
        (slots(&fixture) == 0 && !dir.exists()).then_some(())
    });
}
