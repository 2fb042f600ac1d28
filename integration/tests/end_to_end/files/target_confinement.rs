//! Invariant 8: a restore never writes outside its target, whatever the target directory contains.

use holdfast_integration::{
    harness::{Options, exit_code::PARTIAL, restored_root},
    scenario::{SOURCE, Scenario},
    seed, tree,
};
use rustix::fs::{CWD, RenameFlags};
use std::{
    ffi::OsStr,
    fs,
    os::unix::fs::{chown, symlink},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

/// The UID of an unprivileged user of the host.
const UNPRIVILEGED_UID: u32 = 12_345;

#[test]
fn symlinks_in_the_target_are_not_followed() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("restore_stays_inside"), 20);
    fs::create_dir_all(scenario.root().join("dir/inner")).unwrap();
    fs::write(scenario.root().join("dir/inner/file"), b"of the snapshot").unwrap();
    fs::write(scenario.root().join("plain"), b"of the snapshot").unwrap();
    scenario.reread_source();
    let id = scenario.backup();

    let outside = scenario.cluster.dir().join("outside");
    fs::create_dir_all(outside.join("inner")).unwrap();
    fs::write(outside.join("inner/file"), b"precious").unwrap();
    fs::write(outside.join("target"), b"precious").unwrap();
    let before = tree::read(&outside);

    // Where the snapshot has a directory and a file, the target has symlinks that point outside it.
    let to = scenario.cluster.dir().join("to");
    let root = restored_root(&to, scenario.root());
    fs::create_dir_all(&root).unwrap();
    symlink(&outside, root.join("dir")).unwrap();
    symlink(outside.join("target"), root.join("plain")).unwrap();
    let output = scenario.cluster.ctl([
        OsStr::new("restore"),
        OsStr::new(&format!("{SOURCE}@{id}")),
        OsStr::new("--to"),
        to.as_os_str(),
        OsStr::new("--in-place"),
    ]);
    assert_eq!(
        before,
        tree::read(&outside),
        "the restore wrote outside its target"
    );
    // The link in place of a directory is a conflict and is skipped, so the restore is partial (exit code 3). The link
    // in place of a file is replaced.
    let _ = output.expect_code(PARTIAL);
    assert!(root.join("dir").is_symlink());
    assert_eq!(fs::read(root.join("plain")).unwrap(), b"of the snapshot");
}

#[test]
fn agent_restores_only_where_its_configuration_allows() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("restore_allowed"), 20);
    let id = scenario.backup();
    let forbidden = scenario.cluster.dir().join("forbidden");
    let selector = format!("{SOURCE}@{id}");
    let restore = |to: &std::path::Path| {
        scenario.cluster.ctl([
            OsStr::new("restore"),
            OsStr::new(&selector),
            OsStr::new("--to"),
            to.as_os_str(),
            OsStr::new("--agent"),
            OsStr::new("web1"),
        ])
    };
    assert_ne!(
        restore(&forbidden).code,
        0,
        "the agent restored where agent.toml does not allow it"
    );
    assert!(!forbidden.exists());
    let traversal = scenario.cluster.dir().join("agent-restores/../forbidden");
    assert_ne!(restore(&traversal).code, 0, "the agent restored through `..`");
    assert!(!forbidden.exists());
    let allowed = scenario.cluster.dir().join("agent-restores/one");
    fs::create_dir_all(allowed.parent().unwrap()).unwrap();
    let _ = restore(&allowed).ok();
    let restored = tree::read(&restored_root(&allowed, scenario.root()));
    tree::assert_same("on the agent", scenario.expected(&id), &restored);
}

/// Repeatedly exchanges each of `dirs` with a symlink to `outside`, until `stop` is set. Returns the number of
/// exchanges.
fn swap_with_symlinks(dirs: &[&Path], outside: &Path, stop: &AtomicBool) -> usize {
    let link = |index: usize| dirs[0].with_extension(format!("link{index}"));
    for index in 0..dirs.len() {
        symlink(outside, link(index)).unwrap();
    }
    let mut swapped = 0;
    while !stop.load(Ordering::Relaxed) {
        for (index, dir) in dirs.iter().enumerate() {
            let swap = || rustix::fs::renameat_with(CWD, *dir, CWD, link(index), RenameFlags::EXCHANGE);
            if swap().is_ok() {
                swapped += 1;
                thread::yield_now();
                let _ = swap();
            }
        }
    }
    swapped
}

#[test]
fn swapping_a_parent_for_a_symlink_cannot_redirect_the_agent() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("restore_swapped"), 20);
    let id = scenario.backup();
    let home = scenario.cluster.dir().join("home");
    let outside = scenario.cluster.dir().join("outside");
    let (allowed_dir, parent, target) = (
        home.join("back"),
        home.join("back/parent"),
        home.join("back/parent/target"),
    );
    fs::create_dir_all(&target).unwrap();
    for dir in ["parent/target", "target"] {
        fs::create_dir_all(outside.join(dir)).unwrap();
    }
    chown(&home, Some(UNPRIVILEGED_UID), Some(UNPRIVILEGED_UID)).expect("this test needs root");
    scenario.cluster.kill_agent("web1");
    let path = &scenario.cluster.agent("web1").config;
    let mut config: toml::Table = fs::read_to_string(path).unwrap().parse().unwrap();
    config.insert(
        "restore_targets".into(),
        vec![allowed_dir.to_str().unwrap()].into(),
    );
    fs::write(path, toml::to_string(&config).unwrap()).unwrap();
    scenario.cluster.start_agent("web1", None);
    scenario.cluster.wait_connected("web1");

    let before = tree::read(&outside);
    let selector = format!("{SOURCE}@{id}");
    let to = target.to_str().unwrap();
    let restore = || {
        let args = ["restore", &selector, "--agent", "web1", "--to", to, "--in-place"];
        scenario.cluster.ctl(args)
    };
    let stop = AtomicBool::new(false);
    let swapped = thread::scope(|scope| {
        let swapping = scope.spawn(|| swap_with_symlinks(&[&allowed_dir, &parent, &target], &outside, &stop));
        for _ in 0..12 {
            let _ = restore();
        }
        stop.store(true, Ordering::Relaxed);
        swapping.join().unwrap()
    });
    assert!(swapped > 100, "{swapped}");
    assert_eq!(before, tree::read(&outside), "the agent wrote outside");
    let _ = restore().ok();
    let restored = tree::read(&restored_root(&target, scenario.root()));
    tree::assert_same("after the swaps", scenario.expected(&id), &restored);
}
