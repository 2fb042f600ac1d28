//! Tests `journal reset`: after this one command a rolled-back server archives again, and both of its histories remain
//! restorable.

use crate::stores::takeover::{reinit_cluster, with_kit};
use holdfast_integration::{
    harness::{Archiving, Output, archiving::SOURCE, exit_code::CONFLICT},
    wait,
};
use std::{fs, process::Command};

#[test]
fn each_snapshot_replays_the_wal_of_its_own_history() {
    let mut fixture = Archiving::start("");
    let times = write_two_histories(&mut fixture);
    divergence_is_reported(&mut fixture);
    reset_resumes_archiving(&fixture);
    let ids = each_history_is_restored(&fixture, &times);
    takeover_keeps_both_histories(&mut fixture, &ids);
}

/// Returns the time after each word of the first history.
fn write_two_histories(fixture: &mut Archiving) -> [String; 4] {
    fixture.server.execute("CREATE TABLE t (word text)");
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.server.stop();
    let mut copy = Command::new("cp");
    copy.arg("-a")
        .arg(fixture.server.data())
        .arg(fixture.path("image"));
    let _ = Output::of(copy).ok();
    fixture.server.start();
    // Write enough WAL that both histories have segments with the same names after the second backup.
    let times = ["a", "b", "c", "d"].map(|word| {
        insert_word(fixture, word);
        fixture.archive_all();
        fixture.server.query("SELECT now()")
    });
    fixture.server.stop();
    // Roll the server back to the image, from which it writes a second history.
    fs::remove_dir_all(fixture.server.data()).unwrap();
    rustix::fs::rename(fixture.path("image"), fixture.server.data()).unwrap();
    fixture.server.start();
    insert_word(fixture, "x");
    fixture.server.execute("SELECT pg_switch_wal()");
    times
}

fn divergence_is_reported(fixture: &mut Archiving) {
    let cluster = &fixture.cluster;
    let suggests_reset = |command: &[&str]| {
        cluster
            .ctl(command)
            .text()
            .contains("holdfastctl journal reset db1/main")
    };
    wait::until("status to suggest the reset", || {
        suggests_reset(&["status"]).then_some(())
    });
    assert!(suggests_reset(&["check", SOURCE]));
    let (_, stderr) = fixture.restore_and_start("refused", &["restore", SOURCE]);
    assert!(stderr.contains("WAL has been rejected since"), "{stderr}");

    fixture.server.kill();
    let data = fixture.server.data().to_str().unwrap();
    let stderr = cluster
        .ctl(["restore", SOURCE, "--to", data, "--in-place", "--yes"])
        .expect_code(CONFLICT)
        .stderr;
    assert!(
        stderr.contains("wrote WAL that differs from the archive"),
        "{stderr}"
    );
    fixture.server.start();
}

fn reset_resumes_archiving(fixture: &Archiving) {
    let cluster = &fixture.cluster;
    let _ = cluster.ctl(["journal", "reset", SOURCE]).ok();
    insert_word(fixture, "y");
    fixture.archive_all();
    wait::until("status to report no problem", || {
        (cluster.ctl(["status", "--check"]).code == 0).then_some(())
    });
    let _ = cluster.ctl(["gc"]).ok();
    let _ = cluster.ctl(["verify", SOURCE]).ok();
}

/// Returns the IDs of the snapshots, oldest first.
fn each_history_is_restored(fixture: &Archiving, times: &[String]) -> Vec<String> {
    let cluster = &fixture.cluster;
    // Restores and starts a copy, and returns the words in its table, sorted and concatenated.
    let words = |name, command: &[&str]| {
        fixture
            .restore_and_start(name, command)
            .0
            .query("SELECT string_agg(word, '' ORDER BY word) FROM t")
    };
    assert_eq!(words("new", &["restore", SOURCE]), "xy");
    assert_eq!(words("old", &["restore", SOURCE, "--at", &times[1]]), "ab");
    let (store, kit) = (format!("file://{}", cluster.store_dir().display()), cluster.kit());
    let mut ids = cluster.snapshots(SOURCE);
    ids.sort();
    for (id, expected) in ids.iter().zip(["abcd", "xy"]) {
        let recover = [
            "recover",
            "--from",
            &store,
            "--kit",
            kit.to_str().unwrap(),
            id,
            "--latest",
        ];
        assert_eq!(words(expected, &recover), expected);
        let to = fixture.path("dry");
        let stderr = cluster
            .ctl(recover.iter().chain(&["--dry-run", "--to", to.to_str().unwrap()]))
            .ok()
            .stderr;
        assert_eq!(
            stderr.contains("WAL was refused since"),
            expected == "abcd",
            "{stderr}"
        );
    }
    ids
}

/// A controller that takes over the store also keeps the two histories separate.
fn takeover_keeps_both_histories(fixture: &mut Archiving, ids: &[String]) {
    let journals = |fixture: &Archiving| {
        let list = |id| {
            fixture
                .cluster
                .ctl(["get", "journal", &format!("{SOURCE}@{id}"), "-o", "name"])
                .ok()
                .text()
        };
        ids.iter().map(list).collect::<Vec<_>>()
    };
    let before = journals(fixture);
    assert_ne!(before[0], before[1]);
    let old_kit = reinit_cluster(&mut fixture.cluster);
    let _ = with_kit(&fixture.cluster, &old_kit, &["takeover"]).ok();
    assert_eq!(journals(fixture), before);
}

fn insert_word(fixture: &Archiving, word: &str) {
    fixture
        .server
        .execute(&format!("INSERT INTO t VALUES ('{word}')"))
}
