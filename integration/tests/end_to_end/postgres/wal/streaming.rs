//! Tests WAL streaming from the server's point of view: which WAL is confirmed and when, lost slots, failovers, and
//! servers with a different history.

mod backlog;
mod full_server;
mod promotion;
mod restarts;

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

const SYNC_NAMES_SETTING: &str = "synchronous_standby_names";
const TRUST_HBA: &str = "local all postgres trust\nlocal replication postgres trust\n";
const CREATE_TABLE: &str = "CREATE TABLE t (word text)";

fn insert_word(server: &Server, word: &str) {
    server.execute(&format!("INSERT INTO t VALUES ('{word}')"));
}

/// Restores and starts a copy, and returns the words in its table, sorted and concatenated.
fn restored_words(fixture: &Archiving, name: &str, options: &[&str]) -> String {
    let (copy, _) = fixture.restore_and_start(name, &[&["restore", SOURCE], options].concat());
    copy.query("SELECT string_agg(word, '' ORDER BY word) FROM t")
}

/// Switches the WAL segment and returns the name of the finished one.
fn switch_segment(server: &Server) -> String {
    server.execute("SELECT pg_create_restore_point('filler')");
    server.query("SELECT pg_walfile_name(pg_switch_wal())")
}

/// Stops the server immediately. Unlike a clean shutdown, this does not finish the segment.
fn crash(server: &mut Server) {
    let path = server.data().join("postmaster.pid");
    let text = fs::read_to_string(&path).unwrap();
    let pid = Pid::from_raw(text.lines().next().unwrap().parse().unwrap()).unwrap();
    kill_process(pid, Signal::QUIT).unwrap();
    wait::until("the server to stop", || (!path.exists()).then_some(()));
    server.kill();
}

fn status(fixture: &Archiving) -> String {
    fixture.cluster.ctl(["status", "-o", "json"]).text()
}

fn wait_for_status(fixture: &Archiving, text: &str) {
    let found = wait::poll(wait::TIMEOUT, || status(fixture).contains(text).then_some(()));
    assert!(
        found.is_some(),
        "status does not report {text:?}:\n{}",
        status(fixture)
    );
}

fn wait_for_log(fixture: &Archiving, text: &str) {
    let agent = fixture.cluster.agent_process(AGENT);
    let found = agent.wait_for_line(0, wait::TIMEOUT, |line| line.contains(text));
    assert!(found.is_some(), "{text:?} was not logged:\n{}", agent.tail(20));
}

/// The subject and fix of each finding of `check`, ignoring findings about free disk space.
fn findings(fixture: &Archiving) -> Vec<(String, String)> {
    let checked = fixture.cluster.ctl(["check", SOURCE, "-o", "json"]).json();
    let text = |finding: &serde_json::Value, key: &str| finding[key].as_str().unwrap().to_owned();
    let all = checked["findings"].as_array().unwrap().iter();
    all.map(|finding| (text(finding, "what"), text(finding, "fix")))
        .filter(|(subject, _)| subject != "pg_wal")
        .collect()
}

fn finding_subjects(fixture: &Archiving) -> Vec<String> {
    findings(fixture)
        .into_iter()
        .map(|(subject, _)| subject)
        .collect()
}

/// Waits until `SELECT condition` returns true.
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

fn stop_streaming(fixture: &Archiving) {
    let document = format!("kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true}}\n");
    fixture.cluster.apply_with(&document, &["--yes"]);
}

/// Asserts that the agent reports no stored WAL position to the server.
fn assert_nothing_confirmed(server: &Server) {
    let confirming = format!(
        "SELECT count(*) FROM pg_stat_replication WHERE application_name = '{SLOT}' \
         AND coalesce(flush_lsn, replay_lsn) IS NOT NULL"
    );
    assert_eq!(server.number(&confirming), 0);
}

