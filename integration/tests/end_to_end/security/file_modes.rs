//! Whatever the umask of who starts the programs: nobody else on the machine reads what they keep, and what is made for others has
//! the mode that they need.

use holdfast_integration::{
    harness::{Options, restored_root},
    scenario::{AGENT, SOURCE, Scenario},
    seed,
};
use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

fn mode(path: &Path) -> u32 {
    fs::symlink_metadata(path).unwrap().mode() & 0o7777
}

/// What others may do something with, there and below.
fn open_to_others(path: &Path, found: &mut Vec<PathBuf>) {
    let about = fs::symlink_metadata(path).unwrap();
    if about.is_symlink() {
        return;
    }
    if about.mode() & 0o077 != 0 {
        found.push(path.to_path_buf());
    }
    if about.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            open_to_others(&entry.unwrap().path(), found);
        }
    }
}

fn check(umask: &'static str) {
    let options = Options {
        umask: Some(umask),
        ..Options::default()
    };
    let mut scenario = Scenario::start(options, seed::of_run("nobody_else_reads"), 30);
    let shared = scenario.root().join("shared");
    fs::create_dir(&shared).unwrap();
    fs::set_permissions(&shared, fs::Permissions::from_mode(0o2775)).unwrap();
    fs::write(shared.join("file"), "for the group").unwrap();
    fs::set_permissions(shared.join("file"), fs::Permissions::from_mode(0o664)).unwrap();
    scenario.look();
    let snapshot = scenario.backup();
    let cluster = &mut scenario.cluster;

    // Restored files have the modes that they had, and the way to them stays open.
    let target = cluster.dir().join("target");
    fs::create_dir(&target).unwrap();
    let _ = cluster.restore(SOURCE, &target).ok();
    let root = restored_root(&target, &cluster.dir().join("source"));
    assert_eq!(mode(&root.join("shared")), 0o2775, "umask {umask}");
    assert_eq!(mode(&root.join("shared/file")), 0o664, "umask {umask}");
    let way = cluster.dir().strip_prefix("/").unwrap();
    for dir in way.ancestors().filter(|dir| !dir.as_os_str().is_empty()) {
        let was = mode(&Path::new("/").join(dir));
        assert_eq!(mode(&target.join(dir)), was, "umask {umask}: {dir:?}");
    }
    // Everybody reads manual pages and the configuration.
    let pages = cluster.dir().join("man");
    let _ = cluster.ctl(["man", "--dir", pages.to_str().unwrap()]).ok();
    assert_ne!(mode(&pages.join("holdfastctl.1")) & 0o444, 0, "umask {umask}");
    assert_eq!(mode(&cluster.agent(AGENT).config), 0o644, "umask {umask}");

    // An older version left a directory open.
    cluster.stop_controller();
    let catalog = cluster.data_dir().join("catalog");
    fs::set_permissions(&catalog, fs::Permissions::from_mode(0o755)).unwrap();
    cluster.start_controller(None);
    cluster.wait_ready();
    let mut found = Vec::new();
    for kept in [
        cluster.data_dir(),
        cluster.store_dir(),
        cluster.controller_dir().join("identity"),
        cluster.agent(AGENT).state_dir.clone(),
        cluster.config_dir(),
        cluster.kit(),
    ] {
        open_to_others(&kept, &mut found);
    }
    assert!(found.is_empty(), "umask {umask}: others may open {found:#?}");
    scenario.assert_restores(&snapshot);
}

#[test]
fn whatever_the_umask() {
    for umask in ["000", "022"] {
        check(umask);
    }
}
