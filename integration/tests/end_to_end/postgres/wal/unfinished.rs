//! Every kind of recovery uses the streamed part of the unfinished WAL segment.

use holdfast_integration::{
    harness::{
        Archiving, Cluster, Output, Server,
        archiving::{self, AGENT, SOURCE},
        entries,
    },
    wait,
};
use serde_json::json;
use std::{fs, path::Path};

/// A server without `archive_command` that is streamed asynchronously and has a backup with row 1.
fn start() -> Archiving {
    let (base, mut cluster) = (Server::base(), Cluster::start());
    let mut server = Server::init(base.path(), "main");
    server.start();
    server.execute("CREATE TABLE rows AS SELECT 1 AS i");
    let _ = archiving::attach(&mut cluster, &server, base.path());
    let mut world = Archiving {
        cluster,
        server,
        base,
    };
    let (targets, scratch) = (world.path("restores"), world.path("scratch"));
    Server::make_dir(&targets);
    world.reconfigure(|text| {
        let mut config: toml::Table = text.parse().unwrap();
        let base = targets.parent().unwrap().to_str().unwrap();
        config.insert("allow".into(), vec![base].into());
        config.insert("restore_targets".into(), vec![targets.to_str().unwrap()].into());
        config.insert("scratch".into(), scratch.to_str().unwrap().into());
        config.to_string()
    });
    world.cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true, streaming: async}}\n"
    ));
    wait_streamed(&world.server);
    let _ = world.cluster.backup(SOURCE).ok();
    world
}

