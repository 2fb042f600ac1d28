//! Tests that the server's WAL stays bounded during a day without a working agent or controller.

use super::{AGENT, NOT_RECOVERABLE, Protected, contents, options};
use holdfast_integration::{
    harness::{
        Cluster,
        managed::{DATABASE, Flavor, Managed},
    },
    wait,
};

/// The most WAL that a slot may retain, whether the server or the agent enforces it.
const SLOT_MIB: i64 = 8;
/// The WAL of one simulated hour. A day writes nine times [`SLOT_MIB`].
const HOUR_MIB: i64 = 3;
/// The server needs WAL for two checkpoints besides, and keeps a few segments for reuse.
const WAL_MIB_MAX: i64 = SLOT_MIB + 2 * HOUR_MIB + 2;

/// Protects a server with a permanent slot (RDS) or a temporary one (Azure).
fn start(flavor: Flavor) -> Protected {
    // Without a timeout of the agent's own, this server would wait for a frozen agent forever.
    let mut settings = "min_wal_size = '2MB'\nmax_wal_size = '4MB'\nwal_sender_timeout = 0\n".to_owned();
    if flavor == Flavor::Rds {
        settings += &format!("max_slot_wal_keep_size = '{SLOT_MIB}MB'");
    }
    let db = Managed::new(flavor, 15, &settings);
    db.sql("CREATE TABLE hours (id serial PRIMARY KEY)");
    let mut options = options(&db);
    options
        .env
        .push(("HOLDFAST_TEST_SLOT_BYTES".into(), (SLOT_MIB << 20).to_string()));
    let world = Protected::on(Cluster::start_with(options), db, "");
    let permanent = "SELECT count(*) FROM pg_replication_slots WHERE NOT temporary";
    assert_eq!(world.db.number(permanent), i64::from(flavor == Flavor::Rds));
    world
}

/// Writes the WAL of a day, and asserts the bound at every checkpoint. Returns a time in the middle of the day.
fn pass_day(db: &Managed, before_checkpoint: impl Fn()) -> String {
    let segment = "BEGIN; INSERT INTO hours DEFAULT VALUES; COMMIT; SELECT pg_switch_wal();";
    let (mut noon, mut largest) = (String::new(), 0);
    for hour in 0..24 {
        db.query_in(DATABASE, &segment.repeat(HOUR_MIB as usize));
        before_checkpoint();
        let size = db.number("CHECKPOINT; SELECT sum(size)::bigint >> 20 FROM pg_ls_waldir()");
        assert!(size <= WAL_MIB_MAX, "{size} MiB of WAL in hour {hour}");
        largest = largest.max(size);
        if hour == 12 {
            noon = db.now();
        }
    }
    // Nothing prevents VACUUM from removing the rows of that day either.
    let held = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'backup' AND age(backend_xmin) > 50";
    assert_eq!(db.number(held), 0);
    println!(
        "{} MiB of WAL written, at most {largest} MiB retained",
        24 * HOUR_MIB
    );
    noon
}

/// Asserts that protection resumes, and that the day is not claimed.
fn assert_resumes(world: &Protected, noon: &str) {
    let time = world.wait_protected();
    world.assert_restores(&time, &contents(&world.db, DATABASE));
    let _ = world.dry_run(noon).expect_code(NOT_RECOVERABLE);
}

fn pass_day_without_agent(world: &mut Protected) {
    world.cluster.kill_agent(AGENT);
    wait::until("the agent's sessions to end", || {
        let sessions = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'backup'";
        (world.db.number(sessions) == 0).then_some(())
    });
    let noon = pass_day(&world.db, || ());
    world.cluster.start_agent(AGENT, None);
    assert_resumes(world, &noon);
}

#[test]
fn the_server_bounds_the_slot_of_a_stopped_or_frozen_agent() {
    let mut world = start(Flavor::Rds);
    pass_day_without_agent(&mut world);

    world.cluster.agent_process(AGENT).suspend();
    let noon = pass_day(&world.db, || ());
    world.cluster.agent_process(AGENT).resume();
    assert_resumes(&world, &noon);
}

#[test]
fn a_temporary_slot_is_bounded_without_the_agent_or_the_controller() {
    let mut world = start(Flavor::Azure);
    pass_day_without_agent(&mut world);

    world.cluster.kill_controller();
    // The agent checks the slot at every marker, which is many times in an hour.
    let excessive = format!(
        "SELECT count(*) FROM pg_replication_slots WHERE pg_current_wal_lsn() - restart_lsn > {}",
        SLOT_MIB << 20
    );
    let noon = pass_day(&world.db, || {
        wait::until("the agent to drop its slot", || {
            (world.db.number(&excessive) == 0).then_some(())
        });
    });
    world.cluster.start_controller(None);
    world.cluster.wait_ready();
    assert_resumes(&world, &noon);
}

#[test]
#[ignore = "waits for the server's timeout: integration/run.sh --long"]
fn the_server_drops_the_temporary_slot_of_a_frozen_agent() {
    let world = start(Flavor::Azure);
    world.cluster.agent_process(AGENT).suspend();
    // Until the timeout, the slot retains all WAL.
    let dropped = wait::poll(wait::TIMEOUT * 3, || {
        wait::pause_for(std::time::Duration::from_secs(1));
        (world.db.number("SELECT count(*) FROM pg_replication_slots") == 0).then_some(())
    });
    assert!(dropped.is_some(), "the slot of the frozen agent remains");
    let noon = pass_day(&world.db, || ());
    world.cluster.agent_process(AGENT).resume();
    assert_resumes(&world, &noon);
}
