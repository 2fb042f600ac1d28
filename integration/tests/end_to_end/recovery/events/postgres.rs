//! Accidents in a pgbench workload, among harmless commands that leave similar traces in the WAL.
//!
//! The tests of versions other than 15 need the servers that `integration/run.sh --long` installs.

use super::Listing;
use crate::sources::redis::assert_reports;
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Options, Output, Process, Server,
        archiving::SOURCE,
        console::Console,
        exit_code::{INVALID, NOT_FOUND},
        transfers,
    },
    seed::{self, Rng},
    wait,
};
use std::{env, ops::RangeInclusive, path::PathBuf, process::Command};

/// The tables that exist at the backup.
const SETUP: &str = "
    CREATE SCHEMA shop; CREATE TABLE steps (n int);
    DO $$ DECLARE name text; BEGIN
      FOREACH name IN ARRAY '{a,b,c,d,e,f,g,h,i,j,k,l,m,users,Users,Order.Items,calm}'::text[] LOOP
        EXECUTE format('CREATE TABLE shop.%I AS SELECT n, 0 AS v FROM generate_series(1, 1500) n', name);
      END LOOP; END $$;
    CREATE INDEX calm_n ON shop.calm (n);
    CREATE MATERIALIZED VIEW shop.view AS SELECT n, random() FROM shop.calm; CREATE UNIQUE INDEX ON shop.view (n);
    CREATE TABLE shop.small AS SELECT n, 0 AS v FROM generate_series(1, 200) n;
    CREATE TABLE shop.parts (n int, v int) PARTITION BY HASH (n);
    CREATE TABLE shop.part0 PARTITION OF shop.parts FOR VALUES WITH (MODULUS 2, REMAINDER 0);
    CREATE TABLE shop.part1 PARTITION OF shop.parts FOR VALUES WITH (MODULUS 2, REMAINDER 1);
    CREATE TABLE shop.wide (n int) PARTITION BY RANGE (n);
    CREATE TABLE shop.wide0 PARTITION OF shop.wide FOR VALUES FROM (0) TO (200);
    CREATE TABLE shop.wide1 PARTITION OF shop.wide DEFAULT;
    INSERT INTO shop.wide SELECT generate_series(1, 1500); ANALYZE shop.wide;
    INSERT INTO shop.parts SELECT generate_series(1, 1500), 0; ANALYZE shop.a, shop.small";

/// Commands that must not be listed. One runs before each accident.
const HARMLESS: [&str; 19] = [
    "VACUUM FULL shop.calm",
    "REINDEX TABLE shop.calm",
    "CLUSTER shop.calm USING calm_n",
    "ALTER TABLE shop.calm ALTER v TYPE bigint",
    "REFRESH MATERIALIZED VIEW shop.view | REFRESH MATERIALIZED VIEW CONCURRENTLY shop.view",
    "CREATE TEMP TABLE t AS SELECT generate_series(1, 2000) | DELETE FROM t | TRUNCATE t | DROP TABLE t",
    "BEGIN; DELETE FROM shop.calm; DROP TABLE shop.calm CASCADE; ROLLBACK",
    "BEGIN; SAVEPOINT s; DELETE FROM shop.calm; TRUNCATE shop.calm; ROLLBACK TO s; UPDATE shop.calm SET v = 1 WHERE n = 1; COMMIT",
    "BEGIN; TRUNCATE shop.calm; PREPARE TRANSACTION 'no' | ROLLBACK PREPARED 'no'",
    "VACUUM FULL pg_class | VACUUM FULL pg_namespace | VACUUM FULL pg_database | VACUUM FULL pg_inherits",
    "BEGIN; ALTER TABLE shop.g RENAME TO wrong; ALTER SCHEMA shop RENAME TO wrong; ROLLBACK",
    "REINDEX TABLE CONCURRENTLY shop.calm",
    "ALTER TABLE shop.calm SET TABLESPACE fast",
    "BEGIN; CREATE TABLE brief AS SELECT generate_series(1, 2000) n; UPDATE brief SET n = 0; DROP TABLE brief; COMMIT",
    "ALTER TABLE shop.calm SET UNLOGGED | ALTER TABLE shop.calm SET LOGGED",
    "ALTER DATABASE moved SET TABLESPACE fast | DROP MATERIALIZED VIEW shop.view | DROP INDEX shop.calm_n",
    "VACUUM FULL shop.parts | VACUUM pg_class",
    "DELETE FROM shop.wide WHERE n <= 150",
    "CREATE TABLE emptied AS SELECT 1 | DELETE FROM emptied | VACUUM emptied",
];

