//! Compares the time to the first query after an instant restore and after a restore with pgBackRest, and measures
//! pgbench during the background fetch.
//!
//! | Variable, after `HOLDFAST_BENCH_` | Meaning | Default |
//! | --- | --- | --- |
//! | `GB` | The size of the database | 1 and 10; 10 after WAL |
//! | `WAL_MB` | The WAL that is written after the first backup | 5000 |
//! | `REPLAY_MB` | The WAL between increments; 0 for none | 500 |
//! | `CLIENTS` | The clients of pgbench during the fetch | 4 |
//! | `ROUNDS` | The number of times that each restore is measured | 3 |

use super::{Restored, pgbench, tool};
use holdfast_integration::{
    bench::pgbackrest::PgBackRest,
    harness::{Archiving, Cluster, Output, Process, Server, archiving::SOURCE, entries},
    wait,
};
use std::{
    env, fs,
    time::{Duration, Instant},
};

/// The scale of pgbench that yields one GB.
const SCALE_PER_GB: f64 = 64.0;
const QUERY: &str = "SELECT abalance FROM pgbench_accounts WHERE aid = 4242424";
const HISTORY_ROWS: &str = "SELECT count(*) FROM pgbench_history";
/// How long a recovery or a fetch may take.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// The beginning of a load, whose throughput is reported separately.
const FIRST_PERIOD: Duration = Duration::from_secs(15);
/// How long the normal throughput is measured.
const NORMAL_PERIOD: Duration = Duration::from_secs(30);
/// Interval between the samples of a load.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// While WAL is generated, archiving may lag by this many segments.
const BACKLOG_MAX: usize = 16;

pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

pub(crate) fn peak_memory_mib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let peak = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .unwrap();
    peak.trim_end_matches("kB").trim().parse::<u64>().unwrap() / 1024
}

fn setting(name: &str) -> Option<f64> {
    let text = env::var(format!("HOLDFAST_BENCH_{name}")).ok()?;
    Some(text.parse().unwrap())
}

fn rounds() -> usize {
    setting("ROUNDS").unwrap_or(3.0) as usize
}

#[test]
#[ignore = "a benchmark"]
fn benchmark_instant_restore_against_pgbackrest() {
    for gigabytes in setting("GB").map_or(vec![1.0, 10.0], |size| vec![size]) {
        let mut bench = Bench::start(gigabytes);
        // Both tools replay these transactions.
        pgbench(&bench.setup.server, &["--no-vacuum", "--transactions=1000"]);
        bench.setup.archive_all();
        let scratch = scratch_space_of_table_restore(&bench.setup);
        let (size, rows) = bench.lose_server();
        let (mut own, mut other) = (Vec::new(), Vec::new());
        for _ in 0..rounds() {
            own.push(bench.restore_instantly(rows));
            other.push(bench.restore_with_peer(rows, &[]));
        }
        println!("seconds in each round: {own:.2?}, pgBackRest {other:.2?}");
        let (own, other) = (median(own), median(other));
        println!(
            "{size:.1} GB: first query after {own:.2} s, pgBackRest {other:.2} s, ratio {:.1}; table restore {scratch} MB \
             of scratch space",
            other / own
        );
    }
}

#[test]
#[ignore = "a benchmark"]
fn benchmark_instant_restore_after_wal() {
    let mut bench = Bench::start(setting("GB").unwrap_or(10.0));
    let (total, interval) = (
        setting("WAL_MB").unwrap_or(5000.0),
        setting("REPLAY_MB").unwrap_or(500.0),
    );
    let backups = entries(&bench.peer.repository().join("backup/main"));
    let mut labels = backups.iter().filter_map(|path| path.file_name()?.to_str());
    let full = format!("--set={}", labels.find(|label| label.ends_with('F')).unwrap());

    // No increment follows the last interval, so that the restores replay as much WAL as they ever would.
    let increments = if interval > 0.0 {
        (total / interval).ceil() as usize - 1
    } else {
        0
    };
    let step = total / (increments + 1) as f64;
    for _ in 0..increments {
        bench.write_wal(step);
        let _ = bench.setup.cluster.backup(SOURCE).ok();
        let _ = Output::of(
            bench
                .peer
                .command(&bench.setup.server, &["backup", "--type=incr"]),
        )
        .ok();
    }
    bench.write_wal(step);
    let (size, rows) = bench.lose_server();

    let (mut own, mut from_full, mut from_increment) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..rounds() {
        own.push(bench.restore_instantly(rows));
        from_full.push(bench.restore_with_peer(rows, &[full.as_str()]));
        if increments > 0 {
            from_increment.push(bench.restore_with_peer(rows, &[]));
        }
    }
    println!(
        "seconds in each round: {own:.2?}, pgBackRest {from_full:.2?}, with increments {from_increment:.2?}"
    );
    let own = median(own);
    println!("{size:.1} GB, {total} MB of WAL, {increments} increments: first query after {own:.2} s");
    for (backups, seconds) in [("one backup", from_full), ("the same increments", from_increment)] {
        if !seconds.is_empty() {
            let other = median(seconds);
            println!(
                "pgBackRest with {backups}: {other:.2} s, ratio {:.1}",
                other / own
            );
        }
    }
}

