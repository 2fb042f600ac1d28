//! Compares `undo` with a restore by pgBackRest, and measures its cost for the live server and its readers.

use crate::postgres::instant::median;
use holdfast_integration::{
    bench::{measure, pgbackrest::PgBackRest},
    harness::{Archiving, Cluster, Output, Process, Server, archiving::SOURCE},
    wait,
};
use std::{env, fs, time::Instant};

const RUNS: usize = 3;
/// The scale of pgbench that yields a little over 10 GB. `HOLDFAST_BENCH_SCALE` overrides it.
const SCALE: &str = "670";
/// The load in transactions per second, and the transactions between the backups and the accident. Both tools replay them.
const RATE: u32 = 100;
const TRANSACTIONS: u32 = 1000;
/// Spares pgBackRest the block increments, encryption and zstd of the other benchmarks.
const PEER_SETTINGS: [(&str, &str); 3] = [
    ("repo1-block=y\n", ""),
    ("repo1-cipher-type=aes-256-cbc\nrepo1-cipher-pass=bench\n", ""),
    ("compress-type=zst", "compress-type=lz4"),
];
/// The rows of the table whose column is dropped. `HOLDFAST_BENCH_ROWS` overrides it.
const COLUMN_ROWS: u64 = 5_000_000;
const READERS: i64 = 2;
/// Reads random rows until `finished` has a row, and then records its longest query.
const READER: &str =
    "DO $$ DECLARE started timestamptz; longest interval := '0'; queries int8 := 0; wanted int;
    last int := (SELECT max(id) FROM users); BEGIN
    WHILE NOT EXISTS (TABLE finished) LOOP
        wanted := 1 + floor(random() * last);
        started := clock_timestamp();
        PERFORM name FROM users WHERE id = wanted;
        ASSERT found;
        COMMIT;
        longest := greatest(longest, clock_timestamp() - started);
        queries := queries + 1;
        PERFORM pg_sleep(0.01);
    END LOOP;
    INSERT INTO delays VALUES (longest, queries);
END $$";
/// A checksum of the rows of `users`, and the definitions that depend on its column `phone`.
const USERS_STATE: &str = "SELECT count(*), sum(hashtextextended(ROW(id, name, phone)::text, 0)) FROM users;
    SELECT attnotnull FROM pg_attribute WHERE attrelid = 'users'::regclass AND attname = 'phone';
    SELECT conname, pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = 'users'::regclass ORDER BY 1;
    SELECT pg_get_indexdef(indexrelid), indisvalid FROM pg_index WHERE indrelid = 'users'::regclass ORDER BY 1";

#[test]
#[ignore = "a benchmark"]
fn benchmark_undo_against_pgbackrest() {
    let world = load(fill_for_pgbench);
    let server = &world.server;
    let peer = back_up(&world);
    let size = server.number("SELECT pg_database_size('postgres')") as f64 / 1e9;
    let mut command = server.client("pgbench");
    command.args([
        "--no-vacuum",
        "--client=2",
        "--time=7200",
        &format!("--rate={RATE}"),
    ]);
    let pgbench = Process::start("pgbench", command, None);
    let transactions = || server.number("SELECT count(*) FROM pgbench_history");
    wait::until("the load", || {
        (transactions() >= TRANSACTIONS.into()).then_some(())
    });

    let accident = "DELETE FROM small WHERE id <= 1000";
    let (event, xid) = cause(&world, accident);
    let (mut own, mut memory) = (Vec::new(), 0);
    // An undo scans all stored WAL after the backup, so its runs come first. The restores stop at their target.
    for run in 0..RUNS {
        if run > 0 {
            server.execute(accident);
        }
        let (seconds, mib) = undo(&world, &event);
        assert_eq!(server.number("SELECT count(*) FROM small"), 5000);
        memory = memory.max(mib);
        own.push(seconds);
    }
    let (event, _) = cause(&world, "DELETE FROM large");
    let (seconds, mib) = undo(&world, &event);
    assert_eq!(server.number("SELECT count(*) FROM large"), 1_000_000);
    println!("a million rows: undo {seconds:.1} s, {mib} MiB");

    let other: Vec<_> = (0..RUNS).map(|_| restore(&world, &peer, &xid)).collect();
    println!("undo {own:.2?} s, pgBackRest {other:.2?} s");
    let (own, other) = (median(own), median(other));
    println!(
        "{size:.1} GB, 1,000 rows: undo {own:.2} s, {memory} MiB; pgBackRest {other:.2} s; ratio {:.1}",
        other / own
    );
    assert!(pgbench.exited().is_none(), "{}", pgbench.tail(20));
}

