//! Benchmarks pgbench with synchronous WAL streaming, against `pg_receivewal --synchronous`. The tool `holdfast-cluster`
//! selects three controllers.

use super::{holdfast::CLUSTER, report::median, run::BenchPlan, source, work_dirs::WorkDirs};
use crate::{
    harness::{
        Cluster, Members, Output, Process, Server,
        archiving::{SOURCE, attach},
        streaming::SLOT,
    },
    wait,
};
use anyhow::Context as _;
use std::path::Path;

/// pgbench's scale factor and the seconds of one measurement, at scale 1.
const BRANCHES: f64 = 20.0;
const SECONDS: f64 = 30.0;
const CLIENTS: &str = "--client=8";
const PEER: &str = "pg_receivewal";
const STANDBY_NAMES_SETTING: &str = "synchronous_standby_names";

/// Runs the benchmark and prints one table row per round, and one with the medians.
pub fn run(plan: &BenchPlan) -> anyhow::Result<()> {
    let dirs = WorkDirs::acquire(plan, 4 << 30, 0)?;
    let base = dirs.dir.join("pg");
    Server::make_dir(&base);
    let mut server = Server::init(&base, "main");
    server.configure(
        "shared_buffers = '512MB'\nmax_wal_size = '2GB'\ncheckpoint_timeout = '1h'\nautovacuum = off",
    );
    server.start();
    let mut init = server.client("pgbench");
    init.args(["--initialize", "--quiet"]);
    init.arg(format!("--scale={}", ((BRANCHES * plan.scale) as u32).max(8)));
    let _ = Output::of(init).ok();
    let mut cluster = source::start_cluster(&dirs.dir);
    let is_cluster = plan.tools.iter().flatten().any(|tool| tool == CLUSTER);
    let _members = is_cluster.then(|| Members::three(&mut cluster));
    let _ = attach(&mut cluster, &server, &base);
    let seconds = ((SECONDS * plan.scale) as u32).max(2);
    println!("| pg_receivewal, transactions/s | Holdfast, transactions/s | ratio |\n| --- | --- | --- |");
    let (mut peer_rates, mut holdfast_rates) = (Vec::new(), Vec::new());
    for round in 0..plan.rounds {
        let peer = || with_peer(&server, &base.join(format!("received{round}")), seconds);
        let holdfast = || with_agent(&server, &cluster, seconds);
        // Alternate which receiver is measured first.
        let (peer, holdfast) = if round.is_multiple_of(2) {
            (peer()?, holdfast()?)
        } else {
            let holdfast = holdfast()?;
            (peer()?, holdfast)
        };
        println!("| {peer:.0} | {holdfast:.0} | {:.2} |", holdfast / peer);
        peer_rates.push(peer);
        holdfast_rates.push(holdfast);
    }
    let (peer, holdfast) = (median(peer_rates), median(holdfast_rates));
    println!(
        "| median {peer:.0} | median {holdfast:.0} | {:.2} |",
        holdfast / peer
    );
    server.stop();
    Ok(())
}

fn with_peer(server: &Server, dir: &Path, seconds: u32) -> anyhow::Result<f64> {
    Server::make_dir(dir);
    let mut command = server.client(PEER);
    command.args(["--synchronous", "--directory"]).arg(dir);
    let receiver = Process::start(PEER, command, None);
    let rate = rate(server, PEER, seconds);
    receiver.kill();
    std::fs::remove_dir_all(dir)?;
    rate
}

fn with_agent(server: &Server, cluster: &Cluster, seconds: u32) -> anyhow::Result<f64> {
    // Start a new journal generation, so that the agent neither catches up on the WAL written while `pg_receivewal` was
    // measured nor takes a backup.
    let _ = cluster.ctl(["journal", "reset", SOURCE, "--no-backup"]);
    server.execute("CHECKPOINT");
    cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres: {{streaming: sync}}\n"
    ));
    let rate = rate(server, SLOT, seconds);
    cluster.apply_with(
        &format!("kind: Source\nname: {SOURCE}\npostgres: {{}}\n"),
        &["--yes"],
    );
    wait::until("the agent to drop its slot", || {
        (server.number("SELECT count(*) FROM pg_replication_slots") == 0).then_some(())
    });
    rate
}

/// Transactions per second while every commit waits for `receiver`.
fn rate(server: &Server, receiver: &str, seconds: u32) -> anyhow::Result<f64> {
    server.set(STANDBY_NAMES_SETTING, receiver);
    // A checkpoint makes every measurement start with the same full-page writes.
    server.execute("CHECKPOINT");
    let ready = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync' AND state = 'streaming'";
    wait::until("the receiver to be synchronous", || {
        (server.number(ready) == 1).then_some(())
    });
    let mut command = server.client("pgbench");
    command.args([CLIENTS, "--jobs=2", "--protocol=prepared"]);
    command.arg(format!("--time={seconds}"));
    let report = Output::of(command).ok().text();
    server.set(STANDBY_NAMES_SETTING, "");
    let rate = report
        .lines()
        .find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
    rate.with_context(|| format!("pgbench printed no rate:\n{report}"))
}