#[test]
fn a_server_without_archive_command_is_streamed_until_that_is_turned_off() {
    let mut fixture = Archiving::start_streaming(Cluster::start(), "async", "wal_keep_size = '64MB'");
    let server = &fixture.server;
    assert_eq!(findings(&fixture), []);

    // Use the documented role with SCRAM, at first without a `pg_hba.conf` line for replication.
    server.set("max_slot_wal_keep_size", "100MB");
    server.execute(
        "CREATE ROLE holdfast LOGIN REPLICATION PASSWORD 'secret'; GRANT pg_read_all_settings TO holdfast; \
         GRANT EXECUTE ON FUNCTION pg_backup_start(text, boolean), pg_backup_stop(boolean) TO holdfast",
    );
    let hba = format!("{TRUST_HBA}local all holdfast scram-sha-256\n");
    set_hba(server, &hba);
    let password = fixture.path("password");
    fs::write(&password, "secret\n").unwrap();
    fixture.reconfigure(|text| {
        let section = format!("[postgres.main]\npassword_file = {password:?}");
        text.replace("user=postgres", "user=holdfast")
            .replace("[postgres.main]", &section)
    });
    let server = &fixture.server;
    assert_eq!(finding_subjects(&fixture), ["replication connection"]);
    set_hba(
        server,
        &format!("{hba}local replication holdfast scram-sha-256\n"),
    );
    server.set(SYNC_NAMES_SETTING, "*");
    assert_eq!(findings(&fixture), []);
    server.set(SYNC_NAMES_SETTING, SLOT);
    assert_eq!(finding_subjects(&fixture), [SYNC_NAMES_SETTING]);
    server.set(SYNC_NAMES_SETTING, "");
    assert_eq!(findings(&fixture), []);

    server.execute(CREATE_TABLE);
    let _ = fixture.cluster.backup(SOURCE).ok();
    insert_word(server, "a");
    fixture.wait_streamed();
    let first = server.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
    server.execute("CREATE TABLE filler AS SELECT md5(i::text) FROM generate_series(1, 40000) i");
    let switched = switch_segment(server);
    insert_word(server, "b");
    fixture.wait_streamed();
    for name in [first, switched] {
        let fetched = fixture.path(&name);
        let _ = fixture
            .agent(&["wal", "fetch", &name, fetched.to_str().unwrap()])
            .ok();
        let original = fs::read(server.data().join("pg_wal").join(&name)).unwrap();
        assert!(fs::read(fetched).unwrap() == original, "{name} differs");
    }
    assert_eq!(restored_words(&fixture, "copy", &[]), "ab");

    // A restored copy that temporarily takes the server's place is not streamed, so the original server can return.
    let (data, aside) = (server.data().to_owned(), fixture.path("original"));
    fixture.server.stop();
    rustix::fs::rename(&data, &aside).unwrap();
    let _ = fixture.cluster.restore(SOURCE, &data).ok();
    fixture.server.start();
    wait_for_status(&fixture, "the server is a restored copy");
    assert_eq!(
        fixture.server.number("SELECT count(*) FROM pg_replication_slots"),
        0
    );
    fixture.server.stop();
    fs::remove_dir_all(&data).unwrap();
    rustix::fs::rename(&aside, &data).unwrap();
    fixture.server.start();
    insert_word(&fixture.server, "c");
    fixture.wait_streamed();
    assert!(
        !fixture
            .archived_names()
            .iter()
            .any(|name| name.ends_with(".history"))
    );

    stop_streaming(&fixture);
    wait_for_no_slot(&fixture.server);
}

