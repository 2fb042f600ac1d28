//! Tests that a server neither waits for Holdfast nor counts it as a standby, and that a recovery does wait.
//!
//! Without these guarantees, each operation would outlast the timeout of the harness.

use crate::postgres::continuous::Protected;
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Output, Process, Server, TcpProxy,
        archiving::{AGENT, SOURCE},
        exit_code::{FAILURE, WAL_FATAL},
        streaming::SLOT,
    },
    wait,
};
use std::fs;

const SYNC_NAMES: &str = "synchronous_standby_names";
const WAITING_COMMITS: &str = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";

#[derive(Debug, Clone, Copy)]
enum Outage {
    ControllerFrozen,
    AgentFrozen,
    ControllerDown,
    AgentDown,
}

impl Outage {
    const ALL: [Self; 4] = [
        Self::ControllerFrozen,
        Self::AgentFrozen,
        Self::ControllerDown,
        Self::AgentDown,
    ];

    fn begin(self, cluster: &mut Cluster) {
        match self {
            Self::ControllerFrozen => cluster.controller().suspend(),
            Self::AgentFrozen => cluster.agent_process(AGENT).suspend(),
            Self::ControllerDown => cluster.kill_controller(),
            Self::AgentDown => cluster.kill_agent(AGENT),
        }
    }

    fn end(self, cluster: &mut Cluster) {
        match self {
            Self::ControllerFrozen => cluster.controller().resume(),
            Self::AgentFrozen => cluster.agent_process(AGENT).resume(),
            Self::ControllerDown => cluster.start_controller(None),
            Self::AgentDown => cluster.start_agent(AGENT, None),
        }
        cluster.wait_ready();
        cluster.wait_connected(AGENT);
    }
}

fn start_archiving() -> Archiving {
    let base = Server::base();
    let server = Server::init_small(base.path(), "main");
    let fixture = Archiving::start_on(Cluster::start(), base, server, "wal_sender_timeout = 0", "");
    fixture.server.execute("CREATE TABLE t (word text)");
    fixture
}

/// Creates a standby that fetches WAL with these options, without starting it.
fn fetching_standby(fixture: &Archiving, name: &str, options: &str) -> Server {
    let standby = fixture.server.standby(fixture.base.path(), name);
    standby.configure(&format!(
        "archive_mode = off\nrestore_command = '{} wal fetch {options} --source main --socket {} %f %p'",
        fixture.path("holdfast-agent").display(),
        fixture.path("agent.sock").display()
    ));
    standby
}

fn wait_for(server: &Server, condition: &str) {
    wait::until(condition, || {
        (server.query(&format!("SELECT {condition}")) == "t").then_some(())
    });
}

/// Finishes the current segment without a commit, and returns its name.
fn switch_segment(server: &Server) -> String {
    server.execute("SELECT pg_create_restore_point('filler')");
    server.query("SELECT pg_walfile_name(pg_switch_wal())")
}

fn start_waiting_commit(server: &Server) -> Process {
    let mut command = server.client("psql");
    command.args(["-Xc", "CREATE TABLE waiting ()"]);
    let commit = Process::start("psql", command, None);
    server.wait_for_session("wait_event = 'SyncRep'");
    commit
}

fn slot_has_reached(position: &str) -> String {
    format!("restart_lsn >= '{position}' FROM pg_replication_slots WHERE slot_name = '{SLOT}'")
}

