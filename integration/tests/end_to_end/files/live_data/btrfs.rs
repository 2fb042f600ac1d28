//! Runs `deploy/examples/btrfs.toml`, with the agent confined as by its systemd unit.

use super::{Bank, SOURCE};
use crate::sources::redis::assert_reports;
use holdfast_integration::harness::{
    Cluster, Process, exit_code::PARTIAL, restored_root, source_document, stdout_of,
};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

const RECIPE: &str = include_str!("../../../../../deploy/examples/btrfs.toml");
/// Makes `$0` read-only except for the directory in the recipe, and runs a program with the unit's capabilities.
const SANDBOX: &str = r#"mount --bind "$0/.holdfast" "$0/.holdfast" && mount -o remount,bind,ro "$0" &&
    exec setpriv --no-new-privs --bounding-set=-all,+dac_read_search,+sys_admin,+fowner "$@""#;

/// A mounted Btrfs file system in a file.
struct Disk(PathBuf);

impl Disk {
    fn mount(at: PathBuf) -> Self {
        let image = at.with_extension("img");
        fs::File::create(&image).unwrap().set_len(512 << 20).unwrap();
        fs::create_dir(&at).unwrap();
        stdout_of(Command::new("mkfs.btrfs").arg(&image));
        stdout_of(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&at));
        Self(at)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
#[ignore = "needs root and Btrfs; run by integration/run.sh where they are available"]
fn sources_are_read_from_a_snapshot_and_keep_their_paths() {
    let mut cluster = Cluster::start();
    let disk = Disk::mount(cluster.dir().join("srv"));
    let (srv, snapshots) = (&disk.0, disk.0.join(".holdfast"));
    let (app, live) = (srv.join("app"), srv.join("live"));
    for dir in [&snapshots, &app, &live] {
        fs::create_dir(dir).unwrap();
    }
    fs::write(app.join("upload"), "unchanged").unwrap();
    cluster.join_agent("web1", &[&app, &live]);
    let config = cluster.agent("web1").config.clone();
    let recipe = RECIPE.replace("/srv", srv.to_str().unwrap());
    fs::write(&config, fs::read_to_string(&config).unwrap() + &recipe).unwrap();
    let mut command = cluster.command(Path::new("unshare"));
    command.args(["--mount", "sh", "-c", SANDBOX]).arg(srv);
    command
        .arg(cluster.binaries().agent())
        .args(["run", "--config"])
        .arg(&config);
    let _agent = Process::start("web1", command, None);
    cluster.wait_connected("web1");

    // The source without hooks shows that the read-only sandbox does not hinder the copy of a busy database.
    let banks = [
        (
            SOURCE,
            // A Btrfs snapshot preserves the order of writes only where the application syncs between them.
            Bank::start_with(&cluster, app.join("bank.db"), &["wal", "exclusive", "normal"]),
        ),
        (
            "web1/live",
            Bank::start(&cluster, live.join("bank.db"), "wal", "keep"),
        ),
    ];
    for (source, bank) in &banks {
        cluster.apply_source(source, bank.database.parent().unwrap());
        for _ in 0..2 {
            let commits = bank.next_commit();
            let _ = cluster.backup(source).ok();
            let target = tempfile::tempdir_in(cluster.dir()).unwrap();
            let _ = cluster.restore(source, target.path()).ok();
            bank.assert_restored(target.path(), commits);
            assert_eq!(
                restored_root(target.path(), &app.join("upload")).exists(),
                *source == SOURCE
            );
        }
    }
    assert_eq!(fs::read_dir(&snapshots).unwrap().count(), 0);

    // The snapshot lacks a nested subvolume, and does not extend `allow`.
    let nested = app.join("nested");
    stdout_of(Command::new("btrfs").args(["subvolume", "create"]).arg(&nested));
    assert_reports(
        cluster.backup(SOURCE),
        PARTIAL,
        "nested: the file system snapshot lacks this nested subvolume",
    );
    for (root, reason) in [
        (&nested, "has no snapshot of"),
        (srv, "is not allowed on this host"),
    ] {
        cluster.apply(&source_document(SOURCE, root, &[]));
        let backup = cluster.backup(SOURCE);
        let printed = backup.text() + &backup.stderr;
        assert!(backup.code != 0 && printed.contains(reason), "{printed}");
    }
}
