//! WAL streaming as the server sees it: what is confirmed and when, lost slots, failovers, and servers with another history.

mod full_server;
mod promotion;

use holdfast_integration::{
    harness::{
        Archiving, Cluster, Output, Process, Server,
        archiving::{AGENT, SOURCE},
        streaming::SLOT,
    },
    wait,
};
use rustix::process::{Pid, Signal, kill_process};
use std::{fs, os::unix::fs::MetadataExt as _, process::Command};

const NAMES: &str = "synchronous_standby_names";
const TRUST: &str = "local all postgres trust\nlocal replication postgres trust\n";
const TABLE: &str = "CREATE TABLE t (word text)";

fn write(server: &Server, word: &str) {
    server.execute(&format!("INSERT INTO t VALUES ('{word}')"));
}

/// The words in a restored copy.
fn restored(world: &Archiving, name: &str, options: &[&str]) -> String {
    let (copy, _) = world.started_copy(name, &[&["restore", SOURCE], options].concat());
    copy.query("SELECT string_agg(word, '' ORDER BY word) FROM t")
}

/// Ends the current segment, and returns its name.
fn end_segment(server: &Server) -> String {
    server.execute("SELECT pg_create_restore_point('filler')");
    server.query("SELECT pg_walfile_name(pg_switch_wal())")
}

/// Stops the server at once. Unlike a clean shutdown, this does not finish the segment.
fn crash(server: &mut Server) {
    let path = server.data().join("postmaster.pid");
    let text = fs::read_to_string(&path).unwrap();
    let pid = Pid::from_raw(text.lines().next().unwrap().parse().unwrap()).unwrap();
    kill_process(pid, Signal::QUIT).unwrap();
    wait::until("the server to stop", || (!path.exists()).then_some(()));
    server.kill();
}

fn status(world: &Archiving) -> String {
    world.cluster.ctl(["status", "-o", "json"]).text()
}

fn wait_for_status(world: &Archiving, text: &str) {
    let found = wait::poll(wait::PATIENCE, || status(world).contains(text).then_some(()));
    assert!(
        found.is_some(),
        "status does not report {text:?}:\n{}",
        status(world)
    );
}

fn wait_for_log(world: &Archiving, text: &str) {
    let agent = world.cluster.agent_process(AGENT);
    let found = agent.wait_for_line(0, wait::PATIENCE, |line| line.contains(text));
    assert!(found.is_some(), "{text:?} was not logged:\n{}", agent.tail(20));
}

/// The findings of `check`, except for this machine's free space.
fn findings(world: &Archiving) -> Vec<(String, String)> {
    let checked = world.cluster.ctl(["check", SOURCE, "-o", "json"]).json();
    let text = |finding: &serde_json::Value, key: &str| finding[key].as_str().unwrap().to_owned();
    let all = checked["findings"].as_array().unwrap().iter();
    all.map(|finding| (text(finding, "what"), text(finding, "fix")))
        .filter(|(what, _)| what != "pg_wal")
        .collect()
}

fn subjects(world: &Archiving) -> Vec<String> {
    findings(world).into_iter().map(|(what, _)| what).collect()
}

fn wait_for(server: &Server, condition: &str) {
    wait::until(condition, || {
        (server.query(&format!("SELECT {condition}")) == "t").then_some(())
    });
}

fn wait_for_no_slot(server: &Server) {
    wait_for(
        server,
        &format!("NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = '{SLOT}')"),
    );
}

fn set_hba(server: &Server, lines: &str) {
    fs::write(server.data().join("pg_hba.conf"), lines).unwrap();
    let before = server.query("SELECT pg_conf_load_time()");
    server.execute("SELECT pg_reload_conf()");
    wait_for(server, &format!("pg_conf_load_time() > '{before}'"));
}

fn stop_streaming(world: &Archiving) {
    world.cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true}}\n"
    ));
}

fn assert_nothing_confirmed(server: &Server) {
    let confirming = format!(
        "SELECT count(*) FROM pg_stat_replication WHERE application_name = '{SLOT}' AND flush_lsn IS NOT NULL"
    );
    assert_eq!(server.number(&confirming), 0);
}

