//! Tests in-place restores over changed trees that are interrupted at a random moment or lack a pack.
//!
//! Each path holds either its complete old or its complete new content. Nothing is deleted before everything is
//! restored, and a second run does what its restore plan reports.

use holdfast_integration::{
    harness::{
        Cluster, Process,
        exit_code::{NOT_FOUND, PARTIAL},
    },
    seed::{self, Rng},
    tree::{self, Kind, Tree},
    wait,
};
use rustix::process::{Pid, Signal, kill_process};
use std::{cmp::Reverse, fs, path::Path, time::Instant};

const SOURCE: &str = "web1/data";
const RESTORE_ARGS: [&str; 8] = [
    "restore",
    SOURCE,
    "--to",
    "/",
    "--in-place",
    "--delete",
    "-o",
    "json",
];

fn write_random(path: &Path, len: usize, rng: &mut Rng) {
    let mut bytes = vec![0; len];
    rng.fill(&mut bytes);
    fs::write(path, bytes).unwrap();
}

/// Randomly renames, rewrites or removes entries, or changes their type. Children are changed before their directory.
fn mutate_tree(root: &Path, saved: &Tree, rng: &mut Rng) {
    // The first entry is the root directory, which stays unchanged.
    for (relative, entry) in saved.iter().skip(1).rev() {
        let path = tree::join(root, relative);
        let name = path.file_name().unwrap().to_str().unwrap();
        match (rng.below(10), &entry.kind) {
            (0, _) => rustix::fs::rename(&path, path.with_file_name(format!("{name} renamed"))).unwrap(),
            (1, _) => rustix::fs::rename(&path, path.with_file_name(name.to_uppercase())).unwrap(),
            (2, Kind::Dir) => {
                fs::remove_dir_all(&path).unwrap();
                write_random(&path, 100, rng);
            }
            (2, _) => {
                fs::remove_file(&path).unwrap();
                fs::create_dir(&path).unwrap();
                write_random(&path.join("inner"), 100, rng);
            }
            (3, Kind::File(..)) => fs::remove_file(&path).unwrap(),
            (4..7, Kind::File(len, _)) => write_random(&path, *len as usize + rng.index(2), rng),
            _ => {}
        }
    }
}

/// Checks the tree `after` an interrupted restore of the snapshot `saved` over the tree `before`.
fn assert_old_or_new(saved: &Tree, before: &Tree, after: &Tree) {
    let kind = |tree: &Tree, path: &[u8]| tree.get(path).map(|entry| entry.kind.clone());
    // Each saved entry exists under its own name, or next to the directory that is being deleted to make way for it.
    let is_all_restored = saved.iter().all(|(path, entry)| {
        kind(after, path).as_ref() == Some(&entry.kind)
            || kind(before, path) == Some(Kind::Dir) && after.values().any(|other| other.kind == entry.kind)
    });
    for path in saved.keys().chain(before.keys()) {
        let (old, new, now) = (kind(before, path), kind(saved, path), kind(after, path));
        let old_is_preserved = after.values().any(|other| Some(&other.kind) == old.as_ref());
        let is_valid = match (&old, &new) {
            _ if now == old => true,
            // A file that is replaced by a directory must survive under some name until everything is restored.
            (Some(Kind::File(..)), Some(Kind::Dir)) => old_is_preserved || is_all_restored,
            // Directories and entries that the snapshot lacks are deleted only after everything is restored.
            (Some(Kind::Dir), _) | (_, None) => is_all_restored,
            _ => now == new,
        };
        assert!(is_valid, "{}: was {old:?}, is {now:?}", path.escape_ascii());
    }
}