fn wait_streamed(server: &Server) {
    let end = server.query("SELECT pg_current_wal_flush_lsn()");
    let query = format!(
        "SELECT count(*) FROM pg_replication_slots WHERE NOT temporary AND active AND restart_lsn >= '{end}'"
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
    let mut world = start();
    let after_second = commit(&world.server, 2);
    let position = world.server.query("SELECT pg_current_wal_insert_lsn()");
    // This directory gets a shorter copy of the segment.
    let _ = world.cluster.restore(SOURCE, &world.path("early")).ok();
    // A restart moves the WAL so far into a range entry. The rest stays in the tail.
    assert!(world.cluster.agent_process(AGENT).terminate().success());
    let vault = entries(&world.cluster.store_dir().join("roots")).remove(0);
    let snapshot = world.cluster.snapshots(SOURCE).remove(0);
    let mut early_pages = entries(&vault);
    early_pages.retain(|root| !root.ends_with(&snapshot));
    world.cluster.start_agent(AGENT, None);
    commit(&world.server, 3);
    let after_last = commit(&world.server, 4);
    let segment = current_segment(&world.server);
    assert!(!world.kept().contains(&segment), "{segment} is finished");

    // Heartbeats make a time after the last commit recoverable.
    wait::until("a heartbeat after the last commit", || {
        let status = world.cluster.ctl(["status", "-o", "json"]).json();
        let found = &status["recoverable"][0];
        assert_eq!(found["reason"], "end-of-archive", "{status}");
        let until = found["until"].as_str().unwrap();
        let is_later = format!("SELECT '{until}'::timestamptz > '{after_last}'");
        (world.server.query(&is_later) == "t").then_some(())
    });
    for (name, target, row) in [
        ("inside", ["--at", &after_second], 2),
        ("position", ["--lsn", &position], 2),
        ("idle", ["--at", &after_last], 4),
    ] {
        let (copy, _) = world.started_copy(name, &["restore", SOURCE, target[0], target[1]]);
        assert_eq!(last_row(&copy), row, "{name}");
    }
    let (early, _) = world.started_copy("early", &["restore", SOURCE, "--in-place"]);
    assert_eq!(last_row(&early), 4, "the shorter local segment was preferred");
    drop(early);

    let tested = world
        .cluster
        .ctl(["verify", SOURCE, "--test-restore", "--wait", "-o", "json"]);
    let tested = tested.ok().text();
    let mut words = tested.split('"').filter(|word| word.starts_with("0/"));
    let is_after = |lsn: &str| {
        world
            .server
            .query(&format!("SELECT '{lsn}'::pg_lsn > '{position}'"))
            == "t"
    };
    assert!(words.any(is_after), "{tested}");

    // A plan reports a recovery point after the last commit.
    let to = world.path("restores/planned");
    let steps = json!([{"name": "restore", "restore": {"source": SOURCE, "agent": AGENT, "to": to}}]);
    world
        .cluster
        .apply(&format!("kind: RecoveryPlan\nname: test\nsteps: {steps}\n"));
    let report = world
        .cluster
        .ctl(["plan", "run", "test", "-o", "json"])
        .ok()
        .json();
    let point = report["recovery_point"].as_str().unwrap();
    let is_later = format!("SELECT '{point}'::timestamptz >= '{after_last}'");
    assert_eq!(world.server.query(&is_later), "t", "{report}");
    assert!(to.join(format!("pg_wal/archive_status/{segment}.done")).exists());

    let connection = world.server.connection();
    let mut table = world.cluster.command(&world.cluster.binaries().ctl());
    table.env("TMPDIR", world.base.path());
    table.args([
        "restore",
        SOURCE,
        "--table",
        "public.rows",
        "--as",
        "public.earlier",
    ]);
    table.args(["--into", &connection, "--at", &after_second]);
    let _ = Output::of(table).ok();
    assert_eq!(world.server.number("SELECT max(i) FROM earlier"), 2);

    // A damaged tail does not pass for the end of the WAL.
    world.cluster.kill_agent(AGENT);
    world.cluster.kill_controller();
    let store = world.cluster.store_dir();
    let recover = |name: &str, options: &[&str]| {
        let (from, to) = (store.to_str().unwrap(), world.path(name));
        let command = [
            "recover",
            "--kit",
            "kit.txt",
            "--from",
            from,
            &snapshot,
            "--latest",
            "--to",
            to.to_str().unwrap(),
        ];
        world.cluster.ctl([&command[..], options].concat())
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

    // Nor does a hole before the tail.
    bytes[100] ^= 1;
    fs::write(&tail, bytes).unwrap();
    for page in early_pages {
        fs::remove_file(page).unwrap();
    }
    let refused = recover("hole", &[]).expect_code(10);
    assert!(refused.stderr.contains(&segment), "{refused:?}");
}

#[test]
fn a_standby_fetches_the_growing_segment_and_cannot_archive_it() {
    let world = start();
    commit(&world.server, 2);
    let segment = current_segment(&world.server);
    // The primary has all of it, so its copy must not be replaced.
    let _ = world
        .agent(&["wal", "fetch", &segment, "pg_wal/RECOVERYXLOG"])
        .expect_code(1);

    let mut standby = Server::at(&world.path("standby"), &world.path("standby.socket"));
    let _ = world.cluster.restore(SOURCE, standby.data()).ok();
    let command = |verb: &str, arguments: &str| {
        let (program, socket) = (world.path("holdfast-agent"), world.path("agent.sock"));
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
    // The signal file keeps its owner.
    fs::hard_link(data.join("recovery.signal"), data.join("standby.signal")).unwrap();
    fs::remove_file(data.join("recovery.signal")).unwrap();
    standby.start();
    for row in [3, 4] {
        commit(&world.server, row);
        wait::until("the standby to replay the row", || {
            (last_row(&standby) == i64::from(row)).then_some(())
        });
    }
    let archived = "SELECT coalesce(last_archived_wal, '') FROM pg_stat_archiver";
    wait::until("the standby to push the segment", || {
        (standby.query(archived) == segment && !is_ready(&data, &segment)).then_some(())
    });
    standby.stop();
    assert!(
        !world.kept().contains(&segment),
        "the padded segment was archived"
    );

    // The finished segment takes its place.
    commit(&world.server, 5);
    world.server.execute("SELECT pg_switch_wal()");
    wait::until("the segment to be archived", || {
        world.kept().contains(&segment).then_some(())
    });

    // A server that is promoted inside the next, unfinished segment archives its own timeline.
    commit(&world.server, 6);
    let unfinished = current_segment(&world.server);
    let mut promoted = Server::at(&world.path("promoted"), &world.path("promoted.socket"));
    let _ = world.cluster.restore(SOURCE, promoted.data()).ok();
    commit(&world.server, 7);
    let auto = promoted.data().join("postgresql.auto.conf");
    let (restored, push) = (fs::read_to_string(&auto).unwrap(), command("push", "%p"));
    fs::write(
        auto,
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
        world.kept().contains(&first).then_some(())
    });
    assert!(!world.kept().contains(&unfinished));
    let status = world.cluster.ctl(["status", "-o", "json"]).text();
    assert!(!status.contains("journal reset"), "{status}");
    let rows = world
        .cluster
        .ctl(["get", "journal", SOURCE, "-o", "json"])
        .ok()
        .rows();
    assert!(rows.iter().all(|row| row["divergent"] == 0), "{rows:?}");
    let (copy, _) = world.started_copy("copy", &["restore", SOURCE, "--timeline", "1"]);
    assert_eq!(last_row(&copy), 7);
}

fn is_ready(data: &Path, segment: &str) -> bool {
    data.join(format!("pg_wal/archive_status/{segment}.ready"))
        .exists()
}
