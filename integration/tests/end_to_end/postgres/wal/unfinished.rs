//! Tests that every kind of restore uses the streamed part of the unfinished WAL segment.

use crate::streams::tail::stop_agent_after_sealing;
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Output, Server,
        archiving::{self, AGENT, SOURCE},
        entries,
        exit_code::{FAILURE, NOT_FOUND},
    },
    wait,
};
use serde_json::json;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// Starts a server that has no `archive_command` and whose WAL is streamed asynchronously. Takes a backup that contains
/// row 1.
fn start() -> Archiving {
    let (base, mut cluster) = (Server::base(), Cluster::start());
    let mut server = Server::init(base.path(), "main");
    server.start();
    server.execute("CREATE TABLE rows AS SELECT 1 AS i");
    let _ = archiving::attach(&mut cluster, &server, base.path());
    let mut fixture = Archiving {
        cluster,
        server,
        base,
    };
    let (targets, scratch) = (fixture.path("restores"), fixture.path("scratch"));
    Server::make_dir(&targets);
    fixture.reconfigure(|text| {
        let mut config: toml::Table = text.parse().unwrap();
        let base = targets.parent().unwrap().to_str().unwrap();
        config.insert("allow".into(), vec![base].into());
        config.insert("restore_targets".into(), vec![targets.to_str().unwrap()].into());
        config.insert("scratch".into(), scratch.to_str().unwrap().into());
        config.to_string()
    });
    fixture.cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true, streaming: async}}\n"
    ));
    wait_streamed(&fixture.server);
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture
}

fn wait_streamed(server: &Server) {
    let end = server.query("SELECT pg_current_wal_flush_lsn()");
    let query = format!(
        "SELECT count(*) FROM pg_stat_replication WHERE application_name LIKE 'holdfast%' AND replay_lsn >= '{end}'"
    );
    wait::until("the WAL to be streamed", || {
        (server.number(&query) > 0).then_some(())
    });
}

/// Commits a row, waits until it is streamed, and returns a time between this commit and the next.
fn commit(server: &Server, row: u32) -> String {
    server.execute(&format!("INSERT INTO rows VALUES ({row})"));
    let time = server.query(
        "SELECT to_char(date_trunc('milliseconds', clock_timestamp() AT TIME ZONE 'UTC') + '1 ms', \
         'YYYY-MM-DD\"T\"HH24:MI:SS.MS\"Z\"')",
    );
    server.execute(&format!("SELECT pg_sleep_until('{time}'::timestamptz + '1 ms')"));
    wait_streamed(server);
    time
}

fn last_row(server: &Server) -> i64 {
    server.number("SELECT max(i) FROM rows")
}

fn current_segment(server: &Server) -> String {
    server.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())")
}

#[test]
fn restores_reach_targets_inside_the_unfinished_segment() {
    let mut fixture = start();
    let after_second = commit(&fixture.server, 2);
    let position = fixture.server.query("SELECT pg_current_wal_insert_lsn()");
    // This early restore has a shorter copy of the segment. The in-place restore below must replace that copy.
    let _ = fixture.cluster.restore(SOURCE, &fixture.path("early")).ok();
    // Stopping the agent stores the WAL received so far in a journal page. Later WAL stays in the stream tail.
    stop_agent_after_sealing(&mut fixture);
    let vault = entries(&fixture.cluster.store_dir().join("roots")).remove(0);
    let snapshot = fixture.cluster.snapshots(SOURCE).remove(0);
    let mut early_pages = entries(&vault);
    early_pages.retain(|root| !root.ends_with(&snapshot));
    fixture.cluster.start_agent(AGENT, None);
    commit(&fixture.server, 3);
    let after_last = commit(&fixture.server, 4);
    let segment = current_segment(&fixture.server);
    assert!(
        !fixture.archived_names().contains(&segment),
        "{segment} is finished"
    );

    wait_for_heartbeat(&fixture, &after_last);
    restores_reach_each_target(&fixture, &after_second, &position, &after_last);
    test_restore_replays_the_segment(&fixture, &position);
    plan_replays_the_segment(&fixture, &after_last, &segment);
    table_is_restored_from_the_segment(&fixture, &after_second);
    damage_and_gaps_are_reported(&mut fixture, &snapshot, &segment, early_pages);
}

