//! Kills `undo`, its psql or its backend. The database is then wholly undone or unchanged, and the command can be repeated.

use super::{DATABASE, Shop, url_of};
use holdfast_integration::{
    harness::{Output, Process, Server, archiving::SOURCE, stdout_of},
    seed, wait,
};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

const SETUP: &str = "
    CREATE TABLE regions AS SELECT generate_series(0, 9) id; ALTER TABLE regions ADD PRIMARY KEY (id);
    CREATE TABLE customers (id serial PRIMARY KEY, region int REFERENCES regions, name text);
    CREATE TABLE orders (id int PRIMARY KEY, customer int REFERENCES customers ON DELETE CASCADE, total int);
    CREATE TABLE notes (id int PRIMARY KEY, body text);
    INSERT INTO customers (region, name) SELECT n % 10, 'customer ' || n FROM generate_series(1, 300) n;
    INSERT INTO orders SELECT n, n % 300 + 1, n FROM generate_series(1, 900) n;
    INSERT INTO notes SELECT n, 'note ' || n FROM generate_series(1, 100) n";
const ACCIDENT: &str = "DELETE FROM customers WHERE id > 100; UPDATE orders SET total = 0";
const TABLES: &str = "
    SELECT c.relname, query_to_xml(format('SELECT count(*), sum(hashtext(t::text)) FROM %s t', c.oid::regclass), true, true, '')
    FROM pg_class c WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace ORDER BY 1";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Victim {
    Command,
    Psql,
    /// A backend of the live server or, before the live transaction, of the scratch server.
    Backend,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Point {
    /// The command has been seen to start this many psql processes. If it starts fewer, this is `RowLock`.
    Sessions(usize),
    /// The transaction waits for a row that it must update.
    RowLock,
    /// It has written the rows, and waits to check a foreign key.
    ForeignKey,
    /// It has committed, and the server has not acknowledged that.
    Commit,
}

#[test]
fn a_killed_undo_changes_everything_or_nothing() {
    use {Point::*, Victim::*};
    let mut rounds = vec![(Command, Sessions(3)), (Psql, Commit), (Backend, ForeignKey)];
    let victims = [Command, Psql, Backend];
    let points = [1, 2, 3, 4, 5, 6, 8]
        .map(Sessions)
        .into_iter()
        .chain([RowLock, ForeignKey, Commit]);
    if seed::long() {
        rounds = points
            .flat_map(|point| victims.map(|victim| (victim, point)))
            .collect();
    } else if seed::every_phase() {
        let other_points = points.filter(|point| !matches!(point, Sessions(3) | Commit | ForeignKey));
        let first = seed::Rng::new(seed::of_run("undo_kills")).index(victims.len());
        rounds.extend(victims.into_iter().cycle().skip(first).zip(other_points));
    }
    let shop = Shop::start(SETUP);
    // Each round needs a database, and every database makes each undo slower.
    for batch in rounds.chunks(3) {
        run_rounds(&shop, batch);
    }
}

fn run_rounds(shop: &Shop, rounds: &[(Victim, Point)]) {
    let server = &shop.world.server;
    Server::make_dir(&scratch_dir(server));
    let intact = shop.sql(TABLES);
    for index in 0..rounds.len() {
        server.execute(&format!("DROP DATABASE IF EXISTS round{index} WITH (FORCE)"));
        server.execute(&format!(
            "CREATE DATABASE round{index} TEMPLATE {DATABASE} STRATEGY file_copy"
        ));
    }
    shop.backup();
    let now = server.query("SELECT to_json(now()) #>> '{}'");
    for index in 0..rounds.len() {
        let drop = if index % 2 == 0 { "" } else { "DROP TABLE notes" };
        server.query_in(&format!("round{index}"), &format!("{ACCIDENT}; {drop}"));
    }
    let events = shop.events(&["--since", &now, "--threshold", "100"]);
    assert_eq!(events.len(), rounds.len());
    for (index, &(victim, point)) in rounds.iter().enumerate() {
        let (database, event) = (format!("round{index}"), events[index]["id"].as_str().unwrap());
        let damaged = server.query_in(&database, TABLES);
        assert_ne!(damaged, intact);
        let undo = || {
            let cluster = &shop.world.cluster;
            let mut command = cluster.command(&cluster.binaries().ctl());
            command.args(["undo", SOURCE, event, "--into", &url_of(server, &database)]);
            command
                .args(["--yes", "--lock-timeout", "10m"])
                .env("TMPDIR", scratch_dir(server));
            command
        };
        let has_succeeded = kill(server, &database, undo(), victim, point);
        let state = server.query_in(&database, TABLES);
        let round = format!("{victim:?} at {point:?}");
        println!(
            "{round}: {}",
            if state == intact { "undone" } else { "not undone" }
        );
        assert!(state == intact || state == damaged, "{round}: {state}");
        assert!(state == intact || !has_succeeded, "{round}: success was reported");
        let _ = Output::of(undo()).ok();
        clean_up(server);
        assert_eq!(server.query_in(&database, TABLES), intact, "{round}");
    }
}