#[test]
#[ignore = "a benchmark"]
fn benchmark_undo_costs() {
    let world = Archiving::start("autovacuum = off");
    let server = &world.server;
    // The CPU time of the sessions that have ended, in clock ticks.
    let ticks = || {
        wait::pause_for(std::time::Duration::from_secs(1));
        let pid = fs::read_to_string(server.data().join("postmaster.pid")).unwrap();
        let stat = fs::read_to_string(format!("/proc/{}/stat", pid.lines().next().unwrap())).unwrap();
        stat.split(' ')
            .skip(15)
            .take(2)
            .map(|field| field.parse::<f64>().unwrap())
            .sum::<f64>()
    };
    let batches = "DO $$ BEGIN FOR n IN 0..4999 LOOP UPDATE accounts SET plan = 'free' WHERE id BETWEEN n * 20 + 1 AND n * 20 + 20; COMMIT;
        UPDATE accounts SET balance = balance + 1 WHERE id = 100001 + n % 100; COMMIT; END LOOP; END $$";
    let (mut results, mut memory) = (<[[Vec<f64>; 3]; 2]>::default(), 0);
    for _ in 0..RUNS {
        for (accident, [update, live, wall]) in
            ["UPDATE accounts SET plan = 'free' WHERE id <= 100000", batches]
                .into_iter()
                .zip(&mut results)
        {
            server.execute("DROP TABLE IF EXISTS accounts; CREATE TABLE accounts (id int PRIMARY KEY, name text, plan text, balance int, created timestamptz);
                INSERT INTO accounts SELECT n, md5(n::text), 'paid', n, now() FROM generate_series(1, 100100) n");
            server.execute("VACUUM ANALYZE accounts");
            let _ = world.cluster.backup(SOURCE).ok();
            let (now, before) = (server.query("SELECT to_json(now()) #>> '{}'"), ticks());
            server.execute(accident);
            update.push(ticks() - before);
            world.archive_all();
            let listed = world
                .cluster
                .ctl(["events", SOURCE, "--since", &now, "-o", "name"])
                .ok()
                .text();
            let (event, before) = (listed.trim(), ticks());
            let _ = world
                .cluster
                .ctl(["undo", SOURCE, event, "--into", &server.connection(), "--dry-run"])
                .ok();
            let (seconds, mib) = undo(&world, event);
            live.push(ticks() - before);
            wall.push(seconds);
            memory = memory.max(mib);
            assert_eq!(
                server.number("SELECT count(*) FROM accounts WHERE plan = 'paid'"),
                100_100
            );
        }
    }
    println!("{results:.1?}");
    let [[update, live, single], [.., batched]] = results.map(|series| series.map(median));
    println!(
        "CPU of the live server: {:.1} times the update's; 5,000 batches: {:.1} times one statement; {memory} MiB",
        live / update,
        batched / single
    );
}

#[test]
#[ignore = "a benchmark"]
fn benchmark_undo_of_a_dropped_column() {
    let rows = env::var("HOLDFAST_BENCH_ROWS").map_or(COLUMN_ROWS, |rows| rows.parse().unwrap());
    let world = load(|server| {
        server.execute(&format!(
            "CREATE TABLE users (id int, name text, phone text NOT NULL CHECK (phone LIKE '+%'));
             INSERT INTO users SELECT n, md5(n::text), '+' || n * 7919::int8 % 1000000007 FROM generate_series(1, {rows}) n;
             ALTER TABLE users ADD PRIMARY KEY (id); CREATE INDEX ON users (phone);
             CREATE TABLE finished (at timestamptz); CREATE TABLE delays (longest interval, queries int8)"
        ));
        server.execute("VACUUM ANALYZE users");
    });
    let server = &world.server;
    let original = server.query(USERS_STATE);
    let _ = world.cluster.backup(SOURCE).ok();
    let (event, _) = cause(&world, "ALTER TABLE users DROP phone");

    let readers = Vec::from_iter((0..READERS).map(|_| {
        let mut psql = server.client("psql");
        psql.env("PGAPPNAME", "reader").args(["-Xc", READER]);
        Process::start("reader", psql, None)
    }));
    wait::until("the readers to start", || {
        let active =
            "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'reader' AND state = 'active'";
        (server.number(active) == READERS).then_some(())
    });
    let cost = measure_undo(&world, &event, &[]);
    server.execute("INSERT INTO finished VALUES (now())");
    for reader in &readers {
        let status = wait::until("a reader to exit", || reader.exited());
        assert!(status.success(), "{}", reader.tail(20));
    }
    println!(
        "a dropped column of {rows} rows: undo {:.1} s; longest of {} reads {} s; holdfastctl {} MiB",
        cost.wall_s,
        server.query("SELECT sum(queries) FROM delays"),
        server.query("SELECT round(extract(epoch FROM max(longest)), 3) FROM delays"),
        cost.peak_rss["holdfastctl"] >> 20
    );
    assert_eq!(server.query(USERS_STATE), original);
}

/// Loads the data without WAL, which would otherwise be archived.
fn load(fill: impl FnOnce(&Server)) -> Archiving {
    let base = Server::base();
    let mut server = Server::init(base.path(), "main");
    server.configure("wal_level = minimal\nmax_wal_senders = 0\nmaintenance_work_mem = 1GB");
    server.start();
    fill(&server);
    server.stop();
    let settings = "wal_level = replica\nmax_wal_senders = 5\nautovacuum = off\nmaintenance_work_mem = 64MB";
    Archiving::start_on(Cluster::start(), base, server, settings, "")
}

fn fill_for_pgbench(server: &Server) {
    let scale = env::var("HOLDFAST_BENCH_SCALE").unwrap_or_else(|_| SCALE.into());
    let mut command = server.client("pgbench");
    command.args(["--initialize", "--quiet", "--init-steps=dtgp", "--scale", &scale]);
    let _ = Output::of(command).ok();
    for (name, rows) in [("small", 5000), ("large", 1_000_000)] {
        server.execute(&format!(
            "CREATE TABLE {name} AS SELECT id, md5(id::text) AS name, now() AS created FROM generate_series(1, {rows}) id;
             ALTER TABLE {name} ADD PRIMARY KEY (id)"
        ));
    }
    server.execute("VACUUM ANALYZE small, large");
}

/// Takes a backup with each tool. Afterwards both archive the WAL.
fn back_up(world: &Archiving) -> PgBackRest {
    let server = &world.server;
    let _ = world.cluster.backup(SOURCE).ok();
    world.archive_all();
    let peer = PgBackRest::configure(world.base.path(), server, "bench", "").unwrap();
    let file = world.path("bench.conf");
    let settings = fs::read_to_string(&file).unwrap();
    fs::write(
        file,
        PEER_SETTINGS
            .iter()
            .fold(settings, |text, (old, new)| text.replace(old, new)),
    )
    .unwrap();
    peer.create(server).unwrap();
    let (own, other) = (
        server.query("SHOW archive_command"),
        peer.command_line("archive-push %p"),
    );
    server.set("archive_command", &format!("{own} && {other}"));
    let _ = Output::of(peer.command(server, &["backup", "--type=full"])).ok();
    peer
}

/// Runs a statement, and returns the IDs of its event and of its transaction.
fn cause(world: &Archiving, accident: &str) -> (String, String) {
    let xid = world.server.query(&format!("{accident}; SELECT txid_current()"));
    world.archive_all();
    let events = world.cluster.ctl(["events", SOURCE, "-o", "json"]).ok().rows();
    (events.last().unwrap()["id"].as_str().unwrap().to_owned(), xid)
}

/// Returns the seconds, and the sum of the peak memory in MiB of the command and its children other than the server.
fn undo(world: &Archiving, event: &str) -> (f64, u64) {
    let cost = measure_undo(world, event, &["--again"]);
    (cost.wall_s, cost.peak_rss.values().sum::<u64>() >> 20)
}

/// Runs `undo`. The peak memory omits the scratch server.
fn measure_undo(world: &Archiving, event: &str, options: &[&str]) -> measure::Cost {
    let mut command = world.cluster.command(&world.cluster.binaries().ctl());
    command.args([
        "undo",
        SOURCE,
        event,
        "--into",
        &world.server.connection(),
        "--yes",
    ]);
    command.args(options);
    rustix::fs::sync();
    let mut cost = measure::run("undo", command, &[]).unwrap();
    // The other names belong to children that were sampled before they started their programs.
    cost.peak_rss
        .retain(|name, _| ["holdfastctl", "psql", "pg_dump", "pg_restore"].contains(&name.as_str()));
    println!("{:?}", cost.peak_rss);
    cost
}

/// Returns the seconds until a restored server has recovered to just before the transaction, and answers a query.
fn restore(world: &Archiving, peer: &PgBackRest, xid: &str) -> f64 {
    let dir = world.path("restored");
    let mut copy = Server::at(&dir, &world.path("restored.socket"));
    let (path, target) = (format!("--pg1-path={}", dir.display()), format!("--target={xid}"));
    let restore = [
        "restore",
        "--archive-mode=off",
        &path,
        "--type=xid",
        &target,
        "--target-exclusive",
        "--target-action=promote",
    ];
    rustix::fs::sync();
    let started = Instant::now();
    let _ = Output::of(peer.command(&world.server, &restore)).ok();
    copy.start();
    wait::until("the promotion", || {
        (copy.query("SELECT pg_is_in_recovery()") == "f").then_some(())
    });
    assert_eq!(copy.number("SELECT count(*) FROM small"), 5000);
    let seconds = started.elapsed().as_secs_f64();
    copy.stop_with("immediate");
    fs::remove_dir_all(&dir).unwrap();
    seconds
}
