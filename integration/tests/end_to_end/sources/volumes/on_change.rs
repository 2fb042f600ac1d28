//! Backups of volumes and files that start when they change, set up by `protect`.

use super::{assert_failure, assert_reports, coverage::protect, ctl, mock::Mock};
use holdfast_integration::{
    harness::{Cluster, Options, exit_code::FINDINGS},
    wait,
};
use std::fs;

#[test]
fn uploads_are_backed_up_on_change_without_disturbing_containers() {
    let mut cluster = Cluster::start_with(Options::with_test_clock());
    let engine = Mock::start(cluster.dir());
    let (volume, dir) = (engine.dir("data"), cluster.dir().join("uploads"));
    fs::create_dir(&dir).unwrap();
    for root in [&volume, &dir] {
        fs::write(root.join("first"), "content").unwrap();
    }
    let section = format!(
        "[volumes.paused]\nsocket = {:?}\nnames = ['data']\nquiesce = 'pause'",
        engine.socket
    );
    cluster.add_agent_with("web1", None, &section);
    let _ = ctl(&cluster, "agent allow-protect web1").ok();
    assert_failure(
        protect(&cluster, "volumes data --quiesce stop --on-change"),
        "would stop the containers",
    );
    assert_reports(
        protect(&cluster, "volumes data --quiesce pause --on-change --dry-run"),
        0,
        "pause_on_change = true",
    );

    // The option works for a new source, and for one that the plan has offered it for.
    assert_reports(
        protect(&cluster, "volumes data --no-restore"),
        0,
        "--on-change backs them up",
    );
    assert_reports(
        protect(&cluster, "volumes data --on-change"),
        0,
        "Turn on backups on change",
    );
    let _ = protect(&cluster, "files uploads --on-change --no-restore").ok();
    fs::write(
        cluster.dir().join("all.json"),
        ctl(&cluster, "get sources -o json").ok().text(),
    )
    .unwrap();
    assert_eq!(
        ctl(&cluster, "apply -f all.json")
            .ok()
            .text()
            .matches("unchanged")
            .count(),
        2
    );

    // The host cannot change a source that an administrator has edited. A short delay speeds up this test.
    let document =
        |name: &str, settings: &str| format!("kind: Source\nname: web1/{name}\nvolumes: {{{settings}}}\n");
    cluster.apply(&document("volumes", "exclude: ['*.tmp']"));
    assert_failure(
        protect(&cluster, "volumes data --on-change"),
        "add `on_change: 5s`",
    );
    cluster.apply(&document("volumes", "on_change: 1s"));
    cluster.apply(&(document("paused", "on_change: 1s") + "policy: none\n"));

    // The writes to the volume never pause. The clock skips the minute between two backups.
    let (mut writes, mut seconds) = (0_u64, 0);
    let upload = dir.join("new/upload");
    for (source, file, path) in [
        (
            "web1/volumes",
            volume.join("new/upload"),
            "/volumes/data/new/upload",
        ),
        (
            "web1/volumes",
            volume.join("new/second"),
            "/volumes/data/new/second",
        ),
        ("web1/files", upload.clone(), upload.to_str().unwrap()),
    ] {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, "upload").unwrap();
        wait::until(&format!("a backup of {path}"), || {
            writes += 1;
            fs::write(volume.join("log"), writes.to_string()).unwrap();
            let sources = ctl(&cluster, "get sources -o json").ok().rows();
            if sources.iter().all(|source| source["running_job"].is_null()) {
                seconds += 3;
                cluster.set_clock_ahead(seconds);
            }
            (cluster.ctl(["cat", source, path]).text() == "upload").then_some(())
        });
    }

    // The section with `quiesce` has not consented to a pause after each change.
    assert!(engine.take_calls().is_empty() && cluster.snapshots("web1/paused").is_empty());
    assert_reports(cluster.backup("web1/paused"), FINDINGS, "pause_on_change = true");
}