#[test]
fn a_server_without_archive_command_is_streamed_until_that_is_turned_off() {
    let mut world = Archiving::start_streaming(Cluster::start(), "async", "wal_keep_size = '64MB'");
    let server = &world.server;
    let found = findings(&world);
    assert!(
        found.len() == 1 && found[0].0 == "max_slot_wal_keep_size",
        "{found:?}"
    );
    found[0].1.lines().for_each(|statement| server.execute(statement));

    // The documented role, with SCRAM and at first without a line for replication.
    server.set("max_slot_wal_keep_size", "100MB");
    server.execute(
        "CREATE ROLE holdfast LOGIN REPLICATION PASSWORD 'secret'; GRANT pg_read_all_settings TO holdfast; \
         GRANT EXECUTE ON FUNCTION pg_backup_start(text, boolean), pg_backup_stop(boolean) TO holdfast",
    );
    let hba = format!("{TRUST}local all holdfast scram-sha-256\n");
    set_hba(server, &hba);
    let password = world.path("password");
    fs::write(&password, "secret\n").unwrap();
    world.reconfigure(|text| {
        let section = format!("[postgres.main]\npassword_file = {password:?}");
        text.replace("user=postgres", "user=holdfast")
            .replace("[postgres.main]", &section)
    });
    let server = &world.server;
    assert_eq!(subjects(&world), ["replication connection"]);
    set_hba(
        server,
        &format!("{hba}local replication holdfast scram-sha-256\n"),
    );
    server.set(NAMES, "*");
    assert_eq!(subjects(&world), [NAMES]);
    server.set(NAMES, "");
    assert_eq!(findings(&world), []);

    server.execute(TABLE);
    let _ = world.cluster.backup(SOURCE).ok();
    write(server, "a");
    world.wait_streamed();
    let first = server.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
    server.execute("CREATE TABLE filler AS SELECT md5(i::text) FROM generate_series(1, 40000) i");
    let switched = end_segment(server);
    write(server, "b");
    world.wait_streamed();
    for name in [first, switched] {
        let fetched = world.path(&name);
        let _ = world
            .agent(&["wal", "fetch", &name, fetched.to_str().unwrap()])
            .ok();
        let original = fs::read(server.data().join("pg_wal").join(&name)).unwrap();
        assert!(fs::read(fetched).unwrap() == original, "{name} differs");
    }
    assert_eq!(restored(&world, "copy", &[]), "ab");

    // A trial restore in the server's place is not streamed, so the original can return.
    let (data, aside) = (server.data().to_owned(), world.path("original"));
    world.server.stop();
    rustix::fs::rename(&data, &aside).unwrap();
    let _ = world.cluster.restore(SOURCE, &data).ok();
    world.server.start();
    wait_for_status(&world, "the server is a restored copy");
    assert_eq!(
        world.server.number("SELECT count(*) FROM pg_replication_slots"),
        0
    );
    world.server.stop();
    fs::remove_dir_all(&data).unwrap();
    rustix::fs::rename(&aside, &data).unwrap();
    world.server.start();
    write(&world.server, "c");
    world.wait_streamed();
    assert!(!world.kept().iter().any(|name| name.ends_with(".history")));

    stop_streaming(&world);
    wait_for_no_slot(&world.server);
}

