//! Compares the time to the first query after an instant restore and after a restore with pgBackRest.

use super::{Restored, pgbench, tool};
use holdfast_integration::{
    bench::pgbackrest::PgBackRest,
    harness::{Archiving, Cluster, Output, Process, Server, archiving::SOURCE},
    wait,
};
use std::{fs, time::Instant};

const RUNS: usize = 3;
/// The scale of pgbench that yields one GB.
const SCALE_PER_GB: u64 = 64;
const QUERY: &str = "SELECT abalance FROM pgbench_accounts WHERE aid = 4242424";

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

#[test]
#[ignore = "a benchmark"]
fn benchmark_instant_restore_against_pgbackrest() {
    for gigabytes in [1, 10] {
        measure(gigabytes);
    }
}

fn measure(gigabytes: u64) {
    // Load the data without WAL, which would otherwise be archived.
    let base = Server::base();
    let mut server = Server::init(base.path(), "main");
    server.configure("wal_level = minimal\nmax_wal_senders = 0\nmaintenance_work_mem = 1GB");
    server.start();
    pgbench(
        &server,
        &[
            "--initialize",
            "--quiet",
            "--init-steps=dtgp",
            &format!("--scale={}", gigabytes * SCALE_PER_GB),
        ],
    );
    server.execute("CREATE TABLE small AS SELECT generate_series(1, 1000) i");
    server.stop();
    let settings = "wal_level = replica\nmax_wal_senders = 5\nautovacuum = off\nshared_buffers = 128MB";
    let mut setup = Archiving::start_on(Cluster::start(), base, server, settings, "");
    let _ = setup.cluster.backup(SOURCE).ok();
    setup.archive_all();

    let peer = PgBackRest::configure(setup.base.path(), &setup.server, "bench", "").unwrap();
    peer.create(&setup.server).unwrap();
    let both = format!(
        "{} && {}",
        setup.server.query("SHOW archive_command"),
        peer.command_line("archive-push %p")
    );
    setup.server.configure(&format!("archive_command = '{both}'"));
    setup.server.execute("SELECT pg_reload_conf()");
    let _ = Output::of(peer.command(&setup.server, &["backup", "--type=full"])).ok();
    // Both tools replay these transactions.
    pgbench(&setup.server, &["--no-vacuum", "--transactions=1000"]);
    setup.archive_all();
    let size = setup.server.number("SELECT pg_database_size('postgres')") as f64 / 1e9;
    let scratch = scratch_space_of_table_restore(&setup);
    setup.server.stop();
    fs::remove_dir_all(setup.server.data().join("base")).unwrap();

    let dir = setup.path("restored");
    let (mut own, mut other, mut memory) = (Vec::new(), Vec::new(), 0);
    for run in 0..RUNS {
        let restored = Restored::at(&setup, &dir);
        let (to, options) = (
            dir.to_str().unwrap(),
            format!("{} -c fsync=on", restored.server.options()),
        );
        let answer = |started: Instant| {
            wait::until("the promotion", || {
                (restored.server.query("SELECT pg_is_in_recovery()") == "f").then_some(())
            });
            restored.server.execute(QUERY);
            let seconds = started.elapsed().as_secs_f64();
            assert_eq!(
                restored.server.number("SELECT count(*) FROM pgbench_history"),
                1000
            );
            seconds
        };
        let remove = || {
            let _ = tool("pg_ctl", &["stop", "--mode=immediate"], &dir);
            let _ = restored.instant("stop", &[]);
            fs::remove_dir_all(&dir).unwrap();
            rustix::fs::sync();
        };
        rustix::fs::sync();
        let started = Instant::now();
        let command = [
            "restore",
            SOURCE,
            "--to",
            to,
            "--instant",
            "--start",
            "--server-options",
            &options,
        ];
        let _ = setup.cluster.ctl(command).ok();
        own.push(answer(started));
        if run == 0 {
            let pid = restored.status()["pid"].as_u64().unwrap() as u32;
            pgbench(&restored.server, &["--no-vacuum", "--client=4", "--time=10"]);
            while restored.status()["phase"] == "fetching" {
                wait::pause_for(std::time::Duration::from_millis(500));
            }
            memory = peak_memory_mib(pid);
            let (fetched, restarting) = (started.elapsed(), Instant::now());
            let _ = restored.instant("finish", &[]).ok();
            println!(
                "fetched after {fetched:.1?}, with 10 s of pgbench; restart {:.1?}",
                restarting.elapsed()
            );
        }
        remove();

        let started = Instant::now();
        let restore = ["restore", "--archive-mode=off", &format!("--pg1-path={to}")];
        let _ = Output::of(peer.command(&setup.server, &restore)).ok();
        let _ = tool(
            "pg_ctl",
            &[
                "start",
                "--wait",
                "--options",
                &options,
                "--log",
                &format!("{to}/log"),
            ],
            &dir,
        )
        .ok();
        other.push(answer(started));
        remove();
    }
    let (own, other) = (median(own), median(other));
    println!(
        "{size:.1} GB: first query after {own:.2} s, pgBackRest {other:.2} s, ratio {:.1}; mount {memory} MiB; table \
         restore {scratch} MB of scratch space",
        other / own
    );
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
