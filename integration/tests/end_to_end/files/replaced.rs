//! A restore destroys nothing that no backup has.

use holdfast_integration::harness::{Cluster, Output, entries};
use std::{fs, path::PathBuf, process::Command};

const SOURCE: &str = "web1/files";

/// Backs up a directory, and then changes one file and adds another.
fn with_newer_work() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("site");
    fs::create_dir_all(root.join("pages")).unwrap();
    fs::write(root.join("pages/changed"), "old").unwrap();
    fs::write(root.join("retyped"), "old").unwrap();
    cluster.join_agent("web1", &[&root]);
    let config = &cluster.agent("web1").config;
    let mut settings: toml::Table = fs::read_to_string(config).unwrap().parse().unwrap();
    settings.insert("restore_targets".into(), vec![root.to_str().unwrap()].into());
    fs::write(config, settings.to_string()).unwrap();
    cluster.start_agent("web1", None);
    cluster.wait_connected("web1");
    cluster.apply_source(SOURCE, &root);
    let _ = cluster.backup(SOURCE).ok();
    fs::write(root.join("pages/changed"), "newer").unwrap();
    fs::write(root.join("pages/added"), "newer").unwrap();
    fs::remove_file(root.join("retyped")).unwrap();
    fs::create_dir(root.join("retyped")).unwrap();
    fs::write(root.join("retyped/file"), "newer").unwrap();
    (cluster, root)
}

#[test]
fn the_printed_command_brings_replaced_and_deleted_files_back() {
    let (cluster, root) = with_newer_work();
    let (path, pages) = (root.to_str().unwrap(), root.join("pages"));
    let restore = [
        "restore",
        SOURCE,
        "--to",
        path,
        "--strip-prefix",
        path,
        "--in-place",
        "--yes",
    ];
    for (options, file_count) in [
        (&["--delete"][..], 1),
        (&["--agent", "web1", "--path", "pages"], 2),
    ] {
        let restored = cluster.ctl([&restore[..], options].concat()).ok();
        assert_eq!(entries(&pages).len(), file_count);
        assert_eq!(fs::read(pages.join("changed")).unwrap(), b"old");

        let printed = restored.text() + &restored.stderr;
        let advice = printed.split_once("To bring them back: ").expect(&printed).1;
        let mut shell = Command::new("sh");
        shell.args(["-c", advice.lines().next().unwrap()]);
        let _ = Output::of(shell).ok();
        for name in ["changed", "added", "../retyped/file"] {
            assert_eq!(fs::read(pages.join(name)).unwrap(), b"newer");
        }
    }
}

#[test]
fn a_restore_for_an_offline_agent_is_refused() {
    let (mut cluster, root) = with_newer_work();
    cluster.kill_agent("web1");
    holdfast_integration::wait::until("the disconnection", || {
        (!cluster.is_connected("web1")).then_some(())
    });
    let refused = cluster.ctl([
        "restore",
        SOURCE,
        "--agent",
        "web1",
        "--to",
        "/",
        "--in-place",
        "--yes",
    ]);
    assert!(
        refused.code != 0 && refused.stderr.contains("not connected"),
        "{}",
        refused.stderr
    );
    cluster.start_agent("web1", None);
    let _ = cluster.backup(SOURCE).ok();
    assert_eq!(fs::read(root.join("pages/changed")).unwrap(), b"newer");
}
