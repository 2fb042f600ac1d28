//! Benchmarks Holdfast and comparable tools on the same data. `integration/run.sh --bench` installs those tools, builds
//! everything and runs this program.

#![allow(
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "benchmarks print their results"
)]

use holdfast_integration::bench::{
    bucket, daily, dump, features, git, in_place, load, logical, postgres, recovery_plan, redis, replay,
    replication, run, streaming,
};
use std::{path::PathBuf, time::Duration};

fn env_number<T: std::str::FromStr>(name: &str, default: T) -> anyhow::Result<T> {
    match std::env::var(name) {
        Ok(text) => text
            .parse()
            .map_err(|_| anyhow::anyhow!("{name}={text} is not a number")),
        Err(_) => Ok(default),
    }
}

fn env_path(name: &str, default: &str) -> PathBuf {
    std::env::var_os(name).map_or_else(|| PathBuf::from(default), PathBuf::from)
}

fn main() -> anyhow::Result<()> {
    let names = |list: String| -> Vec<String> { list.split(',').map(str::to_string).collect() };
    let variable = |name: &str| std::env::var(name).ok();
    let plan = run::BenchPlan {
        rounds: env_number("HOLDFAST_BENCH_ROUNDS", 3)?,
        scale: env_number("HOLDFAST_BENCH_SCALE", 1.0)?,
        // Default to a disk: many systems keep /tmp in memory.
        dir: env_path("HOLDFAST_BENCH_DIR", "/var/tmp"),
        restores: env_path("HOLDFAST_BENCH_RESTORES", "/dev/shm"),
        tools: variable("HOLDFAST_BENCH_TOOLS").map(names),
        data: names(variable("HOLDFAST_BENCH_DATA").unwrap_or_else(|| "tree,image,text".into())),
        seed: env_number("HOLDFAST_SEED", 1)?,
        time: Duration::from_secs(60 * env_number("HOLDFAST_BENCH_MINUTES", 60)?),
        json: env_path("HOLDFAST_BENCH_JSON", "/var/tmp/holdfast-bench.json"),
    };
    if plan.data.iter().any(|name| name == "bucket") {
        return bucket::run(&plan);
    }
    if plan.data.iter().any(|name| name == "copies") {
        return replication::run(&plan);
    }
    if plan.data.iter().any(|name| name == "daily") {
        return daily::run(&plan);
    }
    if plan.data.iter().any(|name| name == "dump") {
        return dump::run(&plan);
    }
    if plan.data.iter().any(|name| name == "features") {
        return features::run(&plan, &variable("HOLDFAST_BENCH_CASES").unwrap_or_default());
    }
    if plan.data.iter().any(|name| name == "plan") {
        return recovery_plan::run(&plan);
    }
    if plan.data.iter().any(|name| name == "postgres") {
        return postgres::run(&plan);
    }
    if plan.data.iter().any(|name| name == "postgres-restore") {
        return postgres::run_restores(&plan);
    }
    if plan.data.iter().any(|name| name == "in-place") {
        return in_place::run(&plan);
    }
    if plan.data.iter().any(|name| name == "redis") {
        return redis::run(&plan);
    }
    if plan.data.iter().any(|name| name == "git") {
        return git::run(&plan);
    }
    if plan.data.iter().any(|name| name == "load") {
        return load::run(&plan);
    }
    if plan.data.iter().any(|name| name == "logical") {
        return logical::run(&plan);
    }
    if plan.data.iter().any(|name| name == "streaming") {
        return streaming::run(&plan);
    }
    if plan.data.iter().any(|name| name == "basebackup") {
        return postgres::base_backup::run(&plan);
    }
    if plan.data.iter().any(|name| name == "increments") {
        return postgres::increments::run(&plan);
    }
    if plan.data.iter().any(|name| name == "replay") {
        return replay::run(&plan);
    }
    println!(
        "bench: {} rounds at scale {} of {}",
        plan.rounds,
        plan.scale,
        plan.data.join(", ")
    );
    run::run(&plan)
}