#[test]
fn an_asynchronous_agent_advances_its_slot_without_counting_as_a_standby() {
    let settings = "autovacuum = off\nwal_keep_size = '64MB'\nmax_slot_wal_keep_size = '100MB'";
    let fixture = Archiving::start_streaming(Cluster::start(), "async", settings);
    let server = &fixture.server;
    let mut standby = server.standby(fixture.base.path(), "standby");
    server.set(SYNC_NAMES, "*");
    let commit = start_waiting_commit(server);
    for names in ["ANY 1 (*)", SLOT, "*"] {
        server.set(SYNC_NAMES, names);
        switch_segment(server);
        wait_for(server, &slot_has_reached(&server.query("SELECT pg_switch_wal()")));
        assert_eq!(server.query(WAITING_COMMITS), "1", "{names}");
    }

    // The agent connected first, so it would have priority over the standby.
    standby.start();
    assert!(wait::until("the commit", || commit.exited()).success());

    fixture.cluster.controller().suspend();
    server.execute("CREATE TABLE unstored ()");
    let unstored = slot_has_reached(&server.query("SELECT pg_current_wal_flush_lsn()"));
    switch_segment(server);
    wait_for(
        server,
        &format!("NOT EXISTS (SELECT FROM pg_stat_replication WHERE application_name = '{SLOT}')"),
    );
    assert_eq!(server.query(&format!("SELECT {unstored}")), "f");
    fixture.cluster.controller().resume();
    wait_for(server, &unstored);

    server.set("max_slot_wal_keep_size", "-1");
    wait_for(server, "temporary FROM pg_replication_slots");
}

#[test]
fn starts_promotions_and_shutdowns_complete_during_every_outage() {
    let mut fixture = start_archiving();
    fixture.set_streaming("async", "");
    let _ = fixture.cluster.backup(SOURCE).ok();
    for (outage, options) in Outage::ALL.into_iter().zip(["--standby", "", "", "--standby"]) {
        let mut standby = fetching_standby(&fixture, &format!("{outage:?}"), options);
        fixture.wait_streamed();
        outage.begin(&mut fixture.cluster);
        standby.start();
        fixture
            .server
            .execute(&format!("INSERT INTO t VALUES ('{outage:?}')"));
        wait_for(
            &standby,
            &format!("count(*) = 1 FROM t WHERE word = '{outage:?}'"),
        );
        fixture.server.stop_with("fast");
        assert_eq!(standby.query("SELECT pg_promote()"), "t", "{outage:?}");
        standby.stop();
        outage.end(&mut fixture.cluster);
        fixture.server.start();
    }
    fixture.wait_streamed();
    let (copy, _) = fixture.restore_and_start("copy", &["restore", SOURCE]);
    assert_eq!(copy.number("SELECT count(*) FROM t"), 4);
}

#[test]
fn a_recovery_with_the_command_of_a_standby_does_not_end_early() {
    let mut fixture = start_archiving();
    let mut copy = fetching_standby(&fixture, "copy", "--standby --fetch-timeout 1");
    rustix::fs::rename(
        copy.data().join("standby.signal"),
        copy.data().join("recovery.signal"),
    )
    .unwrap();
    fixture.server.execute("INSERT INTO t VALUES ('last')");
    fixture.archive_all();
    Outage::ControllerDown.begin(&mut fixture.cluster);
    let log = copy.fails_to_start();
    assert!(log.contains("could not restore file"), "{log}");
    Outage::ControllerDown.end(&mut fixture.cluster);
    copy.start();
    wait_for(&copy, "NOT pg_is_in_recovery()");
    assert_eq!(copy.query("SELECT word FROM t"), "last");
}

#[test]
fn the_commands_of_a_rewind_work_in_any_directory_and_do_not_wait() {
    let mut fixture = start_archiving();
    fixture.server.set("archive_command", "false");
    let name = switch_segment(&fixture.server);
    fixture.server.stop_with("immediate");
    let path = fixture.server.data().join("pg_wal").join(&name);
    let run = |fixture: &Archiving, args: &[&str]| {
        let mut command = fixture.agent_command(args);
        command.arg(&path).current_dir("/");
        Output::of(command)
    };
    let _ = run(&fixture, &["wal", "push"]).ok();
    let original = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    let _ = run(&fixture, &["wal", "fetch", &name]).ok();
    assert!(fs::read(&path).unwrap() == original);
    for outage in Outage::ALL {
        outage.begin(&mut fixture.cluster);
        let _ = run(&fixture, &["wal", "push"]).expect_code(FAILURE);
        let _ = run(&fixture, &["wal", "fetch", &name]).expect_code(WAL_FATAL);
        outage.end(&mut fixture.cluster);
        // The stalled fetch continues in the background, and its file would be delivered during the next outage.
        fs::remove_file(&path).unwrap();
        wait::until("the fetch to succeed", || {
            (run(&fixture, &["wal", "fetch", &name]).code == 0).then_some(())
        });
        assert!(fs::read(&path).unwrap() == original);
    }
}