#[test]
fn synchronous_commits_wait_for_the_controller_but_a_shutdown_does_not() {
    let settings = "max_slot_wal_keep_size = '100MB'\nwal_sender_timeout = 0\nautovacuum = off";
    let mut fixture = Archiving::start_streaming(Cluster::start(), "sync", settings);
    let server = &fixture.server;
    wait_for_status(&fixture, "commits do not wait for the agent");
    let found = findings(&fixture);
    assert!(found.len() == 1 && found[0].0 == SYNC_NAMES_SETTING, "{found:?}");
    found[0].1.lines().for_each(|statement| server.execute(statement));
    wait_for(
        server,
        "EXISTS (SELECT FROM pg_stat_replication WHERE sync_state = 'sync')",
    );
    assert_eq!(findings(&fixture), []);
    server.execute(CREATE_TABLE);
    server.execute("SET synchronous_commit = remote_apply; INSERT INTO t VALUES ('a')");
    server.execute("ALTER DATABASE template1 SET synchronous_commit = off");
    assert_eq!(finding_subjects(&fixture), ["synchronous_commit"]);
    server.execute("ALTER DATABASE template1 RESET synchronous_commit");
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.wait_streamed();

    fixture.cluster.controller().suspend();
    let before = server.query("SELECT pg_current_wal_insert_lsn()");
    server.execute("SET synchronous_commit = local; INSERT INTO t VALUES ('b')");
    // Without a timeout of its own, the server waits until the agent confirms or disconnects.
    fixture.server.stop();
    fixture.server.start();
    let mut insert = fixture.server.client("psql");
    insert.args(["-Xc", "INSERT INTO t VALUES ('c')"]);
    let insert = Process::start("psql", insert, None);
    fixture.server.wait_for_session("wait_event = 'SyncRep'");
    let slot_retains_wal =
        format!("SELECT restart_lsn <= '{before}' FROM pg_replication_slots WHERE slot_name = '{SLOT}'");
    assert_eq!(fixture.server.query(&slot_retains_wal), "t");
    assert!(insert.exited().is_none());
    fixture.cluster.controller().resume();
    assert!(wait::until("the commit", || insert.exited()).success());
    assert_eq!(restored_words(&fixture, "copy", &[]), "abc");

    // The agent does not change the server's settings, but reports which one to change.
    stop_streaming(&fixture);
    wait_for_no_slot(&fixture.server);
    wait_for_status(&fixture, "commits can wait indefinitely");
    assert!(
        finding_subjects(&fixture)
            .iter()
            .any(|subject| subject == SYNC_NAMES_SETTING)
    );
}

