//! A simulated day with nightly loads, hourly purges and 15 accidents.
//!
//! libfaketime holds the server's clock at the time that the test sets, so the grouping does not depend on the speed of
//! the machine. The day is in the future, because a search covers only the time after a backup.

use super::{
    Listing,
    postgres::{programs_of, run},
};
use crate::sources::redis::assert_reports;
use holdfast_integration::harness::{
    Archiving, Cluster, Options, Output, Server, archiving::SOURCE, exit_code::CONFLICT,
};
use serde_json::Value;
use std::{
    env, fs,
    io::Write as _,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::Path,
};

const HOUR: i64 = 3600;

const SETUP: &str = "
    DO $$ DECLARE name text; BEGIN
      FOREACH name IN ARRAY '{archive,audit,payments,accounts,profiles,messages,members,staging,hits}'::text[] LOOP
        EXECUTE format('CREATE TABLE %I (id int PRIMARY KEY, v numeric(8, 2), bio text)', name);
        EXECUTE format('INSERT INTO %I SELECT n, n / 100.0, n FROM generate_series(1, 3000) n', name);
      END LOOP; END $$;
    CREATE TABLE sessions (id int); INSERT INTO sessions SELECT generate_series(1, 9000);
    CREATE TABLE tags AS SELECT generate_series(1, 300) id;
    CREATE TABLE orgs (id int PRIMARY KEY); INSERT INTO orgs SELECT generate_series(0, 2);
    CREATE TABLE orders (id int PRIMARY KEY, org int REFERENCES orgs ON DELETE CASCADE);
    CREATE TABLE tickets (id int, org int REFERENCES orgs ON DELETE SET NULL);
    INSERT INTO orders SELECT n, n % 3 FROM generate_series(1, 3600) n;
    INSERT INTO tickets SELECT n, n % 3 FROM generate_series(1, 30) n;
    ANALYZE; CREATE TABLE plans AS SELECT generate_series(1, 12) id, 10 price";

const APPLICATION: &str = "CREATE TABLE users (id serial PRIMARY KEY, email text UNIQUE) |
    CREATE TABLE posts (id serial PRIMARY KEY, author int REFERENCES users) | CREATE INDEX ON posts (author)";

const NIGHTLY_LOAD: &str =
    "TRUNCATE staging | INSERT INTO staging SELECT n, 1, n FROM generate_series(1, 3000) n";
const HOURLY_WORK: &str =
    "INSERT INTO sessions SELECT generate_series(10001, 11200) | DELETE FROM sessions WHERE id > 10000 |
    UPDATE hits SET v = v + 1 WHERE id = 3000 | DELETE FROM hits WHERE id = (SELECT min(id) FROM hits)";

/// One accident at half past each hour, with its damage and its number of transactions.
const ACCIDENTS: [(&str, &str, u64); 15] = [
    ("DROP TABLE archive", "drop-table postgres.public.archive", 1),
    ("TRUNCATE audit", "truncate postgres.public.audit", 1),
    (
        "DELETE FROM payments WHERE id > 1000 | DELETE FROM payments WHERE id <= 10",
        "mass-delete postgres.public.payments",
        1,
    ),
    (
        "UPDATE accounts SET v = 0",
        "mass-update postgres.public.accounts",
        1,
    ),
    (
        "DELETE FROM orgs WHERE id = 1",
        "mass-delete postgres.public.orders",
        1,
    ),
    (
        "ALTER TABLE profiles ALTER id TYPE bigint | ALTER TABLE profiles ADD nick text | ALTER TABLE profiles DROP bio",
        "drop-column postgres.public.profiles.bio",
        1,
    ),
    (
        "ALTER TABLE accounts ALTER v TYPE int",
        "change-type postgres.public.accounts.v",
        1,
    ),
    (
        "DO $$ BEGIN FOR n IN 1..300 LOOP DELETE FROM tags WHERE id = n; COMMIT; END LOOP; END $$",
        "mass-delete postgres.public.tags",
        300,
    ),
    (
        "UPDATE plans SET price = 0",
        "mass-update postgres.public.plans",
        1,
    ),
    // The test runs `pg_restore --clean` instead.
    ("", "drop-table app.public.users, drop-table app.public.posts", 0),
    (
        "app: DROP SCHEMA public CASCADE | CREATE SCHEMA public",
        "drop-table app.public.users, drop-table app.public.posts",
        3,
    ),
    ("DROP DATABASE dump", "drop-database dump", 1),
    (
        "DELETE FROM sessions WHERE id <= 1200",
        "mass-delete postgres.public.sessions",
        1,
    ),
    ("TRUNCATE staging", "truncate postgres.public.staging", 1),
    (
        "DO $$ BEGIN FOR n IN 0..59 LOOP
           DELETE FROM messages WHERE id BETWEEN n * 20 + 1 AND n * 20 + 20; COMMIT;
           UPDATE hits SET v = n WHERE id = 2999; COMMIT;
           IF n = 30 THEN DELETE FROM messages WHERE id = 3000; COMMIT; END IF;
         END LOOP; END $$",
        "mass-delete postgres.public.messages",
        60,
    ),
];