/// The preparation, the accident, and the event. The accident runs in the database that precedes a colon.
const ACCIDENTS: [(&str, &str, &str); 20] = [
    ("", "DROP TABLE shop.a", "drop-table postgres.shop.a"),
    ("", "TRUNCATE shop.b", "truncate postgres.shop.b"),
    (
        "",
        "DELETE FROM shop.c WHERE n > 300",
        "mass-delete postgres.shop.c",
    ),
    (
        "VACUUM FULL shop.d",
        "UPDATE shop.d SET v = 1",
        "mass-update postgres.shop.d",
    ),
    ("", "DELETE FROM shop.small", "mass-delete postgres.shop.small"),
    (
        "",
        "DO $$ BEGIN FOR i IN 1..1100 LOOP BEGIN DELETE FROM shop.e WHERE n = i; EXCEPTION WHEN others THEN END; END LOOP; END $$",
        "mass-delete postgres.shop.e",
    ),
    (
        "BEGIN; DROP TABLE shop.f; PREPARE TRANSACTION 'yes'",
        "COMMIT PREPARED 'yes'",
        "drop-table postgres.shop.f",
    ),
    (
        "",
        "UPDATE shop.parts SET n = n + 1",
        "mass-update postgres.shop.parts",
    ),
    ("", "TRUNCATE shop.parts", "truncate postgres.shop.parts"),
    (
        "CREATE SCHEMA late; CREATE TABLE late.first AS SELECT * FROM shop.calm | ALTER TABLE late.first RENAME TO \"Zoë\"",
        "DELETE FROM late.\"Zoë\"",
        "mass-delete postgres.late.\"Zoë\"",
    ),
    ("", "DELETE FROM shop.g", "mass-delete postgres.shop.g"),
    (
        "ALTER SCHEMA late RENAME TO later",
        "DROP SCHEMA later CASCADE",
        "drop-table postgres.later.\"Zoë\"",
    ),
    (
        "ALTER TABLE shop.i SET TABLESPACE fast",
        "TRUNCATE shop.h; ALTER TABLE shop.h ALTER v TYPE bigint; DELETE FROM shop.i",
        "truncate postgres.shop.h, mass-delete postgres.shop.i",
    ),
    (
        "CREATE DATABASE copy TEMPLATE old",
        "copy: DELETE FROM app.kept",
        "mass-delete copy.app.kept",
    ),
    (
        "ALTER DATABASE old RENAME TO older",
        "DROP DATABASE older",
        "drop-database older",
    ),
    (
        "",
        "ALTER TABLE shop.j ALTER v TYPE bigint; UPDATE shop.j SET v = 1",
        "mass-update postgres.shop.j",
    ),
    ("", "DROP TABLE shop.parts", "drop-table postgres.shop.parts"),
    (
        "",
        "ALTER TABLE shop.l ALTER v TYPE bigint; TRUNCATE shop.l",
        "truncate postgres.shop.l",
    ),
    (
        "",
        "ALTER TABLE shop.m ALTER n TYPE bigint; DELETE FROM shop.m; ALTER TABLE shop.m ALTER v TYPE bigint",
        "mass-delete postgres.shop.m",
    ),
    (
        "",
        "DELETE FROM shop.\"Order.Items\"",
        "mass-delete postgres.shop.\"Order.Items\"",
    ),
];

/// Runs commands that `|` separates in one session, each in its own transaction.
pub(super) fn run(server: &Server, commands: &str) {
    let (database, commands) = commands.split_once(": ").unwrap_or(("postgres", commands));
    let mut psql = server.client("psql");
    psql.env("PGDATABASE", database)
        .args(["-Xq", "-v", "ON_ERROR_STOP=1"]);
    psql.args(commands.split('|').flat_map(|command| ["-c", command]));
    let _ = Output::of(psql).ok();
}