#[test]
fn a_lost_slot_is_filled_from_the_archive_or_reported_as_a_gap() {
    let base = Server::base();
    let server = Server::init_small(base.path(), "main");
    let settings = "wal_keep_size = 0\nmax_slot_wal_keep_size = '6MB'\ncheckpoint_timeout = '1h'";
    let mut fixture = Archiving::start_on(Cluster::start(), base, server, settings, "spool = \"32MiB\"");
    fixture.set_streaming("async", "");
    fixture.wait_streamed();
    fixture.server.execute(CREATE_TABLE);
    let _ = fixture.cluster.backup(SOURCE).ok();
    // Cuts only the replication connection, so that `archive_command` continues.
    let disconnect = |fixture: &Archiving| {
        fixture.wait_streamed();
        set_hba(&fixture.server, "local all postgres trust\n");
        fixture
            .server
            .execute("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_replication");
    };
    // Writes more than `max_slot_wal_keep_size`, so that the server invalidates the slot.
    let invalidate = |fixture: &Archiving, word: &str| {
        insert_word(&fixture.server, word);
        (0..8).for_each(|_| fixture.archive_all());
        fixture.server.execute("CHECKPOINT");
        wait_for(&fixture.server, "wal_status = 'lost' FROM pg_replication_slots");
    };
    let reconnect = |fixture: &mut Archiving| {
        set_hba(&fixture.server, TRUST_HBA);
        fixture.reconfigure(|text| text);
        fixture.wait_streamed();
    };

    disconnect(&fixture);
    (0..4).for_each(|_| fixture.archive_all());
    wait_for_status(&fixture, "beyond max_slot_wal_keep_size");
    assert!(finding_subjects(&fixture).contains(&format!("slot {SLOT}")));
    invalidate(&fixture, "a");
    reconnect(&mut fixture);
    insert_word(&fixture.server, "b");
    fixture.wait_streamed();
    fixture.wait_drained();
    assert_eq!(restored_words(&fixture, "filled", &[]), "ab");
    assert_eq!(fixture.cluster.snapshots(SOURCE).len(), 1);
    let gap_message = "before it was stored";
    let is_gap_logged = |fixture: &Archiving| {
        fixture
            .cluster
            .agent_process(AGENT)
            .lines()
            .iter()
            .any(|line| line.contains(gap_message))
    };
    assert!(!is_gap_logged(&fixture));

    // This command discards segments, so the archive cannot fill the next gap.
    fixture.server.set("archive_command", "true");
    disconnect(&fixture);
    invalidate(&fixture, "c");
    reconnect(&mut fixture);
    wait::until("a backup after the gap", || {
        (fixture.cluster.snapshots(SOURCE).len() > 1).then_some(())
    });
    assert!(is_gap_logged(&fixture));
    // The gap lasts until that backup has finished.
    let snapshots = fixture
        .cluster
        .ctl(["get", "snapshots", "-o", "json"])
        .ok()
        .rows();
    let finished_at = snapshots
        .iter()
        .filter_map(|row| row["finished_at"].as_str())
        .max()
        .unwrap();
    wait::until("the end of the gap", || {
        let journal = fixture.cluster.ctl(["describe", "journal", SOURCE, "-o", "json"]);
        let journal: serde_json::Value = serde_json::from_slice(&journal.stdout).ok()?;
        (journal["periods"][0]["to"] == finished_at).then_some(())
    });
    insert_word(&fixture.server, "d");
    fixture.wait_streamed();
    assert_eq!(restored_words(&fixture, "after", &[]), "abcd");
}

/// Adds the agent `db2` with `server` as a member of the source.
fn add_member(fixture: &mut Archiving, server: &Server) {
    let cluster = &mut fixture.cluster;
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
        fixture.base.path().join("db2.sock").display(),
        fs::read_to_string(config).unwrap(),
        server.connection(),
        fs::metadata(server.data()).unwrap().uid()
    );
    fs::write(config, text).unwrap();
    cluster.start_agent("db2", None);
    cluster.wait_connected("db2");
    fixture.set_streaming("async", "db2");
}

#[test]
fn a_promoted_member_takes_over_at_its_fork_and_both_branches_are_kept() {
    let mut fixture = Archiving::start_streaming(Cluster::start(), "async", "wal_keep_size = '64MB'");
    fixture.server.execute(CREATE_TABLE);
    let _ = fixture.cluster.backup(SOURCE).ok();
    let mut standby = fixture.server.standby(fixture.base.path(), "standby");
    standby.start();
    add_member(&mut fixture, &standby);
    wait_for(&standby, "count(*) = 1 FROM pg_replication_slots");
    insert_word(&fixture.server, "a");
    wait_for(&standby, "count(*) = 1 FROM t");
    standby.set("primary_conninfo", "");
    wait_for(&standby, "NOT EXISTS (SELECT FROM pg_stat_wal_receiver)");

    // The old primary streams more than a segment past the fork into the journal.
    insert_word(&fixture.server, "x");
    let old_segment = switch_segment(&fixture.server);
    insert_word(&fixture.server, "y");
    fixture.wait_streamed();
    standby.execute("SELECT pg_promote()");
    insert_word(&standby, "b");
    // The old primary is still running, so an administrator must confirm the new one.
    wait_for_status(&fixture, "db2, which is a second primary");
    let _ = fixture.cluster.ctl(["agent", "set-primary", SOURCE, "db2"]).ok();
    standby.wait_streamed();
    wait_for_status(&fixture, "db1, which is a second primary");
    // This commit must not reach the journal.
    insert_word(&fixture.server, "z");
    fixture.server.stop();
    wait::until("the report that it has stopped", || {
        (!status(&fixture).contains("second primary")).then_some(())
    });
    fixture.cluster.kill_agent("db2");
    wait::until("the agent to disconnect", || {
        (!fixture.cluster.is_connected("db2")).then_some(())
    });
    fixture.cluster.start_agent("db2", None);
    wait_for_status(
        &fixture,
        &format!("holdfastctl restore {SOURCE} --timeline 1 --to DIR"),
    );

    let new_segment = switch_segment(&standby);
    insert_word(&standby, "c");
    standby.wait_streamed();
    let kept = fixture.archived_names();
    for name in [old_segment.as_str(), new_segment.as_str(), "00000002.history"] {
        assert!(kept.iter().any(|kept| kept == name), "{name} is not in {kept:?}");
    }
    assert_eq!(restored_words(&fixture, "new", &[]), "abc");
    assert_eq!(restored_words(&fixture, "old", &["--timeline", "1"]), "axy");
}

