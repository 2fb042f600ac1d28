//! Tests disks that are mounted and unmounted. A file system mounted below a source's root directory is excluded,
//! reported, and left untouched by restores. If the disk of the root directory itself is not mounted, that is reported,
//! and the snapshot is not selected as the latest.
//!
//! This test mounts a tmpfs and needs root or sudo.

use crate::full_disk::SmallDisk;
use holdfast_integration::harness::{
    Cluster,
    exit_code::{FINDINGS, PARTIAL},
};
use std::fs;

#[test]
fn disks_that_are_not_mounted_cause_no_data_loss() {
    let mut cluster = Cluster::start();
    let (desk, music) = (cluster.dir().join("desk"), cluster.dir().join("music"));
    fs::create_dir(&desk).unwrap();
    fs::write(desk.join("list"), "to do").unwrap();
    fs::create_dir(&music).unwrap();
    cluster.add_agent("web1", &[&desk, &music]);

    let stick = SmallDisk::new(&desk.join("stick"), 4);
    fs::write(desk.join("stick/film"), "film").unwrap();
    cluster.apply_source("web1/desk", &desk);
    let run = cluster.backup("web1/desk").ok();
    assert!(run.stderr.contains("desk/stick"), "{}", run.stderr);
    let snapshot = cluster
        .ctl(["describe", "snapshots", "web1/desk", "-o", "json"])
        .rows();
    let left_out = snapshot[0]["left_out"][0]["path"].as_str().unwrap();
    assert_eq!(left_out, desk.join("stick").to_str().unwrap());
    // `--delete` removes neither the files on the mounted disk nor, after it is unmounted, those in its mount point.
    let restore = ["restore", "web1/desk", "--to", "/", "--in-place", "--delete"];
    fs::remove_file(desk.join("list")).unwrap();
    let _ = cluster.ctl(restore).ok();
    assert!(desk.join("list").exists() && desk.join("stick/film").exists());
    drop(stick);
    fs::write(desk.join("stick/under"), "under the disk").unwrap();
    let _ = cluster.ctl(restore).ok();
    assert!(desk.join("stick/under").exists());

    // With `cross_mounts`, a disk that is no longer mounted is reported as missing.
    let stick = SmallDisk::new(&desk.join("stick"), 4);
    (0..3).for_each(|n| fs::write(desk.join(format!("stick/{n}")), "film").unwrap());
    let cross_mounts_source = format!(
        "kind: Source\nname: web1/all\nfiles: {{roots: [{:?}], cross_mounts: true}}\n",
        desk.to_str().unwrap()
    );
    cluster.apply(&cross_mounts_source);
    let _ = cluster.backup("web1/all").ok();
    drop(stick);
    fs::remove_file(desk.join("stick/under")).unwrap();
    let run = cluster.backup("web1/all").expect_code(PARTIAL);
    assert!(run.stderr.contains("a disk with 3 files"), "{}", run.stderr);
    // The loss is reported until the disk returns.
    let is_reported = || {
        let _ = cluster.backup("web1/all").ok();
        cluster
            .ctl(["status"])
            .text()
            .contains("retention accept web1/all")
    };
    assert!(is_reported());
    let _stick = SmallDisk::new(&desk.join("stick"), 4);
    fs::write(desk.join("stick/0"), "film").unwrap();
    assert!(!is_reported());

    let disk = SmallDisk::new(&music, 4);
    (0..20).for_each(|n| fs::write(music.join(format!("{n}.ogg")), "song").unwrap());
    cluster.apply_source("web1/music", &music);
    let _ = cluster.backup("web1/music").ok();
    drop(disk);
    let run = cluster.backup("web1/music").expect_code(PARTIAL);
    assert!(run.stderr.contains("had 20 files"), "{}", run.stderr);
    // The next backup is not partial again, but it warns about the drop in files, and a restore still selects the
    // snapshot that has them.
    let run = cluster.backup("web1/music").ok();
    assert!(
        run.stderr.contains("0 files compared with 20 in this one"),
        "{}",
        run.stderr
    );
    let doctor = cluster.ctl(["doctor"]).expect_code(FINDINGS);
    assert!(doctor.text().contains("source web1/music"), "{}", doctor.text());
    let _ = cluster
        .ctl(["restore", "web1/music", "--to", "/", "--in-place"])
        .ok();
    assert_eq!(fs::read_dir(&music).unwrap().count(), 20);
}