/// A digest of the databases, and of every table that the workload does not change.
fn state(server: &Server) -> String {
    const TABLES: &str = "
        SELECT c.oid::regclass::text, query_to_xml(format('SELECT count(*), sum(hashtext(t::text)) FROM %s t', c.oid::regclass), true, true, '')
        FROM pg_class c WHERE relkind = 'r' AND oid >= 16384 AND relname NOT IN ('accounts', 'transfers', 'scratch') ORDER BY 1";
    let databases =
        server.query("SELECT datname FROM pg_database WHERE datname !~ '^template|^moved' ORDER BY 1");
    let tables = databases
        .lines()
        .map(|name| format!("{name}: {}", server.query_in(name, TABLES)));
    tables.collect()
}

/// The directory with the programs of a version.
pub(super) fn programs_of(major: u32) -> PathBuf {
    let packaged = PathBuf::from(format!("/usr/lib/postgresql/{major}/bin"));
    match env::var("HOLDFAST_POSTGRES_DIR") {
        Ok(dir) if !packaged.join("initdb").exists() => format!("{dir}/{major}/bin").into(),
        _ => packaged,
    }
}

fn start(major: u32, settings: &str) -> Archiving {
    let programs = programs_of(major);
    let path = format!("{}:{}", programs.display(), env::var("PATH").unwrap());
    let cluster = Cluster::start_with(Options {
        env: vec![("PATH".into(), path)],
        ..Options::default()
    });
    let base = Server::base();
    let server = Server::init_with(base.path(), "main", &programs, &["--wal-segsize=1"]);
    let mut world = Archiving::start_on(cluster, base, server, settings, "");
    let tablespace = world.path("fast");
    Server::make_dir(&tablespace);
    let allowed = [world.server.data(), &tablespace].map(|dir| dir.display().to_string());
    world.reconfigure(|text| {
        let mut config: toml::Table = text.parse().unwrap();
        config.insert("allow".into(), allowed.to_vec().into());
        toml::to_string(&config).unwrap()
    });
    world
}

/// `compression` has the values of `wal_compression` to use in turn.
fn check_version(major: u32, wal_level: &str, compression: &[&str]) {
    let world = start(
        major,
        &format!("max_prepared_transactions = 2\nwal_level = {wal_level}\nfsync = off"),
    );
    let (cluster, server) = (&world.cluster, &world.server);
    create_objects(&world);
    // This rename begins before the backup and commits after it.
    run(
        server,
        "BEGIN; ALTER TABLE shop.k RENAME TO renamed; PREPARE TRANSACTION 'early'",
    );
    let workload = world.workload(1, 50);
    let _ = cluster.backup(SOURCE).ok();
    let early = server.query("SELECT transaction FROM pg_prepared_xacts");
    run(server, "COMMIT PREPARED 'early'");

    let last = (
        "",
        "DELETE FROM shop.\"Users\"; DELETE FROM shop.renamed WHERE n > 1",
        "mass-delete postgres.shop.\"Users\", mass-delete postgres.shop.renamed",
    );
    let accidents: Vec<_> = ACCIDENTS.into_iter().chain([last]).collect();
    let expected = cause_accidents(server, &accidents, compression);
    transfers::stop(server, &workload);
    world.archive_all();

    let listing = Listing::of(cluster, SOURCE, &[]);
    let events: Vec<_> = accidents.iter().map(|(_, _, event)| *event).collect();
    accidents_are_listed(cluster, &listing, &events, &early);
    restores_stop_before_the_accident(&world, &listing, &events, &expected);
    if major == 15 {
        table_is_restored_before_its_event(cluster, server, &listing);
    }
}

fn create_objects(world: &Archiving) {
    let server = &world.server;
    transfers::create_tables(server, "");
    server.execute(SETUP);
    run(server, "CREATE DATABASE old | CREATE DATABASE moved");
    run(
        server,
        "old: CREATE SCHEMA app; CREATE TABLE app.kept AS SELECT generate_series(1, 1500)",
    );
    run(
        server,
        &format!(
            "CREATE TABLESPACE fast LOCATION '{}'",
            world.path("fast").display()
        ),
    );
}

