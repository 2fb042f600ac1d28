//! Tests that synchronous commits resume after every kind of interruption, even though the application occupies all
//! ordinary connections.

use super::{CREATE_TABLE, SYNC_NAMES_SETTING, wait_for};
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Output, Process, Server,
        archiving::{AGENT, SOURCE},
        streaming::SLOT,
    },
    seed, wait,
};
use std::{
    fs,
    time::{Duration, Instant},
};

/// Three of the ten connections are reserved for superusers.
const SETTINGS: &str =
    "max_connections = 10\nautovacuum = off\nwal_keep_size = '256MB'\nmax_slot_wal_keep_size = '512MB'";
const ORDINARY_CONNECTIONS: usize = 7;
const CLIENTS: usize = 12;
const COUNT: &str = "SELECT count(*) FROM t";
/// The workload fills a WAL segment every few seconds, so that some interruptions hit an upload.
const SCRIPT: &str = "INSERT INTO t SELECT repeat('-', 1900);";

#[derive(Debug, Clone, Copy)]
enum Interruption {
    Restart,
    Upgrade,
    ControllerOutage,
    /// The agent is killed, and its slot is dropped.
    LostSlot,
}

#[test]
fn commits_resume_without_a_free_connection() {
    let mut fixture = Archiving::start_streaming(Cluster::start(), "sync", SETTINGS);
    fixture.server.execute(&format!(
        "{CREATE_TABLE}; CREATE ROLE app LOGIN; GRANT INSERT ON t TO app; \
         CREATE ROLE holdfast LOGIN REPLICATION IN ROLE pg_read_all_settings"
    ));
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.server.set(SYNC_NAMES_SETTING, SLOT);
    fixture.cluster.kill_agent(AGENT);
    let config = &fixture.cluster.agent(AGENT).config;
    let text = fs::read_to_string(config).unwrap();
    fs::write(config, text.replace("user=postgres", "user=holdfast")).unwrap();
    fs::write(fixture.path("insert.sql"), SCRIPT).unwrap();
    let mut agent = start_agent(&fixture);
    let mut clients = Vec::new();

    let rounds = seed::count(1, 10);
    for (interruption, rounds) in [
        (Interruption::Restart, rounds),
        (Interruption::Upgrade, rounds),
        (Interruption::ControllerOutage, rounds),
        (Interruption::LostSlot, 1),
    ] {
        let mut pauses = Vec::new();
        for _ in 0..rounds {
            fill_connections(&fixture, &mut clients);
            wait_for_commits(&fixture.server, fixture.server.number(COUNT));
            interrupt(&mut fixture, &agent, interruption);
            let waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
            wait_for(
                &fixture.server,
                &format!("count(*) = {ORDINARY_CONNECTIONS} {waiting}"),
            );
            let (before, restarted_at) = (fixture.server.number(COUNT), Instant::now());
            match interruption {
                Interruption::ControllerOutage => fixture.cluster.start_controller(None),
                _ => agent = start_agent(&fixture),
            }
            wait_for_commits(&fixture.server, before);
            pauses.push(restarted_at.elapsed());
        }
        let longest = pauses.iter().max().unwrap();
        println!(
            "{interruption:?}: commits resumed at most {longest:.1?} after the process was started: {pauses:.1?}"
        );
    }

    clients.iter().for_each(Process::kill);
    wait_for(
        &fixture.server,
        "count(*) = 0 FROM pg_stat_activity WHERE usename = 'app'",
    );
    let (copy, _) = fixture.restore_and_start("copy", &["restore", SOURCE]);
    assert_eq!(copy.number(COUNT), fixture.server.number(COUNT));
}

/// Runs the installed copy of the program, which an upgrade replaces.
fn start_agent(fixture: &Archiving) -> Process {
    let mut command = fixture.cluster.command(&fixture.path("holdfast-agent"));
    command
        .args(["run", "--config"])
        .arg(&fixture.cluster.agent(AGENT).config);
    Process::start(AGENT, command, None)
}

/// Starts clients until they occupy all ordinary connections. pgbench exits if the server refuses a connection, so each
/// client is a separate process that is restarted.
fn fill_connections(fixture: &Archiving, clients: &mut Vec<Process>) {
    wait::until("the application to occupy all connections", || {
        clients.retain(|client| client.exited().is_none());
        clients.resize_with(CLIENTS, || {
            let mut pgbench = fixture.server.client("pgbench");
            pgbench.args([
                "--no-vacuum",
                "--username=app",
                "--rate=20",
                "--time=3600",
                "--file",
            ]);
            pgbench.arg(fixture.path("insert.sql"));
            Process::start("pgbench", pgbench, None)
        });
        // Until it is refused, a client can also hold one of the reserved connections, which the query needs.
        wait::until("the surplus clients to be refused", || {
            let running = clients.iter().filter(|client| client.exited().is_none());
            (running.count() <= ORDINARY_CONNECTIONS).then_some(())
        });
        let busy = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app' AND query LIKE 'INSERT%'";
        // The query can still be refused, because a session exits after its client.
        let mut psql = fixture.server.client("psql");
        psql.args(["-XAtc", busy]);
        (Output::of(psql).text().trim().parse::<usize>() == Ok(ORDINARY_CONNECTIONS)).then_some(())
    });
}

/// Waits until a transaction commits that started after the table had `before` visible rows. Each connection may have
/// had one commit waiting for the agent, so the count must grow by more than that.
fn wait_for_commits(server: &Server, before: i64) {
    wait_for(
        server,
        &format!("count(*) > {before} + {ORDINARY_CONNECTIONS} FROM t"),
    );
}

fn interrupt(fixture: &mut Archiving, agent: &Process, interruption: Interruption) {
    match interruption {
        Interruption::Restart => assert!(agent.terminate().success()),
        Interruption::Upgrade => {
            // Upgrade as a package does: replace the running program's file, then restart the service.
            fs::copy(fixture.cluster.binaries().agent(), fixture.path("new")).unwrap();
            rustix::fs::rename(fixture.path("new"), fixture.path("holdfast-agent")).unwrap();
            assert!(agent.terminate().success());
        }
        Interruption::ControllerOutage => {
            fixture.cluster.stop_controller();
            if seed::long() {
                wait::pause_for(Duration::from_secs(30));
            }
            // Wait until the agent has dropped its replication connection, so that it needs a new one.
            wait_for(&fixture.server, "NOT active FROM pg_replication_slots");
        }
        Interruption::LostSlot => {
            agent.kill();
            wait_for(&fixture.server, "NOT active FROM pg_replication_slots");
            fixture
                .server
                .execute(&format!("SELECT pg_drop_replication_slot('{SLOT}')"));
        }
    }
}
