//! Benchmarks the first backup and the restore of the tree on a distant bucket, compared with restic. The S3 server must
//! be MinIO. Every request to it is delayed, also those of the controller.

use super::{
    data_sets::DataSet,
    measure::{self, Resident},
    report::{Report, Row},
    run::BenchPlan,
    work_dirs::{WorkDirs, remove},
};
use crate::{
    harness::{Cluster, DelayProxy, ObjectServer, Options, Output, restored_root},
    tree, wait,
};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

const ROUND_TRIP: Duration = Duration::from_millis(30);
const SOURCE: &str = "bench/data";
const TOOLS: [&str; 4] = ["holdfast", DIRECT, "restic", TUNED];
const DIRECT: &str = "holdfast-direct";
/// restic with more connections than its default of five.
const TUNED: &str = "restic-tuned";

/// One tool, with an empty repository in the bucket.
struct Contender {
    backup: Command,
    restore: Command,
    /// Where the restore puts the source's root.
    restored: PathBuf,
    residents: Vec<Resident>,
    _cluster: Option<Cluster>,
}

/// Runs the benchmark and prints a table.
///
/// # Errors
/// If a tool is missing or fails, or a restore differs from its source.
pub fn run(plan: &BenchPlan) -> anyhow::Result<()> {
    let data = DataSet::all(plan).swap_remove(0);
    let dirs = WorkDirs::acquire(plan, data.bytes_needed(), data.bytes_needed())?;
    let (source, to) = (dirs.dir.join(data.name()), dirs.restores.join("to"));
    let bytes = data.make(&source)?;
    let (expected, mut tools) = (tree::read(&source), TOOLS);
    let mut report = Report::new(&BenchPlan {
        tools: Some(tools.map(String::from).into()),
        ..plan.clone()
    });
    report.sources.insert(data.name().into(), bytes);
    for round in 0..plan.rounds {
        for tool in tools {
            let server = ObjectServer::s3();
            let proxy = DelayProxy::to(server.port, ROUND_TRIP);
            let home = tempfile::tempdir_in(&dirs.dir)?;
            let contender = match tool {
                "holdfast" | DIRECT => holdfast(tool == DIRECT, &server, proxy.port, &source, &to)?,
                _ => restic(tool == TUNED, home.path(), proxy.port, &source, &to),
            };
            for (step, command) in [("first backup", contender.backup), ("restore", contender.restore)] {
                rustix::fs::sync();
                measure::read_all(&source)?;
                dirs.warm_memory(bytes)?;
                let _ = proxy.take_requests();
                let cost = measure::run(tool, command, &contender.residents)?;
                let (requests, stored) = (proxy.take_requests(), measure::stored_bytes(server.dir()));
                println!(
                    "{step:<12} {tool:<15} {:7.2} s {requests:5} requests",
                    cost.wall_s
                );
                let row = Row {
                    data: data.name(),
                    step,
                    tool,
                };
                report.add(row, cost, (step != "restore").then_some(stored), 0);
            }
            let restored = tree::read(&contender.restored);
            let contents = |tree: &tree::Tree| -> Vec<_> {
                let entries = tree.iter();
                entries
                    .map(|(path, entry)| (path.clone(), entry.kind.clone()))
                    .collect()
            };
            anyhow::ensure!(
                contents(&restored) == contents(&expected),
                "{tool}: the restore differs"
            );
            remove(&to)?;
        }
        tools.rotate_left(1);
        report.rounds_done = round + 1;
        report.save(&plan.json)?;
    }
    println!("\n{}\nJSON: {}", report.table(), plan.json.display());
    Ok(())
}

fn holdfast(
    is_direct: bool,
    server: &ObjectServer,
    port: u16,
    source: &Path,
    to: &Path,
) -> anyhow::Result<Contender> {
    let credentials = server.credentials(port, ObjectServer::SECRET);
    let settings = fs::read_to_string(&credentials)?;
    fs::write(
        &credentials,
        format!("{settings}direct_transfers = {is_direct}\ntrust_clients = true\n"),
    )?;
    let mut cluster = Cluster::start_with(Options {
        base: source.parent().map(Path::to_owned),
        log: Some("warn".into()),
        init_args: vec![
            format!("--store={}", server.location("holdfast")),
            format!("--credentials={}", credentials.display()),
        ],
        ..Options::default()
    });
    cluster.add_agent("bench", &[source]);
    cluster.apply_source(SOURCE, source);
    wait::until("the test of the bucket", || {
        let report = cluster.ctl(["store", "migrate", "-o", "json"]).ok().json();
        (report["direct_transfers"]["state"] == if is_direct { "unconfined" } else { "off" }).then_some(())
    });
    let [mut backup, mut restore] = [(); 2].map(|()| cluster.command(&cluster.binaries().ctl()));
    backup.args(["backup", "run", SOURCE, "--wait"]);
    restore.args(["restore", SOURCE, "--to"]).arg(to);
    let processes = [
        ("controller", cluster.controller()),
        ("agent", cluster.agent_process("bench")),
    ];
    let residents = processes.map(|(name, process)| Resident {
        name: name.into(),
        pid: process.pid(),
    });
    Ok(Contender {
        backup,
        restore,
        restored: restored_root(to, source),
        residents: residents.into(),
        _cluster: Some(cluster),
    })
}

/// The restore uses the cache that the backup has filled, which favours restic.
fn restic(is_tuned: bool, home: &Path, port: u16, source: &Path, to: &Path) -> Contender {
    let [mut init, mut backup, mut restore] = [(); 3].map(|()| {
        let mut command = Command::new("restic");
        // Do not inherit the settings, proxies or keys of the user who runs the benchmark.
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("HOME", home)
            .env("RESTIC_PASSWORD", "bench")
            .env(
                "RESTIC_REPOSITORY",
                format!("s3:http://127.0.0.1:{port}/backups/restic"),
            )
            .env("AWS_ACCESS_KEY_ID", "tester")
            .env("AWS_SECRET_ACCESS_KEY", ObjectServer::SECRET)
            .arg("--quiet")
            .args(is_tuned.then_some("--option=s3.connections=16"));
        command
    });
    init.arg("init");
    let _ = Output::of(init).ok();
    backup.arg("backup").arg(source);
    restore.args(["restore", "latest", "--target"]).arg(to);
    Contender {
        backup,
        restore,
        restored: restored_root(to, source),
        residents: Vec::new(),
        _cluster: None,
    }
}