/// Returns, for each accident, the state before it, and the least and the most transfers that precede it.
fn cause_accidents(
    server: &Server,
    accidents: &[(&str, &str, &str)],
    compression: &[&str],
) -> Vec<(String, RangeInclusive<i64>)> {
    let mut expected = Vec::new();
    for (index, (preparation, accident, _)) in accidents.iter().enumerate() {
        let method = compression[index % compression.len()];
        run(
            server,
            &format!("ALTER SYSTEM SET wal_compression = {method} | SELECT pg_reload_conf()"),
        );
        // After a checkpoint, a change logs the image of its page instead of the tuple.
        let checkpoint = if index % 3 == 2 { "" } else { "CHECKPOINT" };
        let harmless = HARMLESS.get(index).unwrap_or(&"");
        run(
            server,
            &format!("{harmless} | {checkpoint} | INSERT INTO steps VALUES ({index})"),
        );
        // A prepared transaction locks its table, so the state is read before it.
        let locked_state = preparation.contains("PREPARE").then(|| state(server));
        run(server, preparation);
        let (before, least) = (
            locked_state.unwrap_or_else(|| state(server)),
            transfers::count(server),
        );
        run(server, accident);
        expected.push((before, least..=transfers::count(server) + 1));
    }
    expected
}

fn accidents_are_listed(cluster: &Cluster, listing: &Listing, events: &[&str], early: &str) {
    assert_eq!(listing.summary(), events, "{}", listing.not_scanned());
    assert!(
        !listing.not_scanned().contains("decoded"),
        "{}",
        listing.not_scanned()
    );
    let omission = format!("rows that transaction {early} changed before snapshot");
    assert!(
        listing.not_scanned().contains(&omission),
        "{}",
        listing.not_scanned()
    );
    let hint = format!("undo {SOURCE} {} --into URL", listing.id(events.len() - 1));
    assert_reports(cluster.ctl(["events", SOURCE]), 0, &hint);
    let counts = [0, 2, 3, 4, 5, 7].map(|index| listing.items()[index]["count"].as_u64().unwrap());
    assert_eq!(counts, [1500, 1200, 1500, 200, 1100, 1500]);
    assert!(listing.items()[1]["bytes"].as_u64() > Some(40_000));
}

/// The prepared transaction and the dropped database are always restored.
fn restores_stop_before_the_accident(
    world: &Archiving,
    listing: &Listing,
    events: &[&str],
    expected: &[(String, RangeInclusive<i64>)],
) {
    let mut rng = Rng::new(seed::of_run("accidents_are_listed_and_undone"));
    let mut chosen = rng.subset(&Vec::from_iter(0..events.len()), 1);
    chosen.extend([6, 14]);
    chosen.sort_unstable();
    chosen.dedup();
    for index in chosen {
        let tablespace = format!("fast={}", world.path(&format!("fast{index}")).display());
        let command = [
            "restore",
            SOURCE,
            "--before",
            listing.id(index),
            "--tablespace",
            &tablespace,
        ];
        let (copy, messages) = world.restore_and_start(&format!("copy{index}"), &command);
        assert_eq!(messages.contains("ROLLBACK PREPARED"), index == 6, "{messages}");
        if index == 6 {
            copy.execute("ROLLBACK PREPARED 'yes'");
        }
        let (before, transfers) = &expected[index];
        assert_eq!(state(&copy), *before, "{}", events[index]);
        assert!(transfers.contains(&transfers::count(&copy)), "{}", events[index]);
    }
}

