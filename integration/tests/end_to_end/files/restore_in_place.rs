//! Tests in-place restores. A killed restore never leaves a file that looks finished but is not, and it resumes when
//! run again. The preview of `--delete` matches its effect.
//!
//! Expected exit codes: 2 is invalid input, 4 is differences found, 10 is not found, and 11 is a conflict.

use holdfast_integration::{
    harness::{
        Options, Process,
        exit_code::{CONFLICT, FINDINGS, INVALID, NOT_FOUND},
        restored_root,
    },
    scenario::{SOURCE, Scenario},
    seed::{self, Rng},
    tree, wait,
};
use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    fs::{self, File},
    os::unix::{ffi::OsStrExt as _, fs::FileExt as _, fs::MetadataExt as _},
    path::Path,
    time::Duration,
};

/// Length of the large file. An interrupted restore keeps the part of it that was already written.
const LARGE_FILE_LEN: usize = 96 << 20;
/// Length of the large file in the tests that interrupt nothing. It still has several chunks.
const UNINTERRUPTED_FILE_LEN: usize = 12 << 20;
/// Maximum delay before a kill. A complete restore takes about as long.
const KILL_WITHIN_MILLIS: u64 = 250;

/// Backs up a tree that includes the files `large` and `sparse`. The returned string is the snapshot's ID.
fn scenario(test: &str, large_len: usize) -> (Scenario, Rng, String) {
    let seed = seed::of_run(test);
    let mut rng = Rng::new(seed);
    let mut scenario = Scenario::start(Options::default(), seed, 150);
    let mut bytes = vec![0; large_len];
    rng.fill(&mut bytes);
    fs::write(scenario.root().join("large"), &bytes).unwrap();
    let sparse = File::create(scenario.root().join("sparse")).unwrap();
    sparse.set_len(64 << 20).unwrap();
    sparse.write_all_at(&bytes[..3 << 20], 30 << 20).unwrap();
    scenario.reread_source();
    let id = scenario.backup();
    (scenario, rng, id)
}

fn restore_args(id: &str, to: &Path, extra_args: &[&str]) -> Vec<OsString> {
    let selector = format!("{SOURCE}@{id}");
    let fixed = [
        OsStr::new("restore"),
        OsStr::new(&selector),
        OsStr::new("--to"),
        to.as_os_str(),
    ];
    let extra_args = extra_args.iter().map(OsStr::new);
    fixed.into_iter().chain(extra_args).map(OsStr::to_owned).collect()
}

/// Damages the restored tree: overwrites parts of the large files, and deletes or replaces small files.
fn damage_files(root: &Path, rng: &mut Rng) {
    for name in ["large", "sparse"] {
        let Ok(file) = File::options().write(true).open(root.join(name)) else {
            continue;
        };
        let Ok(len) = file.metadata().map(|meta| meta.len()) else {
            continue;
        };
        for _ in 0..40 {
            let mut bytes = vec![0; 1 + rng.index(10_000)];
            rng.fill(&mut bytes);
            file.write_all_at(&bytes, rng.below(len.max(1))).unwrap();
        }
    }
    let names: Vec<_> = tree::read(root).into_iter().collect();
    for (path, entry) in names {
        if matches!(entry.kind, tree::Kind::File(len, _) if len < 1 << 20) && rng.chance(0.2) {
            let path = tree::join(root, &path);
            if rng.chance(0.5) {
                let _ = fs::remove_file(&path);
            } else {
                let _ = fs::write(&path, b"something else");
            }
        }
    }
}