/// Overwrites the file in place, so that the server never reads an empty one.
fn set_clock(file: &Path, seconds: i64) {
    let options = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(file);
    options
        .unwrap()
        .write_all(seconds.to_string().as_bytes())
        .unwrap();
}

/// Starts a server whose clock is the file `clock` in the base directory.
fn start(major: u32, seconds: i64) -> Archiving {
    let library = format!(
        "/usr/lib/{}-linux-gnu/faketime/libfaketime.so.1",
        env::consts::ARCH
    );
    assert!(
        Path::new(&library).exists(),
        "{library} is missing: integration/run.sh installs it"
    );
    let (base, installed) = (Server::base(), programs_of(major));
    let (programs, clock) = (base.path().join("bin"), base.path().join("clock"));
    Server::make_dir(&programs);
    set_clock(&clock, seconds);
    fs::set_permissions(&clock, fs::Permissions::from_mode(0o644)).unwrap();
    for name in ["initdb", "pg_ctl"] {
        symlink(installed.join(name), programs.join(name)).unwrap();
    }
    let script = format!(
        "#!/bin/sh\nLD_PRELOAD={library} FAKETIME_FMT=%s FAKETIME_TIMESTAMP_FILE={} FAKETIME_NO_CACHE=1 \
         FAKETIME_DONT_FAKE_MONOTONIC=1 exec {}/postgres \"$@\"\n",
        clock.display(),
        installed.display()
    );
    fs::write(programs.join("postgres"), script).unwrap();
    fs::set_permissions(programs.join("postgres"), fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", installed.display(), env::var("PATH").unwrap());
    let cluster = Cluster::start_with(Options {
        env: vec![("PATH".into(), path)],
        ..Options::default()
    });
    let server = Server::init_with(base.path(), "main", &programs, &["--wal-segsize=1"]);
    Archiving::start_on(cluster, base, server, "fsync = off\nautovacuum = off", "")
}

fn incidents(cluster: &Cluster, options: &[&str]) -> Listing {
    let mut listing = Listing::of(cluster, SOURCE, options);
    listing.0["items"] = listing.0["incidents"].take();
    listing
}

fn current_second() -> i64 {
    jiff::Timestamp::try_from(holdfast_core::now())
        .unwrap()
        .as_second()
}

fn time(seconds: i64) -> String {
    jiff::Timestamp::from_second(seconds).unwrap().to_string()
}

fn lesser_changes(incident: &Value) -> Vec<String> {
    let describe = |change: &Value| {
        format!("{} {} {}", change["kind"], change["name"], change["count"]).replace('"', "")
    };
    incident["also_changed"]
        .as_array()
        .unwrap()
        .iter()
        .map(describe)
        .collect()
}

fn check_day(major: u32) {
    let midnight = current_second() + HOUR;
    let world = start(major, midnight - 23 * HOUR);
    let (cluster, server, clock) = (&world.cluster, &world.server, world.path("clock"));
    prepare_previous_day(&world, &clock, midnight);
    let since = jiff::Timestamp::try_from(holdfast_core::now())
        .unwrap()
        .to_string();
    let small_change_at = current_second() + 1;
    set_clock(&clock, small_change_at);
    run(server, "DELETE FROM members WHERE id = 7");
    run_day(server, major, &clock, midnight);
    world.archive_all();

    let listing = incidents(cluster, &["--since", &since]);
    let accidents = jobs_and_accidents_are_distinguished(&listing);
    let purges = filters_select_events(cluster, &accidents, small_change_at);
    advised_undo_succeeds(&world, &accidents, &purges);
    both_drops_are_advised(&world, &clock, midnight);
}

fn prepare_previous_day(world: &Archiving, clock: &Path, midnight: i64) {
    let (cluster, server) = (&world.cluster, &world.server);
    server.execute(SETUP);
    run(server, "CREATE DATABASE dump");
    run(server, &format!("dump: {APPLICATION} | {}", sign_up(1)));
    let _ = cluster.backup(SOURCE).ok();
    run(server, "CREATE DATABASE app TEMPLATE dump");
    run(server, &format!("app: {}", sign_up(500)));

    // The previous nightly load precedes the backup at which the search starts.
    set_clock(clock, midnight - 22 * HOUR);
    run(server, NIGHTLY_LOAD);
    run(server, "VACUUM FULL pg_attribute | VACUUM FULL pg_constraint");
    let _ = cluster.backup(SOURCE).ok();
}

fn run_day(server: &Server, major: u32, clock: &Path, midnight: i64) {
    for hour in 0..24 {
        set_clock(clock, midnight + hour * HOUR + hour % 3 * 20);
        run(server, if hour == 2 { NIGHTLY_LOAD } else { "" });
        run(server, HOURLY_WORK);
        set_clock(clock, midnight + hour * HOUR + HOUR / 2);
        match ACCIDENTS.get(usize::try_from(hour).unwrap()) {
            Some(("", ..)) => {
                let archive = server.socket_dir().join("dump").display().to_string();
                run_client(server, major, "pg_dump", &["-Fc", "-f", &archive, "dump"]);
                run_client(server, major, "pg_restore", &["--clean", "-d", "app", &archive]);
                run(server, &format!("app: {}", sign_up(3)));
            }
            Some((reset, ..)) if reset.starts_with("app: ") => {
                run(server, &format!("{reset} | {APPLICATION} | {}", sign_up(3)));
            }
            Some((accident, ..)) => run(server, accident),
            None => {}
        }
    }
}

fn jobs_and_accidents_are_distinguished(listing: &Listing) -> Vec<Accident<'_>> {
    let (jobs, accidents): (Vec<_>, Vec<_>) = listing
        .summary()
        .into_iter()
        .zip(listing.items())
        .partition(|(_, item)| item["recurring"] == true);
    let jobs: Vec<_> = jobs
        .iter()
        .map(|(job, item)| (job.as_str(), item["earlier_runs"].as_array().unwrap().len()))
        .collect();
    assert_eq!(
        jobs,
        [
            ("truncate postgres.public.staging", 0),
            ("mass-delete postgres.public.sessions", 23)
        ],
        "{}",
        listing.0
    );
    let found: Vec<_> = accidents.iter().map(|(damage, _)| damage.as_str()).collect();
    assert_eq!(found, ACCIDENTS.map(|(_, damage, _)| damage));
    for ((_, item), (_, _, transactions)) in accidents.iter().zip(ACCIDENTS) {
        assert!(
            transactions == 0 || item["transactions"] == transactions,
            "{item}"
        );
    }
    assert_eq!(
        lesser_changes(accidents[4].1),
        [
            "delete postgres.public.orgs 1",
            "update postgres.public.tickets 10"
        ]
    );
    // The loaded row is part of the incident, and the sign-ups are not.
    let inserts = |index: usize| {
        lesser_changes(accidents[index].1)
            .into_iter()
            .filter(|change| change.starts_with("insert"))
    };
    assert_eq!(
        Vec::from_iter(inserts(9).chain(inserts(10))),
        ["insert app.public.users 1"]
    );
    accidents
}