fn table_is_restored_before_its_event(cluster: &Cluster, server: &Server, listing: &Listing) {
    let (id, connection) = (listing.id(6), server.connection());
    let restore = |table| {
        cluster.ctl([
            "restore",
            SOURCE,
            "--before",
            id,
            "--table",
            table,
            "--into",
            &connection,
        ])
    };
    // A shell has removed the double quotes.
    assert_reports(
        restore("postgres.shop.Users"),
        INVALID,
        "ambiguous without quotes",
    );
    assert_reports(restore("copy.shop.f"), INVALID, "with --database");
    let elsewhere = format!("{connection} dbname=template1");
    let options = ["--before", id, "--table", "shop.f", "--into", &elsewhere];
    let refused = cluster.ctl([&["restore", SOURCE], &options[..]].concat());
    assert_reports(refused, INVALID, "is in database \"postgres\"");
    assert_reports(restore("postgres.shop.f"), 0, "with 1500 rows");
}

#[test]
fn accidents_are_listed_and_undone() {
    check_version(15, "replica", &["off", "pglz", "lz4", "zstd"]);
}

#[test]
#[ignore = "needs those servers: integration/run.sh --long"]
fn accidents_are_listed_and_undone_in_other_versions() {
    let only = env::var("HOLDFAST_POSTGRES_VERSION").ok();
    for major in [13, 14, 16, 17, 18, 19] {
        if only.as_ref().is_none_or(|only| *only == major.to_string()) {
            check_version(
                major,
                if major % 2 == 0 { "logical" } else { "replica" },
                &["off", "on"],
            );
        }
    }
}

#[test]
fn events_are_found_in_streamed_wal_on_every_timeline_and_after_a_gap() {
    let mut world = Archiving::start_streaming(Cluster::start(), "async", "");
    let scratch = world.path("scratch");
    Server::make_dir(&scratch);
    world.reconfigure(|text| {
        let mut config: toml::Table = text.parse().unwrap();
        config.insert("restore_targets".into(), vec![scratch.to_str().unwrap()].into());
        toml::to_string(&config).unwrap()
    });
    let create = |name: &str| format!("CREATE TABLE {name} AS SELECT generate_series(1, 10) n");
    world.server.execute(&create("first"));
    let _ = world.cluster.backup(SOURCE).ok();
    run(&world.server, &format!("{} | DROP TABLE first", create("second")));
    world.wait_streamed();

    // Promoting the restarted server starts a new timeline.
    world.server.stop_with("fast");
    std::fs::write(world.server.data().join("standby.signal"), "").unwrap();
    world.server.start();
    run(
        &world.server,
        "SELECT pg_promote() | INSERT INTO second VALUES (11) | TRUNCATE second",
    );
    world.wait_streamed();
    let (cluster, server) = (&world.cluster, &world.server);
    let listing = Listing::of(cluster, SOURCE, &[]);
    assert_eq!(
        listing.summary(),
        [
            "drop-table postgres.public.first",
            "truncate postgres.public.second"
        ]
    );
    assert_eq!([0, 1].map(|index| &listing.id(index)[..5]), ["pg-1-", "pg-2-"]);
    assert_eq!(listing.not_scanned(), "[]");

    let (copy, _) = world.restore_and_start("second", &["restore", SOURCE, "--before", listing.id(1)]);
    assert_eq!(copy.number("SELECT count(*) FROM second"), 11);
    let mut copy = Server::at(&scratch.join("first"), &world.path("first.socket"));
    let to = copy.data().display().to_string();
    let restore = |id: &str| cluster.ctl(["restore", SOURCE, "--agent", "db1", "--to", &to, "--before", id]);
    let (head, check) = listing.id(0).rsplit_once('-').unwrap();
    let mistyped = format!("{head}-{:X}", !u16::from_str_radix(check, 16).unwrap());
    assert_reports(restore(&mistyped), NOT_FOUND, "do not contain event");
    let _ = restore(listing.id(0)).ok();
    copy.start();
    wait::until("the end of recovery", || {
        (copy.query("SELECT pg_is_in_recovery()") == "f").then_some(())
    });
    assert_eq!(copy.number("SELECT count(*) FROM first, second"), 100);

    let console = Console::start(cluster);
    let _ = console
        .get(&format!("/source?source={SOURCE}&events=7"))
        .shows(&["postgres.public.first", "Restore to before this"]);
    let form = console.get(&format!("/restore?source={SOURCE}&before={}", listing.id(0)));
    let to = world.path("console").display().to_string();
    let preview = console.follow(console.submit(&form, &[("to", &to)]));
    let _ = preview.shows(&[&format!("--before {}", listing.id(0))]);

    // The marker of an undo is found on a later timeline than its incident.
    let (id, into) = (listing.id(0), server.connection());
    server.execute(&format!(
        "SELECT pg_logical_emit_message(true, 'holdfast.undo', '{id}')"
    ));
    world.wait_streamed();
    assert_reports(
        cluster.ctl(["undo", SOURCE, id, "--into", &into, "--yes"]),
        0,
        "already undone at",
    );

    // Without its slot, the server recycles WAL that was never streamed. A table is renamed in that gap.
    cluster.apply(&format!("kind: Source\nname: {SOURCE}\npostgres: {{}}\n"));
    wait::until("the agent to drop its slot", || {
        (server.number("SELECT count(*) FROM pg_replication_slots") == 0).then_some(())
    });
    let switch = "INSERT INTO second VALUES (1) | SELECT pg_switch_wal() | CHECKPOINT";
    run(
        server,
        &format!(
            "ALTER TABLE second RENAME TO third | {0} | {0} | {0}",
            switch.replace("second", "third")
        ),
    );
    world.set_streaming("async", "");
    world.wait_streamed();
    let _ = cluster.backup(SOURCE).ok();
    server.execute("DELETE FROM third");
    world.wait_streamed();
    let listing = Listing::of(cluster, SOURCE, &["--threshold", "2"]);
    assert_eq!(listing.summary()[2..], ["mass-delete postgres.public.third"]);
    assert!(listing.not_scanned().contains("WAL"), "{}", listing.0);
}

