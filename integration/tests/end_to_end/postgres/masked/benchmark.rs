//! Compares the duration of masked copies with that of `pg_dump | pg_restore` into the same server.

use super::{allow_copy, plan_mask};
use crate::postgres::instant::median;
use holdfast_integration::{
    bench::measure::{self, Resident},
    harness::{
        Archiving, Cluster, Server,
        archiving::{AGENT, SOURCE},
    },
};
use std::{env, fs, os::unix::fs::PermissionsExt as _, path::Path, process::Stdio, time::Instant};

const ROUNDS: usize = 3;
/// The rows of all tables together. `HOLDFAST_BENCH_ROWS` overrides it.
const ROWS: u64 = 1_000_000;
const DUMP_SOURCE: &str = "db1/dump";
/// The name of each copy and of its database, and its source.
const COPIES: [(&str, &str); 2] = [("dump", DUMP_SOURCE), ("physical", SOURCE)];
/// The database of the unmasked copy.
const UNMASKED: &str = "unmasked";
const ROW_COUNT: &str = "SELECT (SELECT count(*) FROM customers) + (SELECT count(*) FROM addresses)
    + (SELECT count(*) FROM orders) + (SELECT count(*) FROM items)";

/// The measurements of one masked copy in each round.
#[derive(Default)]
struct Samples {
    /// The seconds until the copy is in place.
    delivery: Vec<f64>,
    /// The seconds of `plan drill`, which then cleans up and checks the plan.
    command: Vec<f64>,
    agent_peak: u64,
}

#[test]
#[ignore = "a benchmark"]
fn benchmark_masked_copy() {
    let rows = env::var("HOLDFAST_BENCH_ROWS").map_or(ROWS, |rows| rows.parse().unwrap());
    // Only root may write above the scratch server of a dump, and the server's user must reach it.
    let base = tempfile::tempdir().unwrap();
    fs::set_permissions(&base, fs::Permissions::from_mode(0o755)).unwrap();
    let setup = back_up(rows, &base.path().join("scratch"));
    let (cluster, server) = (&setup.cluster, &setup.server);
    let rules = setup.path("rules.toml");
    fs::write(&rules, include_str!("benchmark/rules.toml")).unwrap();
    let mut staging = Server::init(setup.base.path(), "staging");
    staging.start();

    // The first copies are not measured, so each measured one replaces a database.
    copy_unmasked(server, &staging);
    for (name, source) in COPIES {
        let into = format!("{} dbname={name}", staging.connection());
        let _ = allow_copy(cluster, name, source, &rules, &into).ok();
        let _ = plan_mask(cluster, name, source).ok();
    }
    let mut unmasked = Vec::new();
    let mut masked = COPIES.map(|_| Samples::default());
    for _ in 0..ROUNDS {
        settle(&staging);
        unmasked.push(copy_unmasked(server, &staging));
        for ((name, _), samples) in COPIES.into_iter().zip(&mut masked) {
            settle(&staging);
            copy_masked(cluster, name, samples);
        }
    }

    let rows = server.query_in("shop", ROW_COUNT);
    let unmasked = median(unmasked);
    println!("{rows} rows, medians of {ROUNDS} rounds: pg_dump | pg_restore {unmasked:.1} s");
    assert_eq!(staging.query_in(UNMASKED, ROW_COUNT), rows);
    for ((name, _), samples) in COPIES.into_iter().zip(masked) {
        let delivery = median(samples.delivery);
        let command = median(samples.command);
        println!(
            "masked, {name} source: delivered in {delivery:.1} s ({:.2} times); whole drill {command:.1} s ({:.2} times); agent {} MiB",
            delivery / unmasked,
            command / unmasked,
            samples.agent_peak >> 20
        );
        assert_eq!(staging.query_in(name, ROW_COUNT), rows);
    }
}

/// Fills the database `shop`, and takes a physical backup and a dump of it.
fn back_up(rows: u64, scratch: &Path) -> Archiving {
    let mut setup = Archiving::start("autovacuum = off");
    let connection = setup.server.connection();
    setup.reconfigure(|text| {
        format!("scratch = {scratch:?}\n{text}\n[postgres_dump.dump]\nconnection = '{connection}'\n")
    });
    let (cluster, server) = (&setup.cluster, &setup.server);
    server.execute("CREATE DATABASE shop");
    let customers = (rows / 10).max(1).to_string();
    server.query_in(
        "shop",
        &include_str!("benchmark/shop.sql").replace(":customers", &customers),
    );
    server.query_in("shop", "VACUUM ANALYZE");
    setup.archive_all();
    cluster.apply(&format!(
        "kind: Source\nname: {DUMP_SOURCE}\npolicy: none\npostgres_dump: {{databases: [shop]}}\n"
    ));
    for (_, source) in COPIES {
        let _ = cluster.backup(source).ok();
    }
    setup.archive_all();
    setup
}

/// Writes the previous copy to disk, so that it does not slow down the next one.
fn settle(staging: &Server) {
    staging.execute("CHECKPOINT");
}

/// Replaces the unmasked copy, and returns the seconds that this took.
fn copy_unmasked(server: &Server, staging: &Server) -> f64 {
    let started = Instant::now();
    staging.execute(&format!("DROP DATABASE IF EXISTS {UNMASKED}"));
    staging.execute(&format!("CREATE DATABASE {UNMASKED}"));
    let mut dump = server.client("pg_dump");
    dump.args(["--format=custom", "--compress=0", "shop"]);
    let mut dump = dump.stdout(Stdio::piped()).spawn().unwrap();
    let mut restore = staging.client("pg_restore");
    restore.args(["--exit-on-error", "--dbname", UNMASKED]);
    let restored = restore.stdin(dump.stdout.take().unwrap()).status().unwrap();
    // The command holds the pipe open, so `pg_dump` would not notice a failed restore.
    drop(restore);
    assert!(dump.wait().unwrap().success() && restored.success());
    started.elapsed().as_secs_f64()
}

fn copy_masked(cluster: &Cluster, name: &str, samples: &mut Samples) {
    let mut drill = cluster.command(&cluster.binaries().ctl());
    drill.args(["plan", "drill", name, "-o", "json"]);
    let agent = Resident {
        name: "agent".into(),
        pid: cluster.agent_process(AGENT).pid(),
    };
    let cost = measure::run("drill", drill, &[agent]).unwrap();
    let report: serde_json::Value = serde_json::from_str(&cost.stdout).unwrap();
    samples
        .delivery
        .push(report["steps"][0]["duration_ms"].as_f64().unwrap() / 1000.0);
    samples.command.push(cost.wall_s);
    samples.agent_peak = samples.agent_peak.max(cost.peak_rss["agent"]);
}
