//! Compares reads through `holdfastctl mount` with `restic mount`.

use super::{Mounted, SOURCE};
use holdfast_integration::{
    harness::{Cluster, Output, restored_root},
    seed::Rng,
};
use std::{
    fs::{self, File},
    io::{BufWriter, Read as _, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
    process::Command,
    time::Instant,
};

const FILE_LEN: u64 = 1 << 30;
/// The length after which the text repeats. It spans many chunks, so that they have each tool's usual sizes.
const TEXT_LEN: usize = 64 << 20;
const RANDOM_READS: usize = 1000;
const RUNS: usize = 5;

/// Writes lines of random words and numbers, which compress to about a third.
fn write_text(path: &Path) {
    let (mut rng, mut out) = (Rng::new(1), BufWriter::new(File::create(path).unwrap()));
    let words: Vec<String> = (0..2000).map(|_| format!("{:x} ", rng.below(1 << 40))).collect();
    let mut block = Vec::new();
    while block.len() < TEXT_LEN {
        let word = words[rng.index(words.len())].as_bytes();
        block.extend_from_slice(if rng.chance(0.1) { b"\n" } else { word });
    }
    // Chunks are compressed separately, so a unique prefix in each part is enough to prevent deduplication.
    for part in block[..TEXT_LEN]
        .chunks(4096)
        .cycle()
        .take((FILE_LEN / 4096) as usize)
    {
        out.write_all(&rng.bits().to_le_bytes()).unwrap();
        out.write_all(&part[8..]).unwrap();
    }
}

fn read_sequentially(mut file: File) {
    let mut buffer = vec![0; 1 << 20];
    while file.read(&mut buffer).unwrap() > 0 {}
}

fn read_randomly(file: File) {
    let (mut rng, mut page) = (Rng::new(2), [0; 4096]);
    (0..RANDOM_READS).for_each(|_| {
        file.read_exact_at(&mut page, rng.below(FILE_LEN / 4096) * 4096)
            .unwrap()
    });
}

#[test]
#[ignore = "a benchmark"]
fn benchmark_mount_against_restic() {
    let mut cluster = Cluster::start();
    let [root, point, repository] = ["data", "mnt", "restic"].map(|name| cluster.dir().join(name));
    for dir in [&root, &point] {
        fs::create_dir(dir).unwrap();
    }
    write_text(&root.join("file"));
    cluster.add_agent("host", &[&root]);
    cluster.apply_source(SOURCE, &root);
    let _ = cluster.backup(SOURCE).ok();
    let restic = |action: &str, path: Option<&Path>| {
        let mut command = Command::new("restic");
        command
            .env("RESTIC_PASSWORD", "bench")
            .env("RESTIC_REPOSITORY", &repository);
        command
            .env("RESTIC_CACHE_DIR", cluster.dir().join("cache"))
            .arg(action)
            .args(path);
        command
    };
    let _ = Output::of(restic("init", None)).ok();
    let _ = Output::of(restic("backup", Some(&root))).ok();

    for (name, read) in [
        ("sequential", read_sequentially as fn(File)),
        ("random", read_randomly),
    ] {
        let (mut seconds, mut memory) = ([Vec::new(), Vec::new()], [0, 0]);
        for tool in [0, 1].repeat(RUNS) {
            // Each run has a new mount, and therefore empty caches.
            let (mounted, top) = match tool {
                0 => (Mounted::start(&cluster, SOURCE, &point, &[]), "latest"),
                _ => (
                    Mounted::run(restic("mount", Some(&point)), &point),
                    "snapshots/latest",
                ),
            };
            let file = File::open(restored_root(&point.join(top), &root).join("file")).unwrap();
            let started = Instant::now();
            read(file);
            seconds[tool].push(started.elapsed().as_secs_f64());
            memory[tool] = memory[tool].max(crate::postgres::instant::peak_memory_mib(mounted.process.pid()));
        }
        let [own, peer] = seconds.map(crate::postgres::instant::median);
        println!(
            "{name}: {own:.2} s, restic {peer:.2} s, ratio {:.2}; peak MiB {memory:?}",
            peer / own
        );
    }
}