#[test]
fn a_standby_receives_a_segment_over_a_slow_link() {
    let mut fixture = start_archiving();
    switch_segment(&fixture.server);
    fixture
        .server
        .execute("INSERT INTO t SELECT md5(i::text) FROM generate_series(1, 8000) i");
    let name = switch_segment(&fixture.server);
    fixture.wait_archived(&name);
    let link = TcpProxy::to(fixture.cluster.address(), 40 << 10);
    fixture.cluster.set_controller_address(AGENT, link.address());
    fixture.reconfigure(|text| text);
    let to = fixture.path("fetched");
    wait::until("the segment", || {
        (fixture
            .agent(&["wal", "fetch", "--standby", &name, to.to_str().unwrap()])
            .code
            == 0)
            .then_some(())
    });
    assert!(fs::read(to).unwrap() == fs::read(fixture.server.data().join("pg_wal").join(name)).unwrap());
}

#[test]
fn a_logical_stream_releases_no_commit_and_blocks_no_shutdown() {
    let mut world = Protected::start("CREATE TABLE t (id int PRIMARY KEY)");
    let confirmed = |end: &str| format!("bool_or(confirmed_flush_lsn >= '{end}') FROM pg_replication_slots");
    world.db.set(SYNC_NAMES, "absent");
    let commit = start_waiting_commit(&world.db);
    let end = world.db.query("SELECT pg_current_wal_flush_lsn()");
    wait_for(
        &world.db,
        &format!("bool_or(sent_lsn > '{end}'::pg_lsn + 2000) FROM pg_stat_replication"),
    );
    assert_eq!(world.db.query(&format!("SELECT {}", confirmed(&end))), "f");
    world.db.set(SYNC_NAMES, "");
    assert!(wait::until("the commit", || commit.exited()).success());
    wait_for(&world.db, &confirmed(&end));

    world.db.stop_with("smart");
    world.db.start();
    world.wait_protected();
    world.cluster.agent_process(AGENT).suspend();
    world.db.stop_with("fast");
}

#[test]
fn a_standby_that_starts_during_an_outage_does_not_replay_past_a_fork() {
    let mut fixture = start_archiving();
    let mut follower = fetching_standby(&fixture, "follower", "");
    follower.set_option("primary_conninfo=");
    follower.set_option("wal_retrieve_retry_interval=10s");
    let mut promoted = fixture.server.standby(fixture.base.path(), "promoted");
    fixture.reconfigure(|text| text.replace("allow = [", &format!("allow = [{:?}, ", promoted.data())));
    promoted.set_option("primary_conninfo=");
    promoted.start();
    let archive_word = |server: &Server, word: &str| {
        server.execute(&format!("INSERT INTO t VALUES ('{word}')"));
        let segment = switch_segment(server);
        wait_for(
            server,
            &format!("last_archived_wal >= '{segment}' FROM pg_stat_archiver"),
        );
    };
    archive_word(&fixture.server, "abandoned");
    fixture.server.kill();
    promoted.execute("SELECT pg_promote()");
    archive_word(&promoted, "new");

    Outage::AgentDown.begin(&mut fixture.cluster);
    follower.start();
    Outage::AgentDown.end(&mut fixture.cluster);
    wait_for(&follower, "count(*) > 0 FROM t");
    assert_eq!(follower.query("SELECT word FROM t"), "new");
}