#[test]
fn wal_is_not_confirmed_inside_a_segment_that_a_copy_has_archived() {
    let mut fixture = Archiving::start_streaming(Cluster::start(), "async", "autovacuum = off");
    fixture.server.execute(CREATE_TABLE);
    let _ = fixture.cluster.backup(SOURCE).ok();
    let mut copy = fixture.server.standby(fixture.base.path(), "copy");
    copy.start();
    set_hba(&copy, "local all postgres trust\n");
    add_member(&mut fixture, &copy);
    insert_word(&fixture.server, "a");
    fixture.wait_streamed();

    // While the primary's agent is suspended, the copy starts as a primary without promotion, so it writes on the same
    // timeline.
    fixture.cluster.agent_process(AGENT).suspend();
    let fork = fixture.server.query("SELECT pg_current_wal_flush_lsn()");
    wait_for(&copy, &format!("pg_last_wal_replay_lsn() >= '{fork}'"));
    copy.stop();
    fs::remove_file(copy.data().join("standby.signal")).unwrap();
    copy.configure("archive_mode = on");
    copy.start();
    let (agent, socket) = (fixture.path("holdfast-agent"), fixture.path("db2.sock"));
    let (agent, socket) = (agent.display(), socket.display());
    copy.set(
        "archive_command",
        &format!("{agent} wal push --source main --socket {socket} %p"),
    );
    insert_word(&copy, "x");
    let segment = switch_segment(&copy);
    wait::until("the copy's segment", || {
        fixture.archived_names().contains(&segment).then_some(())
    });

    insert_word(&fixture.server, "b");
    let commit = fixture.server.query("SELECT pg_current_wal_flush_lsn()");
    fixture.cluster.agent_process(AGENT).resume();
    wait_for_status(&fixture, &format!("the server is still writing {segment}"));
    let confirmed = format!("SELECT count(*) FROM pg_replication_slots WHERE restart_lsn >= '{commit}'");
    assert_eq!(fixture.server.number(&confirmed), 0);
    assert_nothing_confirmed(&fixture.server);
}

