//! Tests increments after garbage collection has removed the snapshots from which they took their pages.

use super::{Backup, Fixture};
use holdfast_integration::{
    harness::{
        Server,
        archiving::{AGENT, SOURCE},
    },
    seed::Rng,
};
use serde_json::Value;
use std::fs;

/// A file of random bytes in the data directory. It fills most of the pack that holds a backup's pages, so that garbage
/// collection must rewrite that pack once the file's content is no longer needed.
const FILLER: &str = "filler";
const FILLER_LEN: usize = 8 << 20;
/// The time after which `--ignore-undo-period` removes a deleted snapshot, with a margin.
const GRACE_SECONDS: u64 = 25 * 3600;

/// Replaces the filler's content, changes one page, and takes a backup.
fn back_up_with_new_filler(fixture: &Fixture, page: u32) -> Backup {
    let mut bytes = vec![0; FILLER_LEN];
    Rng::new(page.into()).fill(&mut bytes);
    let path = fixture.world.server.data().join(FILLER);
    fs::write(&path, bytes).unwrap();
    Server::chown_all(&path);
    fixture.change_page(page);
    fixture.back_up()
}

/// Deletes snapshots, sets the clocks `seconds_ahead`, and frees the snapshots' data. Returns the collection's report.
fn collect(fixture: &Fixture, backups: &[&Backup], seconds_ahead: u64) -> Value {
    let cluster = &fixture.world.cluster;
    for backup in backups {
        let selector = format!("{SOURCE}@{}", backup.id);
        let _ = cluster.ctl(["snapshot", "delete", &selector]).ok();
    }
    cluster.set_clock_ahead(seconds_ahead);
    cluster.wait_connected(AGENT);
    let report = cluster
        .ctl(["gc", "--ignore-undo-period", "-o", "json"])
        .ok()
        .json();
    assert_eq!(report["snapshots_forgotten"], backups.len(), "{report:#}");
    let freed_min = (backups.len() * FILLER_LEN * 3 / 4) as u64;
    assert!(report["bytes_freed"].as_u64() > Some(freed_min), "{report:#}");
    report
}

/// Asserts that the last backup restores the server's files, and that the copy starts and has `changes` updates.
fn assert_recovers(fixture: &Fixture, backup: &Backup, changes: i64) {
    fixture.assert_equals_server(backup);
    let mut copy = fixture.restore(&backup.id);
    let filler = |server: &Server| fs::read(server.data().join(FILLER)).unwrap();
    let has_same_filler = filler(&copy) == filler(&fixture.world.server);
    assert!(has_same_filler, "the restored filler differs");
    copy.start();
    assert_eq!(copy.number("SELECT sum(n) FROM t"), changes);
    copy.stop_with("fast");
}

#[test]
fn backups_are_complete_after_earlier_snapshots_or_the_parent_are_collected() {
    let fixture = Fixture::start(15, &[("HOLDFAST_TEST_CLOCK", "clock")]);
    fixture.create_table(1000);
    fixture.world.server.execute("VACUUM FREEZE");
    let [full, first, second] = [1, 300, 600].map(|page| back_up_with_new_filler(&fixture, page));
    assert!(!full.is_increment());
    assert!(first.is_increment(), "{}", first.note);
    assert!(second.is_increment(), "{}", second.note);

    // The pages that the second increment took from the deleted snapshots move to new packs.
    let report = collect(&fixture, &[&full, &first], GRACE_SECONDS);
    assert!(report["packs_rewritten"].as_u64() > Some(0), "{report:#}");
    [2, 301].into_iter().for_each(|page| fixture.change_page(page));
    let third = fixture.back_up();
    assert!(third.is_increment(), "{}", third.note);
    assert_recovers(&fixture, &third, 5);

    // The next backup must store page 900 and the filler again, although they have not changed since the last one.
    let newest = back_up_with_new_filler(&fixture, 900);
    assert!(newest.is_increment(), "{}", newest.note);
    let _ = collect(&fixture, &[&newest], 2 * GRACE_SECONDS);
    fixture.change_page(3);
    assert_recovers(&fixture, &fixture.back_up(), 7);
    let _ = fixture.world.cluster.ctl(["verify", "--read-data"]).ok();
}