#[test]
fn synchronous_commits_wait_for_the_controller_but_a_shutdown_does_not() {
    let settings = "max_slot_wal_keep_size = '100MB'\nwal_sender_timeout = 0\nautovacuum = off";
    let mut world = Archiving::start_streaming(Cluster::start(), "sync", settings);
    let server = &world.server;
    wait_for_status(&world, "commits do not wait for the agent");
    let found = findings(&world);
    assert!(found.len() == 1 && found[0].0 == NAMES, "{found:?}");
    found[0].1.lines().for_each(|statement| server.execute(statement));
    wait_for(
        server,
        "EXISTS (SELECT FROM pg_stat_replication WHERE sync_state = 'sync')",
    );
    assert_eq!(findings(&world), []);
    server.execute(TABLE);
    server.execute("SET synchronous_commit = remote_apply; INSERT INTO t VALUES ('a')");
    server.execute("ALTER DATABASE template1 SET synchronous_commit = off");
    assert_eq!(subjects(&world), ["synchronous_commit"]);
    server.execute("ALTER DATABASE template1 RESET synchronous_commit");
    let _ = world.cluster.backup(SOURCE).ok();
    world.wait_streamed();

    world.cluster.controller().suspend();
    let before = server.query("SELECT pg_current_wal_insert_lsn()");
    server.execute("SET synchronous_commit = local; INSERT INTO t VALUES ('b')");
    // Without a timeout of its own, the server waits until the agent confirms or disconnects.
    world.server.stop();
    world.server.start();
    let mut insert = world.server.client("psql");
    insert.args(["-Xc", "INSERT INTO t VALUES ('c')"]);
    let insert = Process::start("psql", insert, None);
    world.server.wait_for_session("wait_event = 'SyncRep'");
    let kept =
        format!("SELECT restart_lsn <= '{before}' FROM pg_replication_slots WHERE slot_name = '{SLOT}'");
    assert_eq!(world.server.query(&kept), "t");
    assert!(insert.exited().is_none());
    world.cluster.controller().resume();
    assert!(wait::until("the commit", || insert.exited()).success());
    assert_eq!(restored(&world, "copy", &[]), "abc");

    // The agent does not change the server's settings, but says what to change.
    stop_streaming(&world);
    wait_for_no_slot(&world.server);
    wait_for_status(&world, "commits can wait indefinitely");
    assert!(subjects(&world).iter().any(|what| what == NAMES));
}

#[test]
fn a_lost_slot_is_filled_from_the_archive_or_reported_as_a_gap() {
    let base = Server::base();
    let server = Server::init_small(base.path(), "main");
    let settings = "wal_keep_size = 0\nmax_slot_wal_keep_size = '6MB'\ncheckpoint_timeout = '1h'";
    let mut world = Archiving::start_on(Cluster::start(), base, server, settings, "spool = \"32MiB\"");
    world.set_streaming("async", "");
    world.server.execute(TABLE);
    let _ = world.cluster.backup(SOURCE).ok();
    // Only the replication connection is cut, so that `archive_command` continues.
    let disconnect = |world: &Archiving| {
        world.wait_streamed();
        set_hba(&world.server, "local all postgres trust\n");
        world
            .server
            .execute("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_replication");
    };
    let invalidate = |world: &Archiving, word: &str| {
        write(&world.server, word);
        (0..8).for_each(|_| world.archive_all());
        world.server.execute("CHECKPOINT");
        wait_for(&world.server, "wal_status = 'lost' FROM pg_replication_slots");
    };
    let reconnect = |world: &mut Archiving| {
        set_hba(&world.server, TRUST);
        world.reconfigure(|text| text);
        world.wait_streamed();
    };

    disconnect(&world);
    (0..4).for_each(|_| world.archive_all());
    wait_for_status(&world, "beyond max_slot_wal_keep_size");
    assert!(subjects(&world).contains(&format!("slot {SLOT}")));
    invalidate(&world, "a");
    reconnect(&mut world);
    write(&world.server, "b");
    world.wait_streamed();
    world.wait_drained();
    assert_eq!(restored(&world, "filled", &[]), "ab");
    assert_eq!(world.cluster.snapshots(SOURCE).len(), 1);
    let gap = "before it was stored";
    let logged = |world: &Archiving| {
        world
            .cluster
            .agent_process(AGENT)
            .lines()
            .iter()
            .any(|line| line.contains(gap))
    };
    assert!(!logged(&world));

    world.server.set("archive_command", "true");
    disconnect(&world);
    invalidate(&world, "c");
    reconnect(&mut world);
    wait::until("a backup after the gap", || {
        (world.cluster.snapshots(SOURCE).len() > 1).then_some(())
    });
    assert!(logged(&world));
    write(&world.server, "d");
    world.wait_streamed();
    assert_eq!(restored(&world, "after", &[]), "abcd");
}

/// Adds the agent `db2` with `server` as a member of the source.
fn add_member(world: &mut Archiving, server: &Server) {
    let cluster = &mut world.cluster;
    let token = cluster.dir().join("db2.token");
    let _ = cluster
        .ctl([
            "token",
            "create",
            "db2",
            "--vault",
            AGENT,
            "--out",
            token.to_str().unwrap(),
        ])
        .ok();
    cluster.rejoin_agent("db2", &token, &[server.data()]);
    let config = &cluster.agent("db2").config;
    let text = format!(
        "socket = \"{}\"\n{}\n[postgres.main]\nconnection = \"{}\"\nuser = \"{}\"\nsource = \"{SOURCE}\"\n",
        world.base.path().join("db2.sock").display(),
        fs::read_to_string(config).unwrap(),
        server.connection(),
        fs::metadata(server.data()).unwrap().uid()
    );
    fs::write(config, text).unwrap();
    cluster.start_agent("db2", None);
    cluster.wait_connected("db2");
    world.set_streaming("async", "db2");
}

