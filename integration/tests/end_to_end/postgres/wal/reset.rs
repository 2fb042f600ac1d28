//! A server that was set back archives again after one command, and both of its pasts come back.

use crate::stores::takeover::{found_anew, with_kit};
use holdfast_integration::{
    harness::{Archiving, Output, archiving::SOURCE},
    wait,
};
use std::{fs, process::Command};

#[test]
fn each_snapshot_recovers_through_the_wal_of_its_own_past() {
    let mut world = Archiving::start("");
    let write =
        |world: &Archiving, word: &str| world.server.execute(&format!("INSERT INTO t VALUES ('{word}')"));
    world.server.execute("CREATE TABLE t (word text)");
    let _ = world.cluster.backup(SOURCE).ok();
    world.server.stop();
    let mut copy = Command::new("cp");
    copy.arg("-a").arg(world.server.data()).arg(world.path("image"));
    let _ = Output::of(copy).ok();
    world.server.start();
    // So far that both pasts have segments of the same names behind the second backup.
    let times = ["a", "b", "c", "d"].map(|word| {
        write(&world, word);
        world.archive_all();
        world.server.query("SELECT now()")
    });
    world.server.stop();
    fs::remove_dir_all(world.server.data()).unwrap();
    rustix::fs::rename(world.path("image"), world.server.data()).unwrap();
    world.server.start();
    write(&world, "x");
    world.server.execute("SELECT pg_switch_wal()");

    let cluster = &world.cluster;
    let names_it = |command: &[&str]| {
        cluster
            .ctl(command)
            .text()
            .contains("holdfastctl journal reset db1/main")
    };
    wait::until("status to name the remedy", || {
        names_it(&["status"]).then_some(())
    });
    assert!(names_it(&["check", SOURCE]));
    let (_, said) = world.started_copy("refused", &["restore", SOURCE]);
    assert!(said.contains("WAL has been rejected since"), "{said}");

    world.server.kill();
    let data = world.server.data().to_str().unwrap();
    let said = cluster
        .ctl(["restore", SOURCE, "--to", data, "--in-place"])
        .expect_code(11)
        .stderr;
    assert!(said.contains("wrote WAL that differs from the archive"), "{said}");
    world.server.start();

    let _ = cluster.ctl(["journal", "reset", SOURCE]).ok();
    write(&world, "y");
    world.archive_all();
    let _ = cluster.ctl(["status", "--check"]).ok();
    let _ = cluster.ctl(["gc"]).ok();
    let _ = cluster.ctl(["verify", SOURCE]).ok();

    let words = |name, command: &[&str]| {
        world
            .started_copy(name, command)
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
        let to = world.path("dry");
        let said = cluster
            .ctl(recover.iter().chain(&["--dry-run", "--to", to.to_str().unwrap()]))
            .ok()
            .stderr;
        assert_eq!(
            said.contains("WAL was refused since"),
            expected == "abcd",
            "{said}"
        );
    }

    // A controller that takes the store over keeps them apart too.
    let journals = |world: &Archiving| {
        let list = |id| {
            world
                .cluster
                .ctl(["get", "journal", &format!("{SOURCE}@{id}"), "-o", "name"])
                .ok()
                .text()
        };
        ids.iter().map(list).collect::<Vec<_>>()
    };
    let before = journals(&world);
    assert_ne!(before[0], before[1]);
    let old_kit = found_anew(&mut world.cluster);
    let _ = with_kit(&world.cluster, &old_kit, &["takeover"]).ok();
    assert_eq!(journals(&world), before);
}