#[test]
fn interrupted_restore_leaves_old_or_new_content() {
    let mut rng = Rng::new(seed::of_run("old_or_new_is_whole"));
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("tree");
    fs::create_dir(&root).unwrap();
    cluster.add_agent("web1", &[&root]);
    cluster.apply_source(SOURCE, &root);
    // Back up after each directory, so that the directories are stored in different packs.
    for (name, large_len) in [("a", 9 << 20), ("b", 10 << 20), ("c", 5 << 20)] {
        let dir = root.join(name);
        fs::create_dir_all(dir.join("sub")).unwrap();
        write_random(&dir.join("large"), large_len, &mut rng);
        for n in 0..8 {
            write_random(&dir.join(format!("file{n}")), 100 + rng.index(50_000), &mut rng);
            write_random(&dir.join(format!("sub/file{n}")), 100, &mut rng);
        }
        let _ = cluster.backup(SOURCE).ok();
    }
    let saved = tree::read(&root);
    let packs = cluster.store_dir().join("packs");
    let mut packs: Vec<_> = tree::read(&packs)
        .iter()
        .filter(|(_, entry)| entry.kind != Kind::Dir)
        .map(|(path, _)| tree::join(&packs, path))
        .collect();
    packs.sort_by_key(|pack| Reverse(fs::metadata(pack).unwrap().len()));
    mutate_tree(&root, &saved, &mut rng);
    let began = Instant::now();
    let _ = cluster.ctl(RESTORE_ARGS).ok();
    let duration = began.elapsed();
    let mut partial_restores = 0;
    for round in 0..seed::count(15, 300) {
        // The short run stops once each kind of interruption has been tried and a restore has ended halfway.
        if !seed::long() && round >= 3 && partial_restores > 0 {
            break;
        }
        // The first round needs the largest pack and another one, so it ends halfway however the signals are timed.
        if round == 0 {
            write_random(&root.join("b/large"), 100, &mut rng);
            write_random(&root.join("a/file0"), 100, &mut rng);
        }
        mutate_tree(&root, &saved, &mut rng);
        let before = tree::read(&root);
        // The rounds take turns: a missing pack, SIGKILL and SIGINT. With a missing pack, the restore is partial (exit
        // code 3), unless it does not need that pack.
        if round % 3 == 0 {
            let index = if round == 0 { 0 } else { rng.index(packs.len()) };
            let (pack, aside) = (&packs[index], cluster.dir().join("aside"));
            rustix::fs::rename(pack, &aside).unwrap();
            let code = cluster.ctl(RESTORE_ARGS).code;
            rustix::fs::rename(&aside, pack).unwrap();
            assert!(
                code == PARTIAL || code == 0 && tree::read(&root) == saved,
                "exit code {code}"
            );
        } else {
            let mut command = cluster.command(&cluster.binaries().ctl());
            command.args(RESTORE_ARGS);
            let process = Process::start("restore", command, None);
            wait::pause_for(duration.mul_f64(rng.unit()));
            let signal = if round % 3 == 1 { Signal::KILL } else { Signal::INT };
            kill_process(Pid::from_raw(process.pid().cast_signed()).unwrap(), signal).unwrap();
            wait::until("the restore to end", || process.exited());
        }
        let after = tree::read(&root);
        assert_old_or_new(&saved, &before, &after);
        partial_restores += usize::from(after != before && after != saved);

        let plan = cluster.ctl(RESTORE_ARGS.iter().chain(&["--dry-run"])).ok().json()["plan"].take();
        let report = cluster.ctl(RESTORE_ARGS).ok().json();
        assert_eq!(
            (&plan, &plan["delete"]["count"]),
            (&report["plan"], &report["removed"])
        );
        let unchanged = saved.iter().filter(|(path, entry)| {
            entry.kind != Kind::Dir && after.get(*path).is_some_and(|now| now.kind == entry.kind)
        });
        assert_eq!(plan["same"], unchanged.count());
        tree::assert_same("after the second run", &saved, &tree::read(&root));
    }
    eprintln!("{partial_restores} restores ended between the two states");
    assert!(partial_restores > 0);
}

#[test]
fn agent_restores_a_lost_file_and_keeps_newer_files() {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("agent-restores/docs");
    fs::create_dir_all(&root).unwrap();
    cluster.add_agent("web1", &[&root]);
    cluster.apply_source(SOURCE, &root);
    fs::write(root.join("Letter"), "dear aunt").unwrap();
    fs::write(root.join("work"), "draft").unwrap();
    let _ = cluster.backup(SOURCE).ok();
    fs::remove_file(root.join("Letter")).unwrap();
    fs::write(root.join("work"), "today").unwrap();
    let _ = cluster.backup(SOURCE).ok();

    let _ = cluster.ctl(["find", SOURCE, "nothing"]).expect_code(NOT_FOUND);
    let found = cluster.ctl(["find", "lett", "-o", "json"]).ok().rows();
    let at = found[0]["last_saved_at"].as_str().unwrap();
    assert!(cluster.ctl(["get", "snapshots"]).text().contains(at));
    let dir = root.to_str().unwrap();
    let restore = |flag| {
        cluster
            .ctl([
                "restore",
                SOURCE,
                "--at",
                at,
                "--agent",
                "web1",
                "--strip-prefix",
                dir,
                "--to",
                dir,
                "--in-place",
                flag,
            ])
            .ok()
            .text()
    };
    let plan = restore("--dry-run");
    assert!(
        plan.contains("docs/work") && plan.contains(found[0]["snapshots"][0].as_str().unwrap()),
        "{plan}"
    );
    assert!(!root.join("Letter").exists());
    restore("--keep-newer");
    assert_eq!(
        ["Letter", "work"].map(|name| fs::read_to_string(root.join(name)).unwrap()),
        ["dear aunt", "today"]
    );
}