#[test]
fn a_promoted_member_takes_over_at_its_fork_and_both_branches_are_kept() {
    let mut world = Archiving::start_streaming(Cluster::start(), "async", "wal_keep_size = '64MB'");
    world.server.execute(TABLE);
    let _ = world.cluster.backup(SOURCE).ok();
    let mut standby = world.server.standby(world.base.path(), "standby");
    standby.start();
    // As on a former primary.
    standby.execute(&format!(
        "SELECT pg_create_physical_replication_slot('{SLOT}', true)"
    ));
    add_member(&mut world, &standby);
    wait_for_no_slot(&standby);
    write(&world.server, "a");
    wait_for(&standby, "count(*) = 1 FROM t");
    standby.set("primary_conninfo", "");
    wait_for(&standby, "NOT EXISTS (SELECT FROM pg_stat_wal_receiver)");

    // The journal passes the fork, by more than a segment.
    write(&world.server, "x");
    let old = end_segment(&world.server);
    write(&world.server, "y");
    world.wait_streamed();
    standby.execute("SELECT pg_promote()");
    write(&standby, "b");
    standby.wait_streamed();
    wait_for_no_slot(&world.server);
    assert_nothing_confirmed(&world.server);
    world.server.stop();
    world.cluster.kill_agent("db2");
    wait::until("the agent to be gone", || {
        (!world.cluster.is_connected("db2")).then_some(())
    });
    world.cluster.start_agent("db2", None);
    wait_for_status(&world, "restore a copy with --timeline 1");

    let new = end_segment(&standby);
    write(&standby, "c");
    standby.wait_streamed();
    let kept = world.kept();
    for name in [old.as_str(), new.as_str(), "00000002.history"] {
        assert!(kept.iter().any(|kept| kept == name), "{name} is not in {kept:?}");
    }
    assert_eq!(restored(&world, "new", &[]), "abc");
    assert_eq!(restored(&world, "old", &["--timeline", "1"]), "axy");
}

#[test]
fn wal_is_not_confirmed_inside_a_segment_that_a_copy_has_archived() {
    let mut world = Archiving::start_streaming(Cluster::start(), "async", "autovacuum = off");
    world.server.execute(TABLE);
    let _ = world.cluster.backup(SOURCE).ok();
    let mut copy = world.server.standby(world.base.path(), "copy");
    copy.start();
    set_hba(&copy, "local all postgres trust\n");
    add_member(&mut world, &copy);
    write(&world.server, "a");
    world.wait_streamed();

    // The copy continues on the same timeline while the primary's agent is cut off.
    world.cluster.agent_process(AGENT).suspend();
    let fork = world.server.query("SELECT pg_current_wal_flush_lsn()");
    wait_for(&copy, &format!("pg_last_wal_replay_lsn() >= '{fork}'"));
    copy.stop();
    fs::remove_file(copy.data().join("standby.signal")).unwrap();
    copy.configure("archive_mode = on");
    copy.start();
    let (agent, socket) = (world.path("holdfast-agent"), world.path("db2.sock"));
    let (agent, socket) = (agent.display(), socket.display());
    copy.set(
        "archive_command",
        &format!("{agent} wal push --source main --socket {socket} %p"),
    );
    write(&copy, "x");
    let segment = end_segment(&copy);
    wait::until("the copy's segment", || {
        world.kept().contains(&segment).then_some(())
    });

    write(&world.server, "b");
    let commit = world.server.query("SELECT pg_current_wal_flush_lsn()");
    world.cluster.agent_process(AGENT).resume();
    wait_for_status(&world, &format!("the server is still writing {segment}"));
    let confirmed = format!("SELECT count(*) FROM pg_replication_slots WHERE restart_lsn >= '{commit}'");
    assert_eq!(world.server.number(&confirmed), 0);
}

