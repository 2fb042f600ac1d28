//! A backup, WAL archiving and a restore all finish without intervention, despite random network faults and controller
//! restarts.

use holdfast_integration::{
    harness::{Archiving, Cluster, Output, TcpProxy},
    seed::{self, Rng},
    tree, wait,
};
use std::{
    fs,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

const FILES_AGENT: &str = "web1";
const SOURCE: &str = "web1/data";
const DATABASE_AGENT: &str = "db1";
/// Bytes per second for each connection and direction.
const RATE: u64 = 6 << 20;
/// Bytes of source data per fault during the backup, so that every fault hits a running job.
const BYTES_PER_FAULT: usize = 20 << 20;

/// Copies the administrator's context, changes it to connect through the proxy, and returns its directory.
fn context_via_proxy(cluster: &Cluster, proxy: &TcpProxy) -> PathBuf {
    let dir = cluster.dir().join("admin-over-the-line");
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .args([&cluster.config_dir(), &dir])
        .status()
        .unwrap();
    assert!(copied.success());
    let file = dir.join("context.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace(cluster.address(), proxy.address())).unwrap();
    dir
}

/// After a random pause, injects one random network fault or restarts the controller. Every fault is used before any
/// is repeated.
fn inject_fault(cluster: &mut Cluster, proxy: &TcpProxy, unused_faults: &mut Vec<u8>, rng: &mut Rng) {
    wait::pause_for(Duration::from_millis(200 + rng.below(2500)));
    let duration = Duration::from_millis(300 + rng.below(5000));
    if unused_faults.is_empty() {
        unused_faults.extend(0..6);
    }
    let fault = unused_faults.remove(rng.index(unused_faults.len()));
    println!("{fault} for {duration:?}");
    match fault {
        0 | 1 => proxy.cut(),
        2 => proxy.blackhole(),
        3 => proxy.stall(duration),
        4 => proxy.slow(duration),
        _ => {
            cluster.kill_controller();
            cluster.start_controller(None);
            cluster.wait_ready();
        }
    }
}

/// Writes `BYTES_PER_FAULT` random bytes for each fault, and returns the total length.
fn write_source(root: &Path, rng: &mut Rng, faults: u64) -> usize {
    fs::create_dir(root).unwrap();
    let mut bytes = vec![0; BYTES_PER_FAULT / 4];
    let files = 4 * faults as usize;
    for n in 0..files {
        rng.fill(&mut bytes);
        fs::write(root.join(n.to_string()), &bytes).unwrap();
    }
    files * bytes.len()
}

#[test]
fn backup_archiving_and_restore_survive_network_faults() {
    let seed = seed::of_run("lines_break");
    let mut rng = Rng::new(seed);
    // Number of faults during the backup, and again during the restore.
    let faults = seed::kill_rounds(2, 3, 25) as u64;
    let mut unused_faults = Vec::new();
    let mut archiving = Archiving::start("");
    let proxy = TcpProxy::to(archiving.cluster.address(), RATE);
    let cluster = &mut archiving.cluster;
    let root = cluster.dir().join("source");
    let len = write_source(&root, &mut rng, faults);
    cluster.join_agent(FILES_AGENT, &[&root]);
    cluster.kill_agent(DATABASE_AGENT);
    for agent in [FILES_AGENT, DATABASE_AGENT] {
        cluster.set_controller_address(agent, proxy.address());
        cluster.start_agent(agent, None);
        cluster.wait_connected(agent);
    }
    cluster.apply_source(SOURCE, &root);
    archiving.server.execute("CREATE TABLE t (n int, text text)");
    let before = proxy.upstream_bytes();
    let job = archiving.cluster.start_backup(SOURCE);
    for _ in 0..faults {
        inject_fault(&mut archiving.cluster, &proxy, &mut unused_faults, &mut rng);
        archiving
            .server
            .execute("INSERT INTO t SELECT n, md5(n::text) FROM generate_series(1, 20000) n");
        archiving.server.execute("SELECT pg_switch_wal()");
    }
    let cluster = &mut archiving.cluster;
    let ended = wait::poll(Duration::from_secs(600), || {
        let job = cluster.job(&job);
        (job["state"] != "running" && job["state"] != "queued" && job["state"] != "offered").then_some(job)
    });
    let ended = ended.expect("the backup to end");
    assert_eq!(ended["state"], "succeeded", "{ended:#}");
    println!(
        "{len} bytes to back up, {} sent by both agents, WAL among them",
        proxy.upstream_bytes() - before
    );

    let to = cluster.dir().join("restored");
    let mut restore = cluster.command(&cluster.binaries().ctl());
    restore
        .env("HOLDFAST_CONFIG_DIR", context_via_proxy(cluster, &proxy))
        .args(["restore", SOURCE, "--to"])
        .arg(&to);
    let mark = cluster.controller().mark();
    let restoring = thread::spawn(move || Output::of(restore));
    // A command that cannot make its first connection fails at once.
    cluster
        .controller()
        .wait_for_line(mark, Duration::from_secs(120), |line| {
            line.contains("a local restore starts")
        })
        .expect("the restore to start");
    for _ in 0..faults {
        inject_fault(cluster, &proxy, &mut unused_faults, &mut rng);
    }
    let _ = restoring.join().unwrap().ok();
    let restored = holdfast_integration::harness::restored_root(&to, &root);
    tree::assert_same(SOURCE, &tree::read(&root), &tree::read(&restored));

    archiving.archive_all();
    let _ = archiving.cluster.ctl(["verify", "--read-data"]).ok();
}

#[test]
fn backup_and_restore_survive_a_failed_data_connection() {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("source");
    fs::create_dir(&root).unwrap();
    fs::write(root.join("file"), "content").unwrap();
    cluster.join_agent(FILES_AGENT, &[&root]);
    let proxy = TcpProxy::to(cluster.address(), RATE);
    cluster.set_controller_address(FILES_AGENT, proxy.address());
    let (config, paused) = (&cluster.agent(FILES_AGENT).config, cluster.dir().join("paused"));
    let joined = fs::read_to_string(config).unwrap();
    fs::write(
        config,
        format!("{joined}\n[hooks.data]\npre = 'touch {paused:?}'\n"),
    )
    .unwrap();
    cluster.start_agent(FILES_AGENT, None);
    cluster.wait_connected(FILES_AGENT);
    cluster.apply_source(SOURCE, &root);
    let job = proxy.refuse_and_await_retry(|| cluster.start_backup(SOURCE));
    assert!(!paused.exists(), "the application waits for the connection");
    proxy.accept_again();
    let job = cluster.wait_for_job(&job, "succeeded", |job| job["state"] == "succeeded");
    assert_eq!(job["attempt"], 1, "{job:#}");
    assert!(paused.exists());

    // The client's first connection carries the control calls, and the following ones the data.
    let proxy = TcpProxy::to(cluster.address(), RATE);
    proxy.refuse(2);
    let to = cluster.dir().join("restored");
    let mut restore = cluster.command(&cluster.binaries().ctl());
    restore
        .env("HOLDFAST_CONFIG_DIR", context_via_proxy(&cluster, &proxy))
        .args(["restore", SOURCE, "--to"])
        .arg(&to);
    let _ = Output::of(restore).ok();
    assert!(!proxy.is_refusal_pending());
    let restored = holdfast_integration::harness::restored_root(&to, &root);
    tree::assert_same(SOURCE, &tree::read(&root), &tree::read(&restored));
}
