//! Invariant 12: memory use stays within its configured bound for any data.

use holdfast_integration::{
    dataset::{
        image,
        tree::{Spec, TreeGenerator},
    },
    harness::{Cluster, Options, Process, restored_root},
    seed, wait,
};
use std::{
    fs::{self, File},
    path::Path,
    process::Stdio,
};

/// The agent's memory budget, regardless of the data that it backs up.
const AGENT_MEMORY_MAX: u64 = 128 << 20;
/// The budget of a controller with one agent: packs in flight, windows, and the catalog and index caches.
const CONTROLLER_MEMORY_MAX: u64 = 256 << 20;
/// The budget of `holdfastctl` during a restore: 64 MiB of content in flight, plus overhead.
const RESTORE_MEMORY_MAX: u64 = 256 << 20;

/// The peak resident memory of `process` since the last [`reset_peak`].
pub fn peak(process: &Process) -> u64 {
    peak_of(process.pid()).unwrap()
}

/// The agent's memory budget. In a debug build, the resident program code is added to it, because that code is several
/// times larger than in a release build.
pub fn agent_limit(agent: &Process) -> u64 {
    let code = status_bytes(agent.pid(), "RssFile:").unwrap();
    AGENT_MEMORY_MAX + if cfg!(debug_assertions) { code } else { 0 }
}

fn peak_of(pid: u32) -> Option<u64> {
    status_bytes(pid, "VmHWM:")
}

/// Reads a field of `/proc/PID/status`, converted from KiB to bytes.
fn status_bytes(pid: u32, field: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find(|line| line.starts_with(field))?;
    Some(line.split_ascii_whitespace().nth(1)?.parse::<u64>().ok()? << 10)
}

/// Resets the process's peak resident memory, which writing 5 to `clear_refs` does.
pub fn reset_peak(process: &Process) {
    fs::write(format!("/proc/{}/clear_refs", process.pid()), "5").unwrap();
}

/// Runs a backup and checks the peak memory of the agent and the controller.
fn back_up(cluster: &Cluster, run: &str) {
    reset_peak(cluster.agent_process("host"));
    reset_peak(cluster.controller());
    let _ = cluster.backup("host/all").ok();
    assert_within_budget(cluster, run);
}

fn assert_within_budget(cluster: &Cluster, run: &str) {
    let (agent, controller) = (peak(cluster.agent_process("host")), peak(cluster.controller()));
    println!(
        "{run}: agent {} MiB, controller {} MiB",
        agent >> 20,
        controller >> 20
    );
    assert!(
        agent <= agent_limit(cluster.agent_process("host")),
        "the agent used {} MiB in the {run} run",
        agent >> 20
    );
    assert!(
        controller <= CONTROLLER_MEMORY_MAX,
        "the controller used {} MiB in the {run} run",
        controller >> 20
    );
}

/// Restores with `extra_args`, and also checks the peak memory of `holdfastctl`.
fn restore(cluster: &Cluster, to: &Path, extra_args: &[&str]) {
    reset_peak(cluster.controller());
    let mut command = cluster.command(&cluster.binaries().ctl());
    command
        .args(["restore", "host/all", "--to"])
        .arg(to)
        .args(extra_args);
    command.stdout(Stdio::null());
    let mut child = command.spawn().unwrap();
    let mut ctl_peak = 0;
    // The last sample is taken shortly before the process exits. The peak only grows, so little is missed.
    let status = loop {
        if let Some(status) = child.try_wait().unwrap() {
            break status;
        }
        ctl_peak = ctl_peak.max(peak_of(child.id()).unwrap_or(0));
        wait::pause();
    };
    println!("restore {extra_args:?}: command line {} MiB", ctl_peak >> 20);
    assert!(status.success());
    assert!(
        ctl_peak <= RESTORE_MEMORY_MAX,
        "the restore used {} MiB",
        ctl_peak >> 20
    );
    assert_within_budget(cluster, "restore");
}

#[test]
fn large_files_and_many_files_stay_within_the_bound() {
    let seed = seed::of_run("memory_bound");
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("source");
    fs::create_dir(&root).unwrap();
    let files = seed::count(10_000, 160_000);
    TreeGenerator::new(Spec { seed, files })
        .make(&root.join("tree"))
        .unwrap();
    let pages = (seed::count(512, 4096) << 20) / image::PAGE;
    image::make(
        image::Spec {
            seed,
            pages: pages as u64,
        },
        &root.join("image"),
    )
    .unwrap();
    cluster.add_agent("host", &[&root]);
    cluster.apply_source("host/all", &root);
    for run in ["first", "unchanged"] {
        back_up(&cluster, run);
    }
    restore(&cluster, &cluster.dir().join("restored"), &[]);
}

#[test]
fn very_many_files_stay_within_the_bound() {
    let mut cluster = Cluster::start_with(Options {
        // Avoid one log line per directory.
        log: Some("info".into()),
        ..Options::default()
    });
    let root = cluster.dir().join("source");
    let flat = root.join("flat");
    fs::create_dir_all(&flat).unwrap();
    let count = seed::count(20_000, 1_000_000);
    (0..count).for_each(|n| drop(File::create(flat.join(n.to_string())).unwrap()));
    for dir in 0..count / 100 {
        let dir = root.join(format!("tree/{}/{dir}", dir % 100));
        fs::create_dir_all(&dir).unwrap();
        (0..100).for_each(|n| drop(File::create(dir.join(n.to_string())).unwrap()));
    }
    cluster.add_agent("host", &[&root]);
    cluster.apply_source("host/all", &root);
    back_up(&cluster, "first");
    back_up(&cluster, "unchanged");
    let to = cluster.dir().join("restored");
    restore(&cluster, &to, &[]);
    // Replace about 1% of the files in the flat directory.
    for n in (0..count).step_by(97) {
        fs::remove_file(flat.join(n.to_string())).unwrap();
        fs::write(flat.join(format!("{n}-new")), n.to_string()).unwrap();
    }
    back_up(&cluster, "changed");
    restore(&cluster, &to, &["--in-place", "--delete"]);
    let restored = restored_root(&to, &flat);
    assert_eq!(fs::read_dir(restored).unwrap().count(), count);
}
