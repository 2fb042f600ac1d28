//! Tests restores onto unusual file systems: nearly full, case-insensitive, refusing `chmod`, or with immutable files.
//! These tests need root or sudo.

use crate::full_disk::{SmallDisk, as_root, write_incompressible};
use holdfast_integration::harness::{
    Cluster, Output,
    exit_code::{FAILURE, PARTIAL},
};
use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

/// A cluster with one backup of the directory `root`, and a mount point `disk` to restore to.
struct Fixture {
    cluster: Cluster,
    root: PathBuf,
    disk: PathBuf,
}

impl Fixture {
    fn new(fill: impl FnOnce(&Path)) -> Self {
        let mut cluster = Cluster::start();
        let (root, disk) = (cluster.dir().join("tree"), cluster.dir().join("disk"));
        fs::create_dir(&root).unwrap();
        fs::create_dir(&disk).unwrap();
        fill(&root);
        cluster.add_agent("web1", &[&root]);
        cluster.apply_source("web1/tree", &root);
        let _ = cluster.backup("web1/tree").ok();
        Self { cluster, root, disk }
    }

    fn restore(&self, extra_args: &[&str]) -> Output {
        let (root, disk) = (self.root.to_str().unwrap(), self.disk.to_str().unwrap());
        self.cluster.ctl(
            [
                "restore",
                "web1/tree",
                "--strip-prefix",
                root,
                "--to",
                disk,
                "--in-place",
            ]
            .iter()
            .chain(extra_args),
        )
    }
}

fn run_as_root(program: &str, options: &[&str], paths: &[&Path]) {
    let mut command = as_root(program);
    command.args(options).args(paths);
    let _ = Output::of(command).ok();
}

#[test]
fn low_space_is_refused_unless_files_may_be_overwritten() {
    let fixture = Fixture::new(|root| write_incompressible(&root.join("image"), 20, 1));
    let image = fixture.disk.join("image");
    let disk = SmallDisk::new(&fixture.disk, 18);
    write_incompressible(&image, 15, 2);
    let current = fs::read(&image).unwrap();
    let refused = fixture.restore(&[]).expect_code(FAILURE);
    assert!(refused.stderr.contains("needs 20.0 MiB"), "{}", refused.stderr);
    assert!(fs::read(&image).unwrap() == current);
    let _ = fixture
        .restore(&["--overwrite", "--no-space-check"])
        .expect_code(FAILURE);
    assert!(fs::read(&image).unwrap() == current);
    // The new file fits only in place of the old one.
    disk.resize(30);
    let refused = fixture.restore(&[]).expect_code(FAILURE);
    assert!(refused.stderr.contains("needs 20.0 MiB"), "{}", refused.stderr);
    assert_eq!(
        fixture.restore(&["--overwrite", "-o", "json"]).ok().json()["plan"]["overwritten"]["count"],
        1
    );
    assert!(fs::read(&image).unwrap() == fs::read(fixture.root.join("image")).unwrap());
}

#[test]
fn a_dry_run_counts_blocks_and_inodes() {
    let fixture =
        Fixture::new(|root| (0..300).for_each(|n| fs::write(root.join(n.to_string()), "x").unwrap()));
    for (options, expected) in [
        ("size=600k", "needs 1.2 MiB"),
        ("size=8m,nr_inodes=100", "300 inodes"),
    ] {
        run_as_root(
            "mount",
            &["-t", "tmpfs", "-o", options, "holdfast-test"],
            &[&fixture.disk],
        );
        let _disk = SmallDisk::mounted(&fixture.disk);
        for extra_args in [&["--dry-run"][..], &[]] {
            let refused = fixture.restore(extra_args).expect_code(FAILURE);
            assert!(refused.stderr.contains(expected), "{}", refused.stderr);
        }
        assert_eq!(fs::read_dir(&fixture.disk).unwrap().count(), 0);
    }
}

#[test]
fn case_insensitive_target_loses_no_file_to_a_name_collision() {
    let fixture = Fixture::new(|root| {
        fs::create_dir_all(root.join("Photos/Summer")).unwrap();
        for name in ["Report", "report", "Photos/Summer/Sea.JPG"] {
            fs::write(root.join(name), name).unwrap();
        }
    });
    let image = fixture.cluster.dir().join("ntfs");
    fs::File::create(&image).unwrap().set_len(16 << 20).unwrap();
    run_as_root("mkntfs", &["-F", "-Q"], &[&image]);
    // This file system lists all names in lower case.
    run_as_root("lowntfs-3g", &["-o", "ignore_case"], &[&image, &fixture.disk]);
    let _disk = SmallDisk::mounted(&fixture.disk);
    for extra_args in [&[][..], &["--dry-run"], &[]] {
        let partial = fixture.restore(extra_args).expect_code(PARTIAL);
        assert!(partial.stderr.contains("tree/report"), "{}", partial.stderr);
        assert_eq!(fs::read(fixture.disk.join("report")).unwrap(), b"Report");
    }
    fs::write(fixture.disk.join("photos/summer/extra"), "").unwrap();
    assert_eq!(
        fixture
            .restore(&["--path", "Photos", "--delete", "-o", "json"])
            .ok()
            .json()["removed"],
        1
    );
    assert!(fixture.disk.join("Photos/Summer/Sea.JPG").exists());
}

#[test]
fn failed_chmod_keeps_public_files_and_removes_private_ones() {
    let fixture = Fixture::new(|root| {
        for (name, mode) in [("public", 0o644), ("private", 0o600)] {
            fs::write(root.join(name), name).unwrap();
            fs::set_permissions(root.join(name), Permissions::from_mode(mode)).unwrap();
        }
    });
    let drive = fixture.cluster.dir().join("drive");
    fs::create_dir(&drive).unwrap();
    run_as_root(
        "bindfs",
        &["--chmod-deny", "--perms=a+rX"],
        &[&drive, &fixture.disk],
    );
    let _disk = SmallDisk::mounted(&fixture.disk);
    let partial = fixture.restore(&[]).expect_code(PARTIAL);
    assert!(
        partial.stderr.contains("mode or timestamps were not restored")
            && partial.stderr.contains("was private"),
        "{}",
        partial.stderr
    );
    assert!(drive.join("public").exists() && !drive.join("private").exists());
}

#[test]
fn immutable_files_are_restored_as_immutable() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
    let fixture = Fixture::new(|root| {
        fs::write(root.join("resolv.conf"), "saved").unwrap();
        run_as_root("chattr", &["+i"], &[&root.join("resolv.conf"), root]);
    });
    run_as_root("chattr", &["-R", "-i"], &[&fixture.root]);
    let file = fixture.root.join("resolv.conf");
    fs::write(&file, "other").unwrap();
    fs::write(fixture.root.join("extra"), "").unwrap();
    run_as_root("chattr", &["+i"], &[&file, &fixture.root]);
    let restored = fixture
        .cluster
        .ctl(["restore", "web1/tree", "--to", "/", "--in-place", "--delete"]);
    let is_protected = fs::write(&file, "").is_err() && fs::write(fixture.root.join("new"), "").is_err();
    run_as_root("chattr", &["-R", "-i"], &[&fixture.root]);
    let _ = restored.ok();
    assert!(is_protected);
    assert_eq!(fs::read(&file).unwrap(), b"saved");
    assert_eq!(fs::read_dir(&fixture.root).unwrap().count(), 1);
}