/// Heartbeats make a time after the last commit recoverable.
fn wait_for_heartbeat(fixture: &Archiving, after_last: &str) {
    wait::until("a heartbeat after the last commit", || {
        let status = fixture.cluster.ctl(["status", "-o", "json"]).json();
        let found = &status["recoverable"][0];
        assert_eq!(found["reason"], "end-of-archive", "{status}");
        let until = found["until"].as_str().unwrap();
        let is_later = format!("SELECT '{until}'::timestamptz > '{after_last}'");
        (fixture.server.query(&is_later) == "t").then_some(())
    });
}

fn restores_reach_each_target(fixture: &Archiving, after_second: &str, position: &str, after_last: &str) {
    for (name, target, row) in [
        ("inside", ["--at", after_second], 2),
        ("position", ["--lsn", position], 2),
        ("idle", ["--at", after_last], 4),
    ] {
        let (copy, _) = fixture.restore_and_start(name, &["restore", SOURCE, target[0], target[1]]);
        assert_eq!(last_row(&copy), row, "{name}");
    }
    let (early, _) = fixture.restore_and_start("early", &["restore", SOURCE, "--in-place"]);
    assert_eq!(last_row(&early), 4, "the shorter local segment was preferred");
    drop(early);
}

fn test_restore_replays_the_segment(fixture: &Archiving, position: &str) {
    let tested = fixture
        .cluster
        .ctl(["verify", SOURCE, "--test-restore", "--wait", "-o", "json"]);
    let tested = tested.ok().text();
    // The report must contain a WAL position (a string such as `0/1A2B3C`) from after the backup.
    let mut words = tested.split('"').filter(|word| word.starts_with("0/"));
    let is_after = |lsn: &str| {
        fixture
            .server
            .query(&format!("SELECT '{lsn}'::pg_lsn > '{position}'"))
            == "t"
    };
    assert!(words.any(is_after), "{tested}");
}

/// A recovery plan reports a recovery point after the last commit.
fn plan_replays_the_segment(fixture: &Archiving, after_last: &str, segment: &str) {
    let to = fixture.path("restores/planned");
    let steps = json!([{"name": "restore", "restore": {"source": SOURCE, "agent": AGENT, "to": to}}]);
    fixture
        .cluster
        .apply(&format!("kind: RecoveryPlan\nname: test\nsteps: {steps}\n"));
    let report = fixture
        .cluster
        .ctl(["plan", "run", "test", "-o", "json"])
        .ok()
        .json();
    let point = report["recovery_point"].as_str().unwrap();
    let is_later = format!("SELECT '{point}'::timestamptz >= '{after_last}'");
    assert_eq!(fixture.server.query(&is_later), "t", "{report}");
    assert!(to.join(format!("pg_wal/archive_status/{segment}.done")).exists());
}

/// A table restore reaches a target inside the segment too.
fn table_is_restored_from_the_segment(fixture: &Archiving, after_second: &str) {
    let connection = fixture.server.connection();
    let mut table_restore = fixture.cluster.command(&fixture.cluster.binaries().ctl());
    table_restore.env("TMPDIR", fixture.base.path());
    table_restore.args([
        "restore",
        SOURCE,
        "--table",
        "public.rows",
        "--as",
        "public.earlier",
    ]);
    table_restore.args(["--into", &connection, "--at", after_second]);
    let _ = Output::of(table_restore).ok();
    assert_eq!(fixture.server.number("SELECT max(i) FROM earlier"), 2);
}

/// A damaged stream tail is not mistaken for the end of the WAL.
fn damage_and_gaps_are_reported(
    fixture: &mut Archiving,
    snapshot: &str,
    segment: &str,
    early_pages: Vec<PathBuf>,
) {
    fixture.cluster.kill_agent(AGENT);
    fixture.cluster.kill_controller();
    let store = fixture.cluster.store_dir();
    let recover = |name: &str, options: &[&str]| {
        let (from, to) = (store.to_str().unwrap(), fixture.path(name));
        let command = [
            "recover",
            "--kit",
            "kit.txt",
            "--from",
            from,
            snapshot,
            "--latest",
            "--to",
            to.to_str().unwrap(),
        ];
        fixture.cluster.ctl([&command[..], options].concat())
    };
    let tail = entries(&store.join("tails")).remove(0);
    let mut bytes = fs::read(&tail).unwrap();
    bytes[100] ^= 1;
    fs::write(&tail, &bytes).unwrap();
    let refused = recover("damaged", &[]);
    assert!(
        refused.code != 0 && refused.stderr.contains("tail is damaged"),
        "{refused:?}"
    );
    let accepted = recover("accepted", &["--accept-loss"]).ok();
    assert!(accepted.stderr.contains("is damaged"), "{accepted:?}");

    // A gap before the stream tail is not mistaken for the end either.
    bytes[100] ^= 1;
    fs::write(&tail, bytes).unwrap();
    for page in early_pages {
        fs::remove_file(page).unwrap();
    }
    let refused = recover("hole", &[]).expect_code(NOT_FOUND);
    assert!(refused.stderr.contains(segment), "{refused:?}");
}