#[test]
fn a_server_with_another_history_is_refused_until_the_journal_is_reset() {
    let mut fixture = Archiving::start_streaming(Cluster::start(), "async", "autovacuum = off");
    fixture.server.execute(CREATE_TABLE);
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.server.stop();
    let mut copy = Command::new("cp");
    copy.arg("-a")
        .arg(fixture.server.data())
        .arg(fixture.path("image"));
    let _ = Output::of(copy).ok();
    fixture.server.start();
    // A statement that writes about `bytes` of WAL without changing any table.
    let padding = |bytes: u32| format!("SELECT pg_logical_emit_message(true, 'test', repeat('-', {bytes}))");
    insert_word(&fixture.server, "a");
    fixture.server.execute(&padding(100_000));
    fixture.wait_streamed();
    let replace = |fixture: &mut Archiving, with: &str| {
        fixture.server.stop();
        fs::remove_dir_all(fixture.server.data()).unwrap();
        rustix::fs::rename(fixture.path(with), fixture.server.data()).unwrap();
        fixture.server.start();
    };
    let reset = |fixture: &Archiving| {
        let _ = fixture.cluster.ctl(["journal", "reset", SOURCE]).ok();
        fixture.wait_streamed();
    };

    replace(&mut fixture, "image");
    wait_for_status(&fixture, "but the journal reaches");
    // Once the server has passed the journal's end, only the content differs.
    insert_word(&fixture.server, "x");
    fixture.server.execute(&padding(200_000));
    wait_for_status(&fixture, "differs from the journal");
    assert_nothing_confirmed(&fixture.server);
    assert_eq!(restored_words(&fixture, "old", &[]), "a");
    reset(&fixture);
    insert_word(&fixture.server, "y");
    fixture.wait_streamed();
    assert_eq!(restored_words(&fixture, "new", &[]), "xy");

    let _ = Server::init_small(fixture.base.path(), "other");
    replace(&mut fixture, "other");
    wait_for_log(&fixture, "a second cluster needs its own source");
    wait_for_no_slot(&fixture.server);
    reset(&fixture);
    fixture.server.execute(CREATE_TABLE);
    insert_word(&fixture.server, "z");
    fixture.wait_streamed();
    assert_eq!(restored_words(&fixture, "other-copy", &[]), "z");
}

#[test]
fn a_pushed_segment_that_differs_from_the_stream_is_refused() {
    let base = Server::base();
    let server = Server::init_small(base.path(), "main");
    let mut fixture = Archiving::start_on(
        Cluster::start(),
        base,
        server,
        "autovacuum = off",
        "spool = \"32MiB\"",
    );
    fixture.set_streaming("sync", "");
    fixture.wait_streamed();
    fixture.server.execute(CREATE_TABLE);
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.archive_all();
    insert_word(&fixture.server, "a");
    crash(&mut fixture.server);
    for image in ["pushed", "spooled"] {
        let mut copy = Command::new("cp");
        copy.arg("-a").arg(fixture.server.data()).arg(fixture.path(image));
        let _ = Output::of(copy).ok();
    }
    fixture.server.start();
    insert_word(&fixture.server, "b");
    fixture.wait_streamed();
    let roll_back = |fixture: &mut Archiving, image: &str| {
        crash(&mut fixture.server);
        fs::remove_dir_all(fixture.server.data()).unwrap();
        rustix::fs::rename(fixture.path(image), fixture.server.data()).unwrap();
        fixture.server.start();
        insert_word(&fixture.server, "x");
        switch_segment(&fixture.server)
    };
    let refusal = "differs from the streamed WAL";

    let segment = roll_back(&mut fixture, "pushed");
    wait_for_status(&fixture, refusal);
    assert!(!fixture.archived_names().contains(&segment));
    assert_nothing_confirmed(&fixture.server);
    assert_eq!(restored_words(&fixture, "old", &[]), "ab");

    // During an outage the segment enters the spool. It is compared later, even if streaming was turned off.
    stop_streaming(&fixture);
    wait_for_no_slot(&fixture.server);
    fixture.cluster.kill_controller();
    assert_eq!(roll_back(&mut fixture, "spooled"), segment);
    fixture.wait_archived(&segment);
    fixture.cluster.kill_agent(AGENT);
    fixture.cluster.start_controller(None);
    fixture.cluster.start_agent(AGENT, None);
    wait_for_status(&fixture, "set aside");
    assert!(!fixture.archived_names().contains(&segment));
    fs::remove_dir_all(fixture.spool().join("aside")).unwrap();

    let _ = fixture.cluster.ctl(["journal", "reset", SOURCE]).ok();
    insert_word(&fixture.server, "y");
    fixture.archive_all();
    fixture.wait_drained();
    wait::until("the refusal to be cleared", || {
        (!status(&fixture).contains(refusal)).then_some(())
    });
}