/// Stops the scratch server of a killed command and removes its mount.
fn clean_up(server: &Server) {
    wait::until("the scratch server to exit", || {
        let remaining = processes(|pid, _| is_scratch_process(server, pid));
        for pid in &remaining {
            let _ = kill_process(Pid::from_raw(*pid as i32).unwrap(), Signal::QUIT);
        }
        remaining.is_empty().then_some(())
    });
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    for dir in mounts.lines().filter_map(|line| line.split(' ').nth(1)) {
        if Path::new(dir).starts_with(scratch_dir(server)) {
            let program = if rustix::process::geteuid().is_root() {
                ["umount", "-l"]
            } else {
                ["fusermount3", "-uz"]
            };
            stdout_of(std::process::Command::new(program[0]).args([program[1], dir]));
        }
    }
}

/// The temporary directory of the commands.
fn scratch_dir(server: &Server) -> PathBuf {
    server.data().with_file_name("tmp")
}

/// The scratch server is a daemon, so it is identified by its working directory.
fn is_scratch_process(server: &Server, pid: u32) -> bool {
    fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|dir| dir.starts_with(scratch_dir(server)))
}

/// Runs the command, kills the victim, and waits until the database has no sessions. Returns whether the command succeeded.
fn kill(
    server: &Server,
    database: &str,
    command: std::process::Command,
    victim: Victim,
    point: Point,
) -> bool {
    // A lock or an absent synchronous standby stops the transaction, so it cannot finish before the kill.
    let (lock, wait_event) = match point {
        Point::Sessions(_) | Point::RowLock => (
            "SELECT FROM orders WHERE id = 50 FOR UPDATE",
            "wait_event_type = 'Lock'",
        ),
        Point::ForeignKey => (
            "SELECT FROM regions WHERE id = 5 FOR UPDATE",
            "wait_event_type = 'Lock'",
        ),
        Point::Commit => ("SELECT 1", "wait_event = 'SyncRep'"),
    };
    let _holder = server.hold(database, lock);
    server.wait_for_session("application_name = 'held' AND wait_event = 'PgSleep'");
    if point == Point::Commit {
        server.set("synchronous_standby_names", "absent");
    }
    let checkpointer = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'";
    let before_crash = server.query(checkpointer);
    let undo = Process::start("undo", command, None);
    let blocked =
        format!("SELECT min(pid) FROM pg_stat_activity WHERE datname = '{database}' AND {wait_event}");
    let mut sessions = BTreeSet::new();
    let pid = wait::until("the point of the kill", || {
        assert!(undo.exited().is_none(), "{}", undo.tail(20));
        let psql = processes(|pid, command| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            command.split('\0').next().unwrap().ends_with("psql")
                && status.contains(&format!("PPid:\t{}\n", undo.pid()))
        });
        sessions.extend(psql.iter().copied());
        let is_early = matches!(point, Point::Sessions(count) if sessions.len() >= count);
        let backend = if is_early {
            None
        } else {
            server.query(&blocked).parse::<u32>().ok()
        };
        if !is_early && backend.is_none() {
            return None;
        }
        match victim {
            Victim::Command => Some(undo.pid()),
            Victim::Psql => psql.last().copied(),
            Victim::Backend => {
                let scratch =
                    processes(|pid, command| is_scratch_process(server, pid) && command.contains("[local]"));
                let live = || server.query(&blocked).parse().ok();
                scratch
                    .last()
                    .copied()
                    .filter(|_| backend.is_none())
                    .or_else(live)
            }
        }
    });
    let is_live_backend = fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|dir| dir == server.data());
    // A process that belongs to an early point may have exited already.
    let _ = kill_process(Pid::from_raw(pid as i32).unwrap(), Signal::KILL);
    if is_live_backend {
        wait::until("the server to restart", || {
            let mut psql = server.client("psql");
            psql.args(["-XAtc", checkpointer]);
            let output = Output::of(psql);
            (output.code == 0 && output.text().trim() != before_crash).then_some(())
        });
    }
    if point == Point::Commit {
        server.set("synchronous_standby_names", "");
    }
    server.end_held_sessions();
    let status = wait::until("the command to exit", || undo.exited());
    let sessions = format!("SELECT count(*) FROM pg_stat_activity WHERE datname = '{database}'");
    wait::until("the end of the transaction", || {
        (server.number(&sessions) == 0).then_some(())
    });
    status.success()
}

/// The processes whose ID and command line `is_wanted` accepts.
fn processes(is_wanted: impl Fn(u32, &str) -> bool) -> Vec<u32> {
    let entries = fs::read_dir("/proc").unwrap().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| {
        is_wanted(
            *pid,
            &fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default(),
        )
    })
    .collect()
}
