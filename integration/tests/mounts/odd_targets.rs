//! Restores onto disks as people have them: nearly full, ignoring case, refusing modes, with protected files. Needs root or sudo.

use crate::full_disk::{SmallDisk, as_root, write_incompressible};
use holdfast_integration::harness::{Cluster, Output};
use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

/// One backup of a directory.
struct Saved {
    cluster: Cluster,
    root: PathBuf,
    disk: PathBuf,
}

impl Saved {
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

    fn restore(&self, more: &[&str]) -> Output {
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
            .chain(more),
        )
    }
}

fn run(program: &str, options: &[&str], paths: &[&Path]) {
    let mut command = as_root(program);
    command.args(options).args(paths);
    let _ = Output::of(command).ok();
}

#[test]
fn without_room_for_a_copy_the_plan_says_so_and_without_room_nothing_begins() {
    let saved = Saved::new(|root| write_incompressible(&root.join("image"), 20, 1));
    let image = saved.disk.join("image");
    let disk = SmallDisk::new(&saved.disk, 18);
    write_incompressible(&image, 15, 2);
    let today = fs::read(&image).unwrap();
    let refused = saved.restore(&[]).expect_code(1);
    assert!(refused.stderr.contains("needs 5.0 MiB"), "{}", refused.stderr);
    assert!(fs::read(&image).unwrap() == today);
    let _ = saved.restore(&["--overwrite", "--no-space-check"]).expect_code(1);
    assert!(fs::read(&image).unwrap() == today);
    disk.resize(30);
    assert_eq!(
        saved.restore(&["-o", "json"]).ok().json()["plan"]["overwritten"]["count"],
        1
    );
    assert!(fs::read(&image).unwrap() == fs::read(saved.root.join("image")).unwrap());
}

#[test]
fn a_dry_run_counts_blocks_and_inodes() {
    let saved = Saved::new(|root| (0..300).for_each(|n| fs::write(root.join(n.to_string()), "x").unwrap()));
    for (options, expected) in [
        ("size=600k", "needs 1.2 MiB"),
        ("size=8m,nr_inodes=100", "300 inodes"),
    ] {
        run(
            "mount",
            &["-t", "tmpfs", "-o", options, "holdfast-test"],
            &[&saved.disk],
        );
        let _disk = SmallDisk::mounted(&saved.disk);
        for more in [&["--dry-run"][..], &[]] {
            let refused = saved.restore(more).expect_code(1);
            assert!(refused.stderr.contains(expected), "{}", refused.stderr);
        }
        assert_eq!(fs::read_dir(&saved.disk).unwrap().count(), 0);
    }
}

#[test]
fn where_case_is_ignored_no_file_takes_the_place_of_another_or_is_deleted_for_its_spelling() {
    let saved = Saved::new(|root| {
        fs::create_dir_all(root.join("Photos/Summer")).unwrap();
        for name in ["Report", "report", "Photos/Summer/Sea.JPG"] {
            fs::write(root.join(name), name).unwrap();
        }
    });
    let image = saved.cluster.dir().join("ntfs");
    fs::File::create(&image).unwrap().set_len(16 << 20).unwrap();
    run("mkntfs", &["-F", "-Q"], &[&image]);
    // It lists all names in small letters.
    run("lowntfs-3g", &["-o", "ignore_case"], &[&image, &saved.disk]);
    let _disk = SmallDisk::mounted(&saved.disk);
    for more in [&[][..], &["--dry-run"], &[]] {
        let partial = saved.restore(more).expect_code(3);
        assert!(partial.stderr.contains("tree/report"), "{}", partial.stderr);
        assert_eq!(fs::read(saved.disk.join("report")).unwrap(), b"Report");
    }
    fs::write(saved.disk.join("photos/summer/extra"), "").unwrap();
    assert_eq!(
        saved
            .restore(&["--path", "Photos", "--delete", "-o", "json"])
            .ok()
            .json()["removed"],
        1
    );
    assert!(saved.disk.join("Photos/Summer/Sea.JPG").exists());
}

#[test]
fn where_modes_are_refused_files_stay_unless_they_were_private() {
    let saved = Saved::new(|root| {
        for (name, mode) in [("public", 0o644), ("private", 0o600)] {
            fs::write(root.join(name), name).unwrap();
            fs::set_permissions(root.join(name), Permissions::from_mode(mode)).unwrap();
        }
    });
    let drive = saved.cluster.dir().join("drive");
    fs::create_dir(&drive).unwrap();
    run(
        "bindfs",
        &["--chmod-deny", "--perms=a+rX"],
        &[&drive, &saved.disk],
    );
    let _disk = SmallDisk::mounted(&saved.disk);
    let partial = saved.restore(&[]).expect_code(3);
    assert!(
        partial.stderr.contains("mode or timestamps were not restored")
            && partial.stderr.contains("was private"),
        "{}",
        partial.stderr
    );
    assert!(drive.join("public").exists() && !drive.join("private").exists());
}

#[test]
fn protected_files_come_back_protected() {
    if !rustix::process::geteuid().is_root() {
        eprintln!("only root restores these flags");
        return;
    }
    let saved = Saved::new(|root| {
        fs::write(root.join("resolv.conf"), "saved").unwrap();
        run("chattr", &["+i"], &[&root.join("resolv.conf"), root]);
    });
    run("chattr", &["-R", "-i"], &[&saved.root]);
    let file = saved.root.join("resolv.conf");
    fs::write(&file, "other").unwrap();
    fs::write(saved.root.join("extra"), "").unwrap();
    run("chattr", &["+i"], &[&file, &saved.root]);
    let restored = saved
        .cluster
        .ctl(["restore", "web1/tree", "--to", "/", "--in-place", "--delete"]);
    let is_protected = fs::write(&file, "").is_err() && fs::write(saved.root.join("new"), "").is_err();
    run("chattr", &["-R", "-i"], &[&saved.root]);
    let _ = restored.ok();
    assert!(is_protected);
    assert_eq!(fs::read(&file).unwrap(), b"saved");
    assert_eq!(fs::read_dir(&saved.root).unwrap().count(), 1);
}
