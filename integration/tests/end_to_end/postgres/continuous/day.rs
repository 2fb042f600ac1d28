//! Measures how much of a day of deploys is recoverable. The day is compressed so that a full dump takes 30 of its minutes,
//! and the interval of the markers is scaled with it.

use super::{
    AGENT, Protected, SOURCE, contents,
    deploys::{STATISTICS, take_copied},
    migrations::django,
    options,
};
use holdfast_integration::{
    harness::{
        Cluster, Output, Process, Server,
        managed::{BACKUP, DATABASE, Flavor, Managed},
    },
    wait,
};
use jiff::Timestamp;
use std::{
    fs,
    time::{Duration, Instant},
};

const MINUTES: u32 = 24 * 60;
/// The real duration of one minute of the day.
const MINUTE: Duration = Duration::from_millis(750);
const KEYLESS_DELETIONS: u32 = 300;
const DATA: &str = "INSERT INTO auth_user (password, last_login, is_superuser, username, first_name, last_name, email, is_staff, is_active, date_joined)
        SELECT md5(n::text), now(), false, 'old' || n, '', '', '', false, true, now() FROM generate_series(1, 100000) n;
    CREATE TABLE audit AS SELECT n, md5(n::text) FROM generate_series(1, 20000) n;
    CREATE TABLE readings (id int PRIMARY KEY, data text) PARTITION BY RANGE (id);
    CREATE TABLE readings_1 PARTITION OF readings FOR VALUES FROM (0) TO (2000000);
    INSERT INTO readings SELECT n, repeat(md5(n::text), 30) FROM generate_series(1, 1000000) n; ANALYZE";

/// What the application does in a minute of the day, apart from serving requests.
fn work(db: &Managed, minute: u32) {
    let statement = match (minute / 60, minute % 60) {
        (10 | 14 | 17, 20) => {
            return drop(
                Output::of({
                    let mut deploy = django(db, "migrate");
                    deploy.arg("6");
                    deploy
                })
                .ok(),
            );
        }
        (1, 30) => "CREATE TABLE readings_2 PARTITION OF readings FOR VALUES FROM (2000000) TO (3000000)",
        (11, 30) => "GRANT SELECT ON readings TO master",
        (15, 30) => "GRANT SELECT ON audit TO master",
        (_, 5) => "CREATE TABLE staging AS SELECT n, md5(n::text) FROM generate_series(1, 5000) n",
        (_, 10) => "DROP TABLE staging",
        _ => return,
    };
    db.sql(statement);
}

#[test]
#[ignore = "takes 20 minutes: integration/run.sh --long"]
fn a_day_of_deploys_is_recoverable() {
    let db = Managed::in_dir(Server::base(), Flavor::Rds, 15, "--wal-segsize=16", STATISTICS);
    let _ = Output::of(django(&db, "install")).ok();
    db.sql(DATA);
    let mut options = options(&db);
    options.env.retain(|(name, _)| name != "HOLDFAST_TEST_MARKER_MS");
    options.env.push((
        "HOLDFAST_TEST_MARKER_MS".into(),
        (MINUTE / 6).as_millis().to_string(),
    ));
    let mut cluster = Cluster::start_with(options);
    cluster.add_dump_agent(AGENT, &db.section("main", BACKUP));
    let world = Protected { cluster, db };
    let (cluster, db, started) = (&world.cluster, &world.db, Instant::now());
    world.apply("yield_to_locks: true");
    wait::poll(wait::TIMEOUT * 10, || {
        wait::pause_for(MINUTE);
        cluster.snapshots(SOURCE).pop()
    })
    .unwrap();
    let dump_minutes = started.elapsed().div_duration_f64(MINUTE);
    let stop_file = db.dir().join("stop");
    let mut serve = django(db, "serve");
    serve.arg(&stop_file);
    let site = Process::start("django", serve, None);
    let first: Timestamp = world.wait_protected().parse().unwrap();
    take_copied(db, "rows");

    let (started, mut deletions) = (Instant::now(), 0);
    for minute in 0..MINUTES {
        work(db, minute);
        if deletions < (minute + 1) * KEYLESS_DELETIONS / MINUTES {
            deletions += 1;
            db.sql(&format!("DELETE FROM audit WHERE n = {deletions}"));
        }
        wait::pause_for((MINUTE * (minute + 1)).saturating_sub(started.elapsed()));
    }
    fs::write(&stop_file, "").unwrap();
    assert!(
        wait::until("the site to stop", || site.exited()).success(),
        "{}",
        site.tail(40)
    );
    let time = world.wait_protected();
    let last: Timestamp = time.parse().unwrap();
    let journal = world.journal();
    let gaps = journal["periods"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|period| period["state"] != "recoverable");
    let gaps = Vec::from_iter(gaps.map(|period| {
        let edge = |key: &str| {
            period[key]
                .as_str()
                .map_or(last, |time| time.parse().unwrap())
                .clamp(first, last)
        };
        edge("to").duration_since(edge("from")).as_secs_f64()
    }));
    let lost = gaps.iter().sum::<f64>() / last.duration_since(first).as_secs_f64();
    let copied = take_copied(db, "(shared_blks_hit + shared_blks_read) * 8192");
    let size = db.number(&format!("SELECT pg_database_size('{DATABASE}')"));
    println!(
        "{} MiB, dumped in {dump_minutes:.0} minutes of the day; {:.2}% recoverable, with {} gaps; copies read {} MiB; {}",
        size >> 20,
        100.0 * (1.0 - lost),
        gaps.len(),
        copied >> 20,
        site.tail(2)
    );
    assert!(copied <= size && cluster.snapshots(SOURCE).len() == 1);
    // The table without a key has the rows of its last copy.
    let _ = world
        .restore_as("restored", &["--at", &time, "--accept-loss"])
        .ok();
    let keyed = |database| {
        contents(db, database)
            .lines()
            .filter(|line| !line.starts_with("public.audit "))
            .collect::<String>()
    };
    assert_eq!(keyed("restored"), keyed(DATABASE));
}