/// Returns the listing of the hourly purges.
fn filters_select_events(cluster: &Cluster, accidents: &[Accident<'_>], small_change_at: i64) -> Listing {
    // The released list still has each transaction. The incident starts before the first dropped table.
    let released = Listing::of(cluster, SOURCE, &["--table", "users"]);
    let restore = &accidents[9].1["id"];
    let drops: Vec<_> = released
        .items()
        .iter()
        .filter(|item| item["incident"] == *restore)
        .collect();
    assert!(
        matches!(drops[..], [drop] if drop["id"] != *restore),
        "{}",
        released.0
    );
    let purges = Listing::of(cluster, SOURCE, &["--table", "public.sessions"]);
    assert_eq!(purges.items().len(), 25);
    let around = incidents(cluster, &["--around", &time(small_change_at - 100)]);
    assert_eq!(around.summary(), ["delete postgres.public.members"]);
    purges
}

/// The advice skips the later purges, and its command keeps the application's deletion.
fn advised_undo_succeeds(world: &Archiving, accidents: &[Accident<'_>], purges: &Listing) {
    let (cluster, server) = (&world.cluster, &world.server);
    let (id, into) = (accidents[14].1["id"].as_str().unwrap(), server.connection());
    assert_reports(cluster.ctl(["events", SOURCE]), 0, &undo_advice(id));
    let purge = cluster.ctl(["undo", SOURCE, purges.id(24), "--into", &into, "--yes"]);
    assert_reports(purge, CONFLICT, "repeat the command with --recurring");
    let _ = cluster.ctl(["undo", SOURCE, id, "--into", &into, "--yes"]).ok();
    assert_eq!(
        server.query("SELECT count(*), max(id) FROM messages"),
        "2999|2999"
    );
    assert_eq!(server.number("SELECT v::int FROM hits WHERE id = 2999"), 59);
    world.archive_all();
    let output = cluster.ctl(["events", SOURCE]).ok();
    assert!(output.text().contains("undone at"), "{}", output.text());
    assert!(output.stderr.contains("not searched: "), "{}", output.stderr);
    assert_reports(output, 0, &undo_advice(accidents[13].1["id"].as_str().unwrap()));
}

/// The second drop destroys only what was written since the first.
fn both_drops_are_advised(world: &Archiving, clock: &Path, midnight: i64) {
    let (cluster, server) = (&world.cluster, &world.server);
    set_clock(clock, midnight + 24 * HOUR);
    run(
        server,
        "DROP TABLE members | CREATE TABLE members AS SELECT 1 id | DROP TABLE members",
    );
    world.archive_all();
    let drops = incidents(cluster, &["--table", "members"]);
    let both = format!(
        "{}optional, to also restore the data that was written between the losses: holdfastctl undo {SOURCE} {}\n",
        undo_advice(drops.id(0)),
        drops.id(1)
    );
    assert_reports(cluster.ctl(["events", SOURCE]), 0, &both);
}

fn run_client(server: &Server, major: u32, name: &str, arguments: &[&str]) {
    let mut command = server.client(programs_of(major).join(name).to_str().unwrap());
    command.args(arguments);
    let _ = Output::of(command).ok();
}

fn sign_up(rows: u32) -> String {
    format!("INSERT INTO users (email) SELECT random() FROM generate_series(1, {rows})")
}

fn undo_advice(id: &str) -> String {
    format!("next: holdfastctl undo {SOURCE} {id}\n")
}

/// The summary of an incident, and its item in the listing.
type Accident<'l> = (String, &'l Value);

#[test]
fn a_day_of_jobs_and_accidents_is_listed_as_incidents() {
    check_day(15);
}

#[test]
#[ignore = "needs those servers: integration/run.sh --long"]
fn a_day_of_jobs_and_accidents_is_listed_in_other_versions() {
    let only = env::var("HOLDFAST_POSTGRES_VERSION").ok();
    for major in [13, 14, 16, 17, 18, 19] {
        if only.as_ref().is_none_or(|only| *only == major.to_string()) {
            check_day(major);
        }
    }
}