#[test]
fn an_interrupted_drop_database_is_listed_instead_of_its_repetition() {
    let world = Archiving::start("fsync = off");
    let (cluster, server) = (&world.cluster, &world.server);
    run(
        server,
        "CREATE DATABASE cancelled | CREATE DATABASE crashed | CREATE TABLE log (name text)",
    );
    let _ = cluster.backup(SOURCE).ok();
    let signal = |name: &str, pid: &str| Command::new("kill").args([name, pid]).status().unwrap();
    for (name, interruption) in [("cancelled", "-INT"), ("crashed", "-KILL")] {
        run(server, &format!("INSERT INTO log VALUES ('{name}') | CHECKPOINT"));
        // The command waits for a checkpoint after it has invalidated the database.
        let checkpointer =
            server.query("SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'");
        signal("-STOP", &checkpointer);
        let mut psql = server.client("psql");
        psql.args(["-c", &format!("DROP DATABASE {name}")]);
        let dropping = Process::start("psql", psql, None);
        let session = wait::until("the wait for the checkpoint", || {
            let query = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'CheckpointStart'";
            Some(server.query(query)).filter(|pid| !pid.is_empty())
        });
        signal(interruption, &session);
        assert!(!wait::until("the interruption", || dropping.exited()).success());
        signal("-CONT", &checkpointer);
        // After the kill, the server restarts with a new checkpointer.
        wait::until("the server", || {
            let mut psql = server.client("psql");
            let query = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {checkpointer}");
            psql.args(["-XAtc", &query]);
            let expected = if name == "crashed" { "0" } else { "1" };
            (Output::of(psql).text().trim() == expected).then_some(())
        });
    }
    run(
        server,
        "INSERT INTO log VALUES ('later') | DROP DATABASE cancelled | DROP DATABASE crashed",
    );
    // The server restarts its archiver after ten seconds, but only when a connection wakes it.
    wait::until("the archiver", || {
        let query = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'archiver'";
        (server.number(query) == 1).then_some(())
    });
    world.archive_all();

    let listing = Listing::of(cluster, SOURCE, &[]);
    assert_eq!(
        listing.summary(),
        ["drop-database cancelled", "drop-database crashed"]
    );
    for (index, name) in ["cancelled", "crashed"].into_iter().enumerate() {
        let (copy, _) = world.restore_and_start(name, &["restore", SOURCE, "--before", listing.id(index)]);
        assert_eq!(copy.query_in(name, "SELECT current_database()"), name);
        assert_eq!(copy.query("SELECT max(name) FROM log"), name);
    }
}