/// A pgbench database that both tools back up, and whose WAL both archive.
struct Bench {
    setup: Archiving,
    peer: PgBackRest,
    /// The same repository, configured to fetch WAL ahead of replay.
    restoring_peer: PgBackRest,
}

impl Bench {
    /// Creates the database, and takes a full backup with each tool.
    fn start(gigabytes: f64) -> Self {
        // Load the data without WAL, which would otherwise be archived.
        let base = Server::base();
        let mut server = Server::init(base.path(), "main");
        server.configure("wal_level = minimal\nmax_wal_senders = 0\nmaintenance_work_mem = 1GB");
        server.start();
        let scale = format!("--scale={}", (gigabytes * SCALE_PER_GB).ceil());
        pgbench(&server, &["--initialize", "--quiet", "--init-steps=dtgp", &scale]);
        server.execute("CREATE TABLE small AS SELECT generate_series(1, 1000) i");
        server.stop();
        let settings = "wal_level = replica\nmax_wal_senders = 5\nautovacuum = off\nshared_buffers = 128MB";
        let setup = Archiving::start_on(Cluster::start(), base, server, settings, "");
        let _ = setup.cluster.backup(SOURCE).ok();
        setup.archive_all();

        let configure = |name: &str, lines: &str| {
            PgBackRest::configure(setup.base.path(), &setup.server, name, lines).unwrap()
        };
        let (peer, restoring_peer) = (configure("bench", ""), configure("restore", "archive-async=y\n"));
        peer.create(&setup.server).unwrap();
        let both = format!(
            "{} && {}",
            setup.server.query("SHOW archive_command"),
            peer.command_line("archive-push %p")
        );
        setup.server.configure(&format!("archive_command = '{both}'"));
        setup.server.execute("SELECT pg_reload_conf()");
        let _ = Output::of(peer.command(&setup.server, &["backup", "--type=full"])).ok();
        Self {
            setup,
            peer,
            restoring_peer,
        }
    }

    /// Runs pgbench until it has written this much WAL, and archives that.
    fn write_wal(&self, megabytes: f64) {
        let server = &self.setup.server;
        let position = || server.number("SELECT pg_current_wal_insert_lsn() - '0/0'::pg_lsn");
        let end = position() + (megabytes * 1e6) as i64;
        while position() < end {
            let mut command = server.client("pgbench");
            command.args(["--no-vacuum", "--client=2", "--transactions=500"]);
            command.env("PGOPTIONS", "-c synchronous_commit=off");
            let _ = Output::of(command).ok();
            wait::until("the archiver", || {
                (self.setup.ready_count() <= BACKLOG_MAX).then_some(())
            });
        }
        self.setup.archive_all();
    }

    /// Stops the server and deletes its tables. Returns their size in GB, and the number of transactions of pgbench.
    fn lose_server(&mut self) -> (f64, i64) {
        let server = &mut self.setup.server;
        let size = server.number("SELECT pg_database_size('postgres')") as f64 / 1e9;
        let rows = server.number(HISTORY_ROWS);
        server.stop();
        fs::remove_dir_all(server.data().join("base")).unwrap();
        (size, rows)
    }

    /// Returns the seconds until the first query, and reports the throughput after it.
    fn restore_instantly(&self, rows: i64) -> f64 {
        let restore = |restored: &Restored| {
            let _ = Output::of(restored.restore_command(&self.setup.cluster, &["restore", SOURCE], "")).ok();
        };
        self.time_first_query(rows, restore, report_load)
    }

    fn restore_with_peer(&self, rows: i64, options: &[&str]) -> f64 {
        let restore = |restored: &Restored| {
            let dir = restored.server.data();
            let mut command = self
                .restoring_peer
                .command(&self.setup.server, &["restore", "--archive-mode=off"]);
            command.args(options).arg(format!("--pg1-path={}", dir.display()));
            let _ = Output::of(command).ok();
            let options = format!("--options={} -c fsync=on", restored.server.options());
            let log = format!("--log={}/log", dir.display());
            let _ = tool(
                "pg_ctl",
                &["start", "--wait", "--timeout=3600", &options, &log],
                dir,
            )
            .ok();
        };
        self.time_first_query(rows, restore, |_| {})
    }

