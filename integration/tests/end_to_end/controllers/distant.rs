//! Members behind a slow link: asynchronous ones, the limit and the seed for catching up, and the warning about a slow one.

use super::objects;
use holdfast_integration::{
    harness::{Cluster, Members, TcpProxy, exit_code::CONFLICT},
    seed::Rng,
    tree, wait,
};
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

const SOURCE: &str = "web1/files";
const ADD: &str = "cluster add ctl2 --site far --kit kit.txt --async";
const MIB: usize = 1 << 20;

fn start() -> (Cluster, Members, PathBuf) {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("files");
    fs::create_dir(&root).unwrap();
    cluster.add_agent("web1", &[&root]);
    cluster.apply_source(SOURCE, &root);
    let members = Members::of(&mut cluster);
    (cluster, members, root)
}

/// Adds a file of random bytes to the source, and backs it up.
fn back_up(cluster: &Cluster, root: &Path, seed: u64, len: usize) {
    let mut bytes = vec![0; len];
    Rng::part(seed, 0).fill(&mut bytes);
    fs::write(root.join(seed.to_string()), bytes).unwrap();
    let _ = cluster.backup(SOURCE).ok();
}

/// Joins `ctl2` with these lines in its section `[node]`, and starts it.
fn start_second(cluster: &Cluster, members: &mut Members, settings: &str) {
    let name = members.join(cluster, &cluster.next_address());
    let config = &members.all[&name].config;
    let text = fs::read_to_string(config).unwrap();
    fs::write(config, text.replace("[node]", &format!("[node]\n{settings}"))).unwrap();
    members.start(cluster, &name);
}

fn wait_for_second(cluster: &Cluster, description: &str, wanted: impl Fn(&Value) -> bool) {
    cluster.wait_for_members(description, |rows| wanted(&rows[1]));
}

#[test]
fn an_asynchronous_member_starts_from_a_seed_lags_and_takes_over() {
    let (cluster, mut members, root) = start();
    // At the rate limit, this would take longer than any wait of the test.
    back_up(&cluster, &root, 1, 48 * MIB);
    let seed = cluster.dir().join("disk");
    assert!(
        Command::new("cp")
            .arg("-a")
            .arg(cluster.store_dir())
            .arg(&seed)
            .status()
            .unwrap()
            .success()
    );
    back_up(&cluster, &root, 2, 1000);
    let complete = tree::read(&root);
    start_second(
        &cluster,
        &mut members,
        &format!("catch_up_rate = '128KiB'\nseed = {seed:?}"),
    );
    let _ = cluster.ctl(ADD.split(' ')).ok();
    wait_for_second(&cluster, "complete", |row| {
        row["state"] == "in-sync" && row["role"] == "async" && row["lag_ms"] == 0
    });
    assert_eq!(
        objects(&members.all["ctl2"].store_dir),
        objects(&cluster.store_dir())
    );
    let refusal = cluster.ctl(["site", "failover", "far"]).expect_code(CONFLICT);
    assert!(refusal.stderr.contains("asynchronous"), "{}", refusal.stderr);

    back_up(&cluster, &root, 3, 48 * MIB);
    wait_for_second(&cluster, "behind", |row| {
        row["state"] == "catching-up"
            && row["lag_ms"].as_u64() > Some(0)
            && row["missing_bytes"].as_u64() > Some(0)
    });
    members.process("ctl1").kill();
    let forced = wait::until("the forced failover", || {
        Some(cluster.ctl("site failover far --force --kit kit.txt --yes".split(' ')))
            .filter(|output| output.code == 0)
    });
    let printed = forced.text() + &forced.stderr;
    let (_, advice) = printed.split_once("restore them as SOURCE").expect(&printed);
    let time = advice.split_whitespace().next().unwrap().trim_end_matches('.');
    cluster.assert_restores(&format!("{SOURCE}{time}"), &root, &complete);
    // Depending on whether its root has arrived, the newest snapshot fails or is skipped.
    if cluster.restore(SOURCE, &cluster.dir().join("newest")).code == 0 {
        cluster.assert_restores(SOURCE, &root, &complete);
    }

    // A new backup of the same data must not rely on the packs that never arrived.
    cluster.wait_connected("web1");
    let _ = cluster.backup(SOURCE).ok();
    cluster.assert_restores(SOURCE, &root, &tree::read(&root));
}

#[test]
fn a_member_that_slows_backups_is_named() {
    let (cluster, mut members, root) = start();
    let address = cluster.next_address();
    let link = TcpProxy::to(&address, 256 << 10);
    let name = members.join(&cluster, link.address());
    let config = &members.all[&name].config;
    fs::write(
        config,
        fs::read_to_string(config)
            .unwrap()
            .replace(link.address(), &address),
    )
    .unwrap();
    members.all.get_mut(&name).unwrap().address = address;
    members.start(&cluster, &name);
    members.add_all(&cluster);
    let mut seed = 0;
    wait::until("the warning", || {
        seed += 1;
        back_up(&cluster, &root, seed, MIB / 2);
        cluster
            .ctl(["cluster", "members"])
            .stderr
            .contains("controller ctl2: it slows backups")
            .then_some(())
    });
}

/// Prints the median times of backups without an asynchronous member, and with one that copies at 4 Mbit/s.
#[test]
#[ignore = "a benchmark"]
fn benchmark_backups_beside_an_asynchronous_member() {
    const ROUNDS: u64 = 9;
    let mut sites = [start(), start()];
    let (cluster, members, _) = &mut sites[1];
    start_second(cluster, members, "catch_up_rate = '488KiB'");
    let _ = cluster.ctl(ADD.split(' ').chain(["--wait"])).ok();
    let mut times = [Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        for ((cluster, _, root), times) in sites.iter().zip(&mut times) {
            let mut bytes = vec![0; 64 * MIB];
            Rng::part(round, 1).fill(&mut bytes);
            fs::write(root.join("data"), bytes).unwrap();
            let started = Instant::now();
            let _ = cluster.backup(SOURCE).ok();
            times.push(started.elapsed());
        }
    }
    wait_for_second(&sites[1].0, "behind", |row| {
        row["missing_bytes"].as_u64() > Some(0)
    });
    let [without, with] = times.map(|mut times| {
        times.sort_unstable();
        times[times.len() / 2]
    });
    println!(
        "without: {without:?}, with: {with:?}, ratio: {:.2}",
        with.div_duration_f64(without)
    );
}