#[test]
fn killed_in_place_restore_resumes_and_completes() {
    let (scenario, mut rng, id) = scenario("restore_in_place", LARGE_FILE_LEN);
    let cluster = &scenario.cluster;
    let to = cluster.dir().join("to");
    let root = restored_root(&to, scenario.root());
    let expected = scenario.expected(&id);
    let mut killed = 0;
    for round in 0..seed::count(8, 60) {
        // The short run stops once each kind of round has been tried and a restore has been killed.
        if !seed::long() && round >= 4 && killed > 0 {
            break;
        }
        // The first rounds resume an interrupted restore into an empty directory, without added damage.
        if round >= 2 && root.exists() {
            damage_files(&root, &mut rng);
        }
        let mut command = cluster.command(&cluster.binaries().ctl());
        let first = round == 0;
        command.args(restore_args(&id, &to, if first { &[] } else { &["--in-place"] }));
        let process = Process::start("restore", command, None);
        // Kill the restore at a random moment after it has begun to write.
        wait::until("the restore to begin", || {
            (root.exists() || process.exited().is_some()).then_some(())
        });
        wait::pause_for(Duration::from_millis(rng.below(KILL_WITHIN_MILLIS)));
        killed += usize::from(process.exited().is_none());
        process.kill();
        // A file that has the snapshot's modification time looks finished, so its content must be complete.
        if let (Ok(stat), tree::Kind::File(len, hash)) = (
            fs::symlink_metadata(root.join("large")),
            &expected[&b"large"[..]].kind,
        ) && (stat.mtime(), stat.mtime_nsec()) == expected[&b"large"[..]].mtime
        {
            let content = fs::read(root.join("large")).unwrap();
            assert_eq!(content.len() as u64, *len);
            assert!(
                blake3::hash(&content).as_bytes() == hash,
                "round {round}: a half-written file looks finished"
            );
        }
        if round % 3 == 2 {
            let _ = cluster.ctl(restore_args(&id, &to, &["--in-place"])).ok();
            tree::assert_same("resumed", expected, &tree::read(&root));
        }
    }
    assert!(killed > 0, "nothing was killed");
    let report = cluster
        .ctl(restore_args(&id, &to, &["--in-place", "-o", "json"]))
        .ok()
        .json();
    tree::assert_same("resumed", expected, &tree::read(&root));
    eprintln!(
        "{killed} restores were killed; the last one reused {} bytes",
        report["bytes_kept"]
    );
    // In one more run, everything is already in place and nothing is fetched.
    let report = cluster
        .ctl(restore_args(&id, &to, &["--in-place", "-o", "json"]))
        .ok()
        .json();
    assert_eq!(report["bytes_kept"], report["bytes"]);
    // A non-empty target is refused, with a hint to use `--in-place`.
    let refused = cluster.ctl(restore_args(&id, &to, &[])).expect_code(CONFLICT);
    assert!(refused.stderr.contains("--in-place"), "{}", refused.stderr);
}

#[test]
fn delete_preview_matches_its_effect() {
    let (scenario, _, id) = scenario("restore_delete", UNINTERRUPTED_FILE_LEN);
    let cluster = &scenario.cluster;
    let to = cluster.dir().join("to");
    let _ = cluster.ctl(restore_args(&id, &to, &[])).ok();
    let root = restored_root(&to, scenario.root());
    let outside = cluster.dir().join("outside");
    fs::create_dir_all(&outside).unwrap();
    fs::write(outside.join("precious"), "precious").unwrap();
    fs::create_dir_all(root.join("extra/deep")).unwrap();
    fs::write(root.join("extra/deep/file"), "extra").unwrap();
    fs::write(root.join("extra file"), "extra").unwrap();
    std::os::unix::fs::symlink(&outside, root.join("extra/link")).unwrap();
    fs::write(to.join("beside"), "not restored").unwrap();
    let paths = |tree: &tree::Tree| tree.keys().cloned().collect::<BTreeSet<_>>();
    let before = paths(&tree::read(&to));
    let removed_paths = |extra_args: &[&str]| {
        let args: Vec<&str> = ["--in-place", "--delete", "-o", "json"]
            .iter()
            .chain(extra_args)
            .copied()
            .collect();
        let json = cluster.ctl(restore_args(&id, &to, &args)).ok().json();
        let paths = json["removed_paths"].as_array().unwrap().iter();
        let paths: BTreeSet<Vec<u8>> = paths
            .map(|path| path.as_str().unwrap().trim_matches('/').as_bytes().to_vec())
            .collect();
        assert_eq!(json["removed"], paths.len());
        paths
    };
    let preview = removed_paths(&["--dry-run"]);
    // `extra`, the three entries below it, and `extra file`.
    assert_eq!(preview.len(), 5);
    assert_eq!(before, paths(&tree::read(&to)), "the preview changed something");
    let effect = removed_paths(&[]);
    assert_eq!(preview, effect);
    let after = paths(&tree::read(&to));
    let deleted: BTreeSet<Vec<u8>> = before.difference(&after).cloned().collect();
    assert_eq!(deleted, effect);
    tree::assert_same("with --delete", scenario.expected(&id), &tree::read(&root));
    assert!(outside.join("precious").exists() && to.join("beside").exists());
    // `--delete` is refused without `--in-place`, and for a restore on an agent.
    let _ = cluster
        .ctl(restore_args(&id, &to, &["--delete"]))
        .expect_code(INVALID);
    let on_agent = restore_args(&id, &to, &["--delete", "--in-place", "--agent", "web1"]);
    let refused = cluster.ctl(on_agent);
    assert_ne!(refused.code, 0);
    assert!(
        refused.stderr.contains("--delete is supported only"),
        "{}",
        refused.stderr
    );
}