    /// Returns the seconds until a restored primary has answered a query. Calls `then` before it removes the server.
    fn time_first_query(
        &self,
        rows: i64,
        restore: impl FnOnce(&Restored),
        then: impl FnOnce(&Restored),
    ) -> f64 {
        let dir = self.setup.path("restored");
        let restored = Restored::at(&self.setup, &dir);
        rustix::fs::sync();
        let started = Instant::now();
        restore(&restored);
        // Repeated queries would take CPU time from the replay.
        let is_promoted = || {
            !dir.join("recovery.signal").exists()
                && restored.server.query("SELECT pg_is_in_recovery()") == "f"
        };
        assert!(wait::poll(TIMEOUT, || is_promoted().then_some(())).is_some());
        restored.server.execute(QUERY);
        let seconds = started.elapsed().as_secs_f64();
        assert_eq!(restored.server.number(HISTORY_ROWS), rows);
        then(&restored);
        let _ = tool("pg_ctl", &["stop", "--mode=immediate"], &dir);
        let _ = restored.instant("stop", &[]);
        fs::remove_dir_all(&dir).unwrap();
        seconds
    }
}

/// Compares the throughput of pgbench until everything is fetched with that after the restart.
fn report_load(restored: &Restored) {
    let (pid, started) = (restored.status()["pid"].as_u64().unwrap() as u32, Instant::now());
    let (first, during) = throughput(&restored.server, |_| restored.status()["phase"] != "fetching");
    let (fetched, memory, restarting) = (started.elapsed(), peak_memory_mib(pid), Instant::now());
    let _ = restored.instant("finish", &[]).ok();
    let restart = restarting.elapsed();
    let (_, normal) = throughput(&restored.server, |elapsed| elapsed >= NORMAL_PERIOD);
    println!(
        "pgbench: {normal:.0} tps normally; {during:.0} ({:.0}%) during the fetch of {fetched:.1?}; {first:.0} ({:.0}%) in \
         its first {FIRST_PERIOD:?}; mount {memory} MiB; restart {restart:.1?}",
        100.0 * during / normal,
        100.0 * first / normal
    );
}

/// Runs pgbench until `is_over`. Returns the transactions per second in the first period, and in the whole time.
fn throughput(server: &Server, is_over: impl Fn(Duration) -> bool) -> (f64, f64) {
    let transactions = || server.number("SELECT txid_snapshot_xmax(txid_current_snapshot())");
    let mut command = server.client("pgbench");
    command
        .arg("--no-vacuum")
        .arg(format!("--time={}", TIMEOUT.as_secs()));
    command.arg(format!("--client={}", setting("CLIENTS").unwrap_or(4.0)));
    let (before, started, mut first) = (transactions(), Instant::now(), None);
    let load = Process::start("pgbench", command, None);
    let rate = || (transactions() - before) as f64 / started.elapsed().as_secs_f64();
    while !is_over(started.elapsed()) {
        assert!(load.exited().is_none());
        wait::pause_for(SAMPLE_INTERVAL);
        if first.is_none() && started.elapsed() >= FIRST_PERIOD {
            first = Some(rate());
        }
    }
    let overall = rate();
    (first.unwrap_or(overall), overall)
}

/// Restores a small table, and returns the largest allocated size of its scratch directory in MB.
fn scratch_space_of_table_restore(setup: &Archiving) -> u64 {
    let temporary = setup.path("tmp");
    fs::create_dir(&temporary).unwrap();
    let free = || {
        rustix::fs::statvfs(&temporary)
            .map(|stats| stats.f_bfree * stats.f_frsize)
            .unwrap()
    };
    let mut command = setup.cluster.command(&setup.cluster.binaries().ctl());
    command
        .env("TMPDIR", &temporary)
        .args(["restore", SOURCE, "--table", "small", "--as", "copy"]);
    command.args(["--into", &setup.server.connection()]);
    rustix::fs::sync();
    // The mount hides the allocated sizes, so the free space of the file system is sampled.
    let (before, mut least) = (free(), u64::MAX);
    let restore = Process::start("restore", command, None);
    while restore.exited().is_none() {
        least = least.min(free());
        wait::pause();
    }
    assert_eq!(
        setup.server.number("SELECT count(*) FROM copy"),
        1000,
        "{}",
        restore.tail(20)
    );
    before.saturating_sub(least) / 1_000_000
}
