//! Mounts and volumes that a backup would miss, and restores that must fail before their first change.

use super::{
    add_agent, assert_failure, assert_reports, ctl,
    mock::{Mock, Quirk},
    start_with_discovery,
};
use holdfast_integration::harness::exit_code::PARTIAL;
use holdfast_integration::harness::{Cluster, Output, exit_code::FINDINGS};
use std::fs;

/// Runs `holdfast-agent protect` on `web1`.
pub(super) fn protect(cluster: &Cluster, line: &str) -> Output {
    let mut command = cluster.command(&cluster.binaries().agent());
    command.arg("protect").args(line.split_whitespace());
    command
        .args(["--yes", "--config"])
        .arg(&cluster.agent("web1").config);
    Output::of(command)
}

#[test]
fn writable_mounts_are_reported_until_a_source_covers_them() {
    let mut cluster = start_with_discovery();
    let engine = Mock::start(cluster.dir());
    engine.set_quirk(Quirk::OtherMounts);
    fs::write(engine.dir("data").join("file"), "content").unwrap();
    for name in ["photos", "logs", "settings"] {
        let dir = cluster.dir().join("binds").join(name);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("file"), name).unwrap();
    }
    // `allow` alone covers nothing.
    cluster.add_agent_with("web1", Some("binds"), "");
    let _ = ctl(&cluster, "agent allow-protect web1").ok();
    let photos = cluster.dir().join("binds/photos").display().to_string();
    let volumes = "volumes data --socket engine.sock";

    let uncovered = format!("the bind mount {photos} is not backed up");
    let first = protect(&cluster, volumes).expect_code(FINDINGS);
    assert!(first.stderr.contains(&uncovered), "{first:?}");
    let check = ctl(&cluster, "check web1/volumes").expect_code(FINDINGS);
    assert_reports(cluster.backup("web1/volumes"), FINDINGS, &uncovered);
    for report in [first, check] {
        let text = report.text() + &report.stderr;
        for expected in [
            &uncovered,
            "binds/logs is not",
            "volume 0f3a is not",
            "around volume data",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        for harmless in ["binds/settings", "at /engine.sock", "localtime", "at /tmp"] {
            assert!(!text.contains(harmless), "{harmless}: {text}");
        }
    }
    let status = ctl(&cluster, "status").text();
    assert!(
        status.contains(&uncovered) && status.contains("3 gaps"),
        "{status}"
    );
    assert_reports(ctl(&cluster, "discover"), 0, &format!("protect files {photos}"));

    let _ = protect(&cluster, &format!("files {photos}")).ok();
    let logs = cluster.dir().join("binds/logs");
    let excepted = format!("{volumes} --except {} --except app:/", logs.display());
    let _ = protect(&cluster, &excepted).ok();
    assert!(!ctl(&cluster, "status").text().contains("is not backed up"));
    assert_reports(
        ctl(&cluster, "discover --all"),
        0,
        "at /photos: covered by web1/files",
    );

    // A withdrawn source covers nothing.
    let _ = protect(&cluster, &format!("files {photos} --undo")).ok();
    assert_reports(cluster.backup("web1/volumes"), FINDINGS, &uncovered);
}

#[test]
fn abandoned_volumes_are_reported_and_replaced_together() {
    let mut cluster = Cluster::start();
    let engine = Mock::start(cluster.dir());
    let (file, export) = (
        engine.dir("data").join("file"),
        engine.dir("empty").join("export"),
    );
    fs::write(&file, "old").unwrap();
    let section = "names = ['data', 'empty']\nrestore_into = ['*']";
    let sections = [
        ("shop", section),
        ("archive", "names = ['data']\nmay_be_unused = ['data']"),
    ];
    add_agent(&mut cluster, &engine.socket, &sections);
    // `empty` never had a container.
    let _ = cluster.backup("web1/shop").ok();
    engine.set_quirk(Quirk::NoContainers);
    for _ in 0..2 {
        assert_reports(
            cluster.backup("web1/shop"),
            FINDINGS,
            "volume data has lost its last container",
        );
    }
    assert!(ctl(&cluster, "status").text().contains("lost its last container"));
    let _ = cluster.backup("web1/archive").ok();

    fs::write(&file, "new").unwrap();
    fs::write(&export, "new").unwrap();
    let restore = |options: &str| {
        ctl(
            &cluster,
            &format!("restore web1/shop --agent web1 --into shop --replace {options}"),
        )
    };
    for options in ["--dry-run", ""] {
        assert_failure(restore(options), "restore only the others with --volume data,");
    }
    // The engine refuses to create the second volume.
    assert_failure(
        restore("--volume data --volume data=copy"),
        "nothing was restored",
    );
    assert_eq!(fs::read_to_string(&file).unwrap(), "new");
    let _ = restore("--volume data").expect_code(PARTIAL);
    assert_eq!(fs::read_to_string(&file).unwrap(), "old");
    fs::remove_file(&export).unwrap();
    assert_reports(restore(""), PARTIAL, "empty (was empty, restoring 0 files)");
}