#[test]
fn snapshots_are_compared_and_patterns_restored() {
    let (mut scenario, _, first) = scenario("diff_and_patterns", UNINTERRUPTED_FILE_LEN);
    fs::write(scenario.root().join("new.conf"), "new").unwrap();
    fs::remove_file(scenario.root().join("sparse")).unwrap();
    let large = File::options()
        .write(true)
        .open(scenario.root().join("large"))
        .unwrap();
    large.write_all_at(b"changed", 6 << 20).unwrap();
    drop(large);
    scenario.reread_source();
    let second = scenario.backup();
    let cluster = &scenario.cluster;
    let (a, b) = (format!("{SOURCE}@{first}"), format!("{SOURCE}@{second}"));
    let rows = cluster
        .ctl(["diff", &a, &b, "-o", "json"])
        .expect_code(FINDINGS)
        .rows();
    let changes: BTreeSet<(String, String)> = rows
        .iter()
        .map(|row| {
            let path = row["path"].as_str().unwrap();
            let name = Path::new(path).strip_prefix(scenario.root()).unwrap().as_os_str();
            (
                row["change"].as_str().unwrap().to_owned(),
                String::from_utf8_lossy(name.as_bytes()).into_owned(),
            )
        })
        .collect();
    let expected = [
        ("added", "new.conf"),
        ("removed", "sparse"),
        ("changed", "large"),
        // The root directory itself.
        ("changed", ""),
    ];
    assert_eq!(
        changes,
        expected
            .map(|(change, name)| (change.to_owned(), name.to_owned()))
            .into()
    );
    assert!(cluster.ctl(["diff", &a, &a]).ok().text().starts_with("CHANGE"));
    for options in [&[][..], &["-o", "json"], &["--sizes"]] {
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let mut diff = cluster.command(&cluster.binaries().ctl());
        diff.args(["diff", &a, &b]).args(options).stdout(full);
        assert_eq!(diff.output().unwrap().status.code(), Some(1), "{options:?}");
    }

    let to = cluster.dir().join("pattern");
    let _ = cluster
        .ctl(restore_args(&second, &to, &["--path", "*.conf"]))
        .ok();
    let restored = tree::read(&restored_root(&to, scenario.root()));
    let files: Vec<_> = restored.keys().filter(|name| name.ends_with(b".conf")).collect();
    assert!(files.contains(&&b"new.conf".to_vec()));
    assert!(
        restored
            .keys()
            .all(|name| name.is_empty() || name.ends_with(b".conf"))
    );
    let no_match = cluster
        .ctl(restore_args(&second, &to, &["--path", "*.nothing"]))
        .expect_code(NOT_FOUND);
    assert!(no_match.stderr.contains("pattern"), "{}", no_match.stderr);
}
