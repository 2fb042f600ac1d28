//! Invariant 8: a restore never writes outside its target, whatever lies in its way.

use holdfast_integration::{
    harness::{Options, restored_root},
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

/// Somebody who has an account on the host, and no more.
const USER: u32 = 12_345;

#[test]
fn links_in_the_way_are_not_followed() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("restore_stays_inside"), 20);
    fs::create_dir_all(scenario.root().join("dir/inner")).unwrap();
    fs::write(scenario.root().join("dir/inner/file"), b"of the snapshot").unwrap();
    fs::write(scenario.root().join("plain"), b"of the snapshot").unwrap();
    scenario.look();
    let id = scenario.backup();

    let outside = scenario.cluster.dir().join("outside");
    fs::create_dir_all(outside.join("inner")).unwrap();
    fs::write(outside.join("inner/file"), b"precious").unwrap();
    fs::write(outside.join("target"), b"precious").unwrap();
    let before = tree::read(&outside);

    // Where the snapshot has a directory and a file, the target has links that lead out.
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
    if output.code == 0 {
        tree::assert_same("in place", scenario.expected(&id), &tree::read(&root));
    }
}

#[test]
fn an_agent_restores_only_where_its_own_file_allows() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("restore_allowed"), 20);
    let id = scenario.backup();
    let forbidden = scenario.cluster.dir().join("forbidden");
    let what = format!("{SOURCE}@{id}");
    let restore = |to: &std::path::Path| {
        scenario.cluster.ctl([
            OsStr::new("restore"),
            OsStr::new(&what),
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
    let climbing = scenario.cluster.dir().join("agent-restores/../forbidden");
    assert_ne!(restore(&climbing).code, 0, "the agent restored through `..`");
    assert!(!forbidden.exists());
    let allowed = scenario.cluster.dir().join("agent-restores/one");
    fs::create_dir_all(allowed.parent().unwrap()).unwrap();
    let _ = restore(&allowed).ok();
    let restored = tree::read(&restored_root(&allowed, scenario.root()));
    tree::assert_same("on the agent", scenario.expected(&id), &restored);
}

/// Has directories and links to elsewhere take each other's place, again and again; says how often they did.
fn swap(dirs: &[&Path], outside: &Path, stop: &AtomicBool) -> usize {
    let link = |at: usize| dirs[0].with_extension(format!("link{at}"));
    for at in 0..dirs.len() {
        symlink(outside, link(at)).unwrap();
    }
    let mut swapped = 0;
    while !stop.load(Ordering::Relaxed) {
        for (at, dir) in dirs.iter().enumerate() {
            let swap = || rustix::fs::renameat_with(CWD, *dir, CWD, link(at), RenameFlags::EXCHANGE);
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
fn whoever_owns_a_directory_above_the_target_leads_no_agent_elsewhere() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("restore_swapped"), 20);
    let id = scenario.backup();
    let home = scenario.cluster.dir().join("home");
    let outside = scenario.cluster.dir().join("outside");
    let (back, parent, target) = (
        home.join("back"),
        home.join("back/parent"),
        home.join("back/parent/target"),
    );
    fs::create_dir_all(&target).unwrap();
    for dir in ["parent/target", "target"] {
        fs::create_dir_all(outside.join(dir)).unwrap();
    }
    if chown(&home, Some(USER), Some(USER)).is_err() {
        eprintln!("only root restores for others");
        return;
    }
    scenario.cluster.kill_agent("web1");
    let path = &scenario.cluster.agent("web1").config;
    let mut config: toml::Table = fs::read_to_string(path).unwrap().parse().unwrap();
    config.insert("restore_targets".into(), vec![back.to_str().unwrap()].into());
    fs::write(path, toml::to_string(&config).unwrap()).unwrap();
    scenario.cluster.start_agent("web1", None);
    scenario.cluster.wait_connected("web1");

    let before = tree::read(&outside);
    let what = format!("{SOURCE}@{id}");
    let to = target.to_str().unwrap();
    let restore = || {
        let args = ["restore", &what, "--agent", "web1", "--to", to, "--in-place"];
        scenario.cluster.ctl(args)
    };
    let stop = AtomicBool::new(false);
    let swapped = thread::scope(|scope| {
        let swapping = scope.spawn(|| swap(&[&back, &parent, &target], &outside, &stop));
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
    tree::assert_same("after it", scenario.expected(&id), &restored);
}
