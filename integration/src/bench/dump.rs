//! Benchmarks PostgreSQL dumps against `pg_dump | zstd`, and measures how much a repeated dump of unchanged data
//! stores.

use super::{
    measure,
    run::BenchPlan,
    source::{self, ctl},
    work_dirs::WorkDirs,
};
use crate::harness::Server;
use std::path::Path;

const AGENT: &str = "db1";
const SOURCE: &str = "db1/main";
/// Rows at scale 1, which make a dump of about 2 GB.
const ROWS: f64 = 12e6;
const BASELINE: &str =
    r#"set -o pipefail; /usr/lib/postgresql/15/bin/pg_dump --dbname="$0" | zstd -q >"$1" && sync "$1""#;
const DIGEST: &str = "SELECT count(*), sum(hashtext(orders::text)) FROM orders";

/// Runs the benchmark and prints one table row per round.
///
/// # Errors
/// If a tool fails or restored data differs.
pub fn run(plan: &BenchPlan) -> anyhow::Result<()> {
    let dirs = WorkDirs::acquire(plan, (12e9 * plan.scale) as u64, 0)?;
    let base = Server::base();
    let mut server = Server::init(base.path(), "main");
    server.start();
    let rows = ((ROWS * plan.scale) as u64).max(1000);
    server.execute(&format!(
        "CREATE TABLE orders AS SELECT id, (random() * 1e6)::int AS customer, round(random()::numeric * 500, 2) AS total,
            now() - random() * interval '900 days' AS placed, md5(id::text) AS token,
            jsonb_build_object('status', (ARRAY['new', 'paid', 'shipped'])[1 + id % 3], 'note', 'order number ' || id) AS details
         FROM generate_series(1, {rows}) id; ALTER TABLE orders ADD PRIMARY KEY (id)"
    ));
    server.execute("VACUUM FREEZE orders");
    server.execute("CHECKPOINT");
    println!(
        "| rows | baseline s | Holdfast s | ratio | agent MiB | first MB | second s | second/first | restore s |\n{}|",
        "| --- ".repeat(9)
    );
    (0..plan.rounds).try_for_each(|_| measure_round(&server, rows, &dirs.dir))
}

fn measure_round(server: &Server, rows: u64, dir: &Path) -> anyhow::Result<()> {
    let mut cluster = source::start_cluster(dir);
    let connection = server.connection();
    cluster.add_dump_agent(
        AGENT,
        &format!("[postgres_dump.main]\nconnection = '{connection}'"),
    );
    cluster.apply(&format!("kind: Source\nname: {SOURCE}\npostgres_dump: {{}}\n"));
    let baseline = source::baseline(BASELINE, &connection, dir)?;

    let backup = ["backup", "run", SOURCE, "--wait"];
    let first = ctl(&cluster, AGENT, &backup)?;
    let first_bytes = measure::stored_bytes(&cluster.store_dir());
    let second = ctl(&cluster, AGENT, &backup)?;
    let second_bytes = measure::stored_bytes(&cluster.store_dir()) - first_bytes;
    let restore = ctl(
        &cluster,
        AGENT,
        &[
            "restore",
            SOURCE,
            "--into",
            &connection,
            "--database",
            "postgres",
            "--as",
            "copy",
        ],
    )?;
    println!(
        "| {rows} | {:.1} | {:.1} | {:.2} | {} | {:.1} | {:.1} | {:.2}% | {:.1} |",
        baseline.wall_s,
        first.wall_s,
        first.wall_s / baseline.wall_s,
        first.peak_rss["agent"].max(second.peak_rss["agent"]) >> 20,
        first_bytes as f64 / 1e6,
        second.wall_s,
        100.0 * second_bytes as f64 / first_bytes as f64,
        restore.wall_s,
    );
    anyhow::ensure!(
        server.query_in("copy", DIGEST) == server.query(DIGEST),
        "the restored data differs"
    );
    server.execute("DROP DATABASE copy");
    Ok(())
}