#[test]
fn a_server_with_another_history_is_refused_until_the_journal_is_reset() {
    let mut world = Archiving::start_streaming(Cluster::start(), "async", "autovacuum = off");
    world.server.execute(TABLE);
    let _ = world.cluster.backup(SOURCE).ok();
    world.server.stop();
    let mut copy = Command::new("cp");
    copy.arg("-a").arg(world.server.data()).arg(world.path("image"));
    let _ = Output::of(copy).ok();
    world.server.start();
    let padding = |bytes: u32| format!("SELECT pg_logical_emit_message(true, 'test', repeat('-', {bytes}))");
    write(&world.server, "a");
    world.server.execute(&padding(100_000));
    world.wait_streamed();
    let replace = |world: &mut Archiving, with: &str| {
        world.server.stop();
        fs::remove_dir_all(world.server.data()).unwrap();
        rustix::fs::rename(world.path(with), world.server.data()).unwrap();
        world.server.start();
    };
    let reset = |world: &Archiving| {
        let _ = world.cluster.ctl(["journal", "reset", SOURCE]).ok();
        world.wait_streamed();
    };

    replace(&mut world, "image");
    wait_for_status(&world, "but the journal reaches");
    // Once the server has passed the journal's end, only the content differs.
    write(&world.server, "x");
    world.server.execute(&padding(200_000));
    wait_for_status(&world, "differs from the journal");
    assert_nothing_confirmed(&world.server);
    assert_eq!(restored(&world, "old", &[]), "a");
    reset(&world);
    write(&world.server, "y");
    world.wait_streamed();
    assert_eq!(restored(&world, "new", &[]), "xy");

    let _ = Server::init_small(world.base.path(), "other");
    replace(&mut world, "other");
    wait_for_log(&world, "a second cluster needs its own source");
    wait_for_no_slot(&world.server);
    reset(&world);
    world.server.execute(TABLE);
    write(&world.server, "z");
    world.wait_streamed();
    assert_eq!(restored(&world, "other-copy", &[]), "z");
}

#[test]
fn a_pushed_segment_that_differs_from_the_stream_is_refused() {
    let base = Server::base();
    let server = Server::init_small(base.path(), "main");
    let mut world = Archiving::start_on(
        Cluster::start(),
        base,
        server,
        "autovacuum = off",
        "spool = \"32MiB\"",
    );
    world.set_streaming("sync", "");
    world.server.execute(TABLE);
    let _ = world.cluster.backup(SOURCE).ok();
    world.archive_all();
    write(&world.server, "a");
    crash(&mut world.server);
    for image in ["pushed", "spooled"] {
        let mut copy = Command::new("cp");
        copy.arg("-a").arg(world.server.data()).arg(world.path(image));
        let _ = Output::of(copy).ok();
    }
    world.server.start();
    write(&world.server, "b");
    world.wait_streamed();
    let roll_back = |world: &mut Archiving, image: &str| {
        crash(&mut world.server);
        fs::remove_dir_all(world.server.data()).unwrap();
        rustix::fs::rename(world.path(image), world.server.data()).unwrap();
        world.server.start();
        write(&world.server, "x");
        end_segment(&world.server)
    };
    let refusal = "differs from the streamed WAL";

    let segment = roll_back(&mut world, "pushed");
    wait_for_status(&world, refusal);
    assert!(!world.kept().contains(&segment));
    assert_nothing_confirmed(&world.server);
    assert_eq!(restored(&world, "old", &[]), "ab");

    // During an outage the segment enters the spool. It is compared later, even if streaming was turned off.
    stop_streaming(&world);
    wait_for_no_slot(&world.server);
    world.cluster.kill_controller();
    assert_eq!(roll_back(&mut world, "spooled"), segment);
    world.wait_archived(&segment);
    world.cluster.kill_agent(AGENT);
    world.cluster.start_controller(None);
    world.cluster.start_agent(AGENT, None);
    wait_for_status(&world, "set aside");
    assert!(!world.kept().contains(&segment));
    fs::remove_dir_all(world.spool().join("aside")).unwrap();

    let _ = world.cluster.ctl(["journal", "reset", SOURCE]).ok();
    write(&world.server, "y");
    world.archive_all();
    world.wait_drained();
    wait::until("the refusal to be cleared", || {
        (!status(&world).contains(refusal)).then_some(())
    });
}