#[test]
fn a_standby_fetches_the_growing_segment_and_cannot_archive_it() {
    let fixture = start();
    commit(&fixture.server, 2);
    let segment = current_segment(&fixture.server);
    // The primary has the complete segment, so a fetch must not replace its copy. Exit code 1 means "not in the
    // archive".
    let _ = fixture
        .agent(&["wal", "fetch", &segment, "pg_wal/RECOVERYXLOG"])
        .expect_code(FAILURE);

    let mut standby = Server::at(&fixture.path("standby"), &fixture.path("standby.socket"));
    let _ = fixture.cluster.restore(SOURCE, standby.data()).ok();
    let command = |verb: &str, arguments: &str| {
        let (program, socket) = (fixture.path("holdfast-agent"), fixture.path("agent.sock"));
        format!(
            "{} wal {verb} --source main --socket {} {arguments}",
            program.display(),
            socket.display()
        )
    };
    let settings = format!(
        "archive_mode = always\narchive_command = '{}'\nrestore_command = '{}'\nwal_retrieve_retry_interval = 200ms\n",
        command("push", "%p"),
        command("fetch", "--standby %f %p")
    );
    let data = standby.data().to_owned();
    fs::write(data.join("postgresql.auto.conf"), settings).unwrap();
    // Use a hard link, so that the signal file keeps its owner.
    fs::hard_link(data.join("recovery.signal"), data.join("standby.signal")).unwrap();
    fs::remove_file(data.join("recovery.signal")).unwrap();
    standby.start();
    for row in [3, 4] {
        commit(&fixture.server, row);
        wait::until("the standby to replay the row", || {
            (last_row(&standby) == i64::from(row)).then_some(())
        });
    }
    let archived = "SELECT coalesce(last_archived_wal, '') FROM pg_stat_archiver";
    wait::until("the standby to push the segment", || {
        (standby.query(archived) == segment && !awaits_archiving(&data, &segment)).then_some(())
    });
    standby.stop();
    assert!(
        !fixture.archived_names().contains(&segment),
        "the padded segment was archived"
    );

    // The primary's finished segment is archived instead.
    commit(&fixture.server, 5);
    fixture.server.execute("SELECT pg_switch_wal()");
    wait::until("the segment to be archived", || {
        fixture.archived_names().contains(&segment).then_some(())
    });

    // A server that is promoted inside the next, unfinished segment archives its own timeline.
    commit(&fixture.server, 6);
    let unfinished = current_segment(&fixture.server);
    let mut promoted = Server::at(&fixture.path("promoted"), &fixture.path("promoted.socket"));
    let _ = fixture.cluster.restore(SOURCE, promoted.data()).ok();
    commit(&fixture.server, 7);
    let auto_conf = promoted.data().join("postgresql.auto.conf");
    let (restored, push) = (fs::read_to_string(&auto_conf).unwrap(), command("push", "%p"));
    fs::write(
        auto_conf,
        format!("{restored}archive_mode = on\narchive_command = '{push}'\n"),
    )
    .unwrap();
    promoted.start();
    wait::until("the promotion", || {
        (promoted.query("SELECT pg_is_in_recovery()") == "f").then_some(())
    });
    assert_eq!(last_row(&promoted), 6);
    promoted.execute("INSERT INTO rows VALUES (8)");
    let first = promoted.query("SELECT pg_walfile_name(pg_switch_wal())");
    wait::until("the promoted server to archive", || {
        fixture.archived_names().contains(&first).then_some(())
    });
    assert!(!fixture.archived_names().contains(&unfinished));
    let status = fixture.cluster.ctl(["status", "-o", "json"]).text();
    assert!(!status.contains("journal reset"), "{status}");
    let rows = fixture
        .cluster
        .ctl(["get", "journal", SOURCE, "-o", "json"])
        .ok()
        .rows();
    assert!(rows.iter().all(|row| row["divergent"] == 0), "{rows:?}");
    let (copy, _) = fixture.restore_and_start("copy", &["restore", SOURCE, "--timeline", "1"]);
    assert_eq!(last_row(&copy), 7);
}

fn awaits_archiving(data: &Path, segment: &str) -> bool {
    data.join(format!("pg_wal/archive_status/{segment}.ready"))
        .exists()
}
