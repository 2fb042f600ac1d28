//! Tests increments that read the files of a standby.

use super::{Fixture, SETTLING_TIME};
use holdfast_integration::{harness::archiving::SOURCE, wait};

#[test]
fn an_increment_needs_a_new_restartpoint() {
    let mut fixture = Fixture::start(15, &[]);
    let primary = &fixture.world.server;
    // A standby on the same host would share the tablespace's directory.
    primary.execute("DROP TABLESPACE other");
    primary.set("wal_keep_size", "256MB");
    fixture.create_table(1000);
    primary.execute("VACUUM FREEZE");
    let mut standby = primary.standby(fixture.world.base.path(), "standby");
    standby.start();
    let allowed = format!("{:?}", primary.data());
    let section = format!(
        "\n[postgres.standby]\nconnection = \"{}\"\nuser = \"{}\"\nomit_unlogged = true\n",
        standby.connection(),
        rustix::fs::stat(standby.data()).unwrap().st_uid
    );
    let both = format!("{allowed}, {:?}", standby.data());
    fixture
        .world
        .reconfigure(|text| text.replacen(&allowed, &both, 1) + section.as_str());
    fixture.configure("cluster: standby");
    // All files of the standby have just been written.
    wait::pause_for(SETTLING_TIME);
    let full = fixture.back_up();

    let primary = &fixture.world.server;
    [5, 500, 999]
        .into_iter()
        .for_each(|page| fixture.change_page(page));
    primary.execute("CHECKPOINT");
    let end = primary.query("SELECT pg_current_wal_flush_lsn()");
    let has_replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
    wait::until("the standby to replay", || {
        (standby.query(&has_replayed) == "t").then_some(())
    });
    let increment = fixture.back_up();
    assert!(increment.is_increment(), "{}", increment.note);
    assert!(
        increment.bytes_read < full.bytes_read / 4,
        "{}",
        increment.bytes_read
    );

    // The changes precede the restartpoint, so they cannot come from WAL replay.
    fixture.world.archive_all();
    let selector = format!("{SOURCE}@{}", increment.id);
    let (copy, _) = fixture.world.restore_and_start("copy", &["restore", &selector]);
    assert_eq!(copy.number("SELECT sum(n) FROM t"), 3);

    let repeated = fixture.back_up();
    assert!(
        repeated.note.contains("no checkpoint or restartpoint"),
        "{}",
        repeated.note
    );
    assert!(!repeated.is_increment() && fixture.suspects().is_empty());
}
