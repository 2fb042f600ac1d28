//! Disks come and go: what is mounted below a root is left out, named, and left alone by restores; a root whose own disk is not
//! mounted is told, and does not become the latest. Mounts a tmpfs and needs root or sudo.

use crate::full_disk::SmallDisk;
use holdfast_integration::harness::Cluster;
use std::fs;

#[test]
fn disks_that_are_not_mounted_cost_nothing_else() {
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
    // Neither what is on the disk nor what is under it goes.
    let restore = ["restore", "web1/desk", "--to", "/", "--in-place", "--delete"];
    fs::remove_file(desk.join("list")).unwrap();
    let _ = cluster.ctl(restore).ok();
    assert!(desk.join("list").exists() && desk.join("stick/film").exists());
    drop(stick);
    fs::write(desk.join("stick/under"), "under the disk").unwrap();
    let _ = cluster.ctl(restore).ok();
    assert!(desk.join("stick/under").exists());

    // Where disks are crossed, one that is away is missed.
    let stick = SmallDisk::new(&desk.join("stick"), 4);
    (0..3).for_each(|n| fs::write(desk.join(format!("stick/{n}")), "film").unwrap());
    let crossed = format!(
        "kind: Source\nname: web1/all\nfiles: {{roots: [{:?}], cross_mounts: true}}\n",
        desk.to_str().unwrap()
    );
    cluster.apply(&crossed);
    let _ = cluster.backup("web1/all").ok();
    drop(stick);
    fs::remove_file(desk.join("stick/under")).unwrap();
    let run = cluster.backup("web1/all").expect_code(3);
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
    let run = cluster.backup("web1/music").expect_code(3);
    assert!(run.stderr.contains("had 20 files"), "{}", run.stderr);
    // The night after, it is no news for the agent.
    let run = cluster.backup("web1/music").ok();
    assert!(
        run.stderr.contains("0 files compared with 20 in this one"),
        "{}",
        run.stderr
    );
    let doctor = cluster.ctl(["doctor"]).expect_code(4);
    assert!(doctor.text().contains("source web1/music"), "{}", doctor.text());
    let _ = cluster
        .ctl(["restore", "web1/music", "--to", "/", "--in-place"])
        .ok();
    assert_eq!(fs::read_dir(&music).unwrap().count(), 20);
}
