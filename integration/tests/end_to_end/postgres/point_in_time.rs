//! Tests PostgreSQL point-in-time recovery to a time, a transaction ID, an LSN, a restore point and the end of the
//! archive. The result contains exactly the commits up to the target.
//!
//! Expected exit codes: 2 is invalid input, and 10 is not found.

use super::NO_FSYNC;
use holdfast_integration::{
    harness::{
        Archiving, Output, Server,
        archiving::SOURCE,
        exit_code::{INVALID, NOT_FOUND},
        transfers,
    },
    seed::{self, Rng},
    wait,
};
use std::{fs, path::Path};

/// One moment at which no transfer was committing, expressed as every kind of recovery target.
#[derive(Debug)]
struct Mark {
    number: i64,
    /// Number of transfers committed before the mark.
    transfers: i64,
    time: String,
    lsn: String,
    xid: String,
    name: String,
}

/// The kinds of recovery target.
const TARGET_KINDS: [&str; 4] = ["time", "xid", "lsn", "name"];

struct Fixture {
    archiving: Archiving,
    marks: Vec<Mark>,
}

impl Fixture {
    fn start() -> Self {
        Self::start_with("")
    }

    fn start_with(settings: &str) -> Self {
        let archiving = Archiving::start(&format!("{NO_FSYNC}\n{settings}"));
        transfers::create_tables(&archiving.server, "");
        archiving.server.execute("CREATE TABLE marks (number bigint)");
        Self {
            archiving,
            marks: Vec::new(),
        }
    }

    fn transfers(&self) -> i64 {
        transfers::count(&self.archiving.server)
    }

    /// Waits until `count` more transfers are committed.
    fn wait_for_transfers(&self, count: i64) {
        let before = self.transfers();
        wait::until("more transfers to commit", || {
            (self.transfers() >= before + count).then_some(())
        });
    }

    /// Blocks all transfers briefly, and records that moment as every kind of recovery target.
    fn add_mark(&mut self) {
        let number = self.marks.len() as i64;
        let name = format!("mark {number}");
        let text = self.archiving.server.query(&format!(
            "BEGIN;
             LOCK TABLE transfers IN SHARE ROW EXCLUSIVE MODE;
             SELECT count(*) FROM transfers;
             SELECT to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"');
             SELECT pg_current_wal_insert_lsn();
             INSERT INTO marks VALUES ({number});
             SELECT pg_current_xact_id();
             SELECT pg_create_restore_point('{name}') IS NULL;
             COMMIT;"
        ));
        let lines: Vec<&str> = text.lines().collect();
        let [transfers, time, lsn, xid, _] = lines[..] else {
            panic!("{text:?}");
        };
        self.marks.push(Mark {
            number,
            transfers: transfers.parse().unwrap(),
            time: time.into(),
            lsn: lsn.into(),
            xid: xid.into(),
            name,
        });
    }

    fn restore(&self, to: &Path, selector: &str, extra_args: &[&str]) -> Output {
        let to = to.to_str().unwrap();
        let fixed = ["restore", selector, "--to", to];
        self.archiving.cluster.ctl(fixed.iter().chain(extra_args))
    }

    /// Restores to `mark`, starts the server, and checks that it has exactly the commits up to the mark.
    fn assert_recovers_to(&self, to: &Path, mark: &Mark, kind: &str, selector: &str) {
        let (option, value) = match kind {
            "time" => ("--at", &mark.time),
            "xid" => ("--xid", &mark.xid),
            "lsn" => ("--lsn", &mark.lsn),
            _ => ("--name", &mark.name),
        };
        eprintln!("recovering {selector} by {kind} to {mark:?}");
        let _ = self.restore(to, selector, &[option, value]).ok();
        let mut server = self.start_recovered(to);
        let transfers = transfers::count(&server);
        assert_eq!(transfers, mark.transfers, "by {kind} to {mark:?}");
        // The transaction that created the mark is included only if the target is its transaction ID.
        let last = server.number("SELECT coalesce(max(number), -1) FROM marks");
        let expected = if kind == "xid" {
            mark.number
        } else {
            mark.number - 1
        };
        assert_eq!(last, expected, "by {kind} to {mark:?}");
        transfers::check(&server);
        server.stop();
    }

    /// Starts a server on a restored directory and waits until it accepts writes.
    fn start_recovered(&self, to: &Path) -> Server {
        let mut server = Server::at(to, &self.archiving.path("restored.socket"));
        server.start();
        wait::until("the server to be promoted", || {
            (server.query("SELECT pg_is_in_recovery()") == "f").then_some(())
        });
        server
    }

    fn backup(&self) -> String {
        let known_ids = self.archiving.cluster.snapshots(SOURCE);
        let _ = self.archiving.cluster.backup(SOURCE).ok();
        let mut new_ids = self.archiving.cluster.snapshots(SOURCE);
        new_ids.retain(|id| !known_ids.contains(id));
        new_ids.remove(0)
    }
}

/// Returns the number of backups, the number of restores per backup, and the number of restores to the end of the
/// archive.
fn round_counts() -> (usize, usize, usize) {
    if seed::long() { (10, 10, 40) } else { (2, 1, 1) }
}

#[test]
fn recovery_contains_exactly_the_commits_up_to_the_target() {
    let mut rng = Rng::new(seed::of_run("postgres_recovery"));
    let (backups, restores_per_backup, restores_to_end) = round_counts();
    let mut fixture = Fixture::start();
    let workload = fixture.archiving.workload(8, 400);
    let mut snapshots = Vec::new();
    for _ in 0..backups {
        fixture.wait_for_transfers(50);
        let id = fixture.backup();
        snapshots.push((id, fixture.marks.len()));
        for _ in 0..restores_per_backup {
            fixture.wait_for_transfers(1 + rng.below(200) as i64);
            fixture.add_mark();
        }
    }
    fixture.wait_for_transfers(50);
    assert!(workload.exited().is_none(), "{}", workload.tail(20));
    transfers::stop(&fixture.archiving.server, &workload);
    let total_transfers = fixture.transfers();
    fixture.archiving.archive_all();

    random_marks_are_reached(&fixture, &snapshots, restores_per_backup, &mut rng);
    for _ in 0..restores_to_end {
        all_transfers_are_recovered(&fixture, total_transfers);
    }

    started_server_reaches_each_state(&fixture);
    unreachable_targets_are_refused(&fixture);
    fixture.archiving.server.stop();
}

fn random_marks_are_reached(
    fixture: &Fixture,
    snapshots: &[(String, usize)],
    restores_per_backup: usize,
    rng: &mut Rng,
) {
    for (id, first_mark) in snapshots {
        for _ in 0..restores_per_backup {
            let mark = &fixture.marks[first_mark + rng.index(fixture.marks.len() - first_mark)];
            let kind = TARGET_KINDS[rng.index(TARGET_KINDS.len())];
            let to = fixture.archiving.path("restored");
            // Either name the backup explicitly, or let the restore select it. For a restore point, the test always
            // names it.
            let selector = if rng.chance(0.5) && kind != "name" {
                SOURCE.to_owned()
            } else {
                format!("{SOURCE}@{id}")
            };
            fixture.assert_recovers_to(&to, mark, kind, &selector);
            fs::remove_dir_all(&to).unwrap();
        }
    }
}

fn all_transfers_are_recovered(fixture: &Fixture, total_transfers: i64) {
    let to = fixture.archiving.path("restored");
    let _ = fixture.restore(&to, SOURCE, &[]).ok();
    let mut server = fixture.start_recovered(&to);
    assert_eq!(transfers::count(&server), total_transfers);
    transfers::check(&server);
    server.stop();
    fs::remove_dir_all(&to).unwrap();
}

/// With `--start`, the restore follows the server until it reaches the requested state.
fn started_server_reaches_each_state(fixture: &Fixture) {
    let to = fixture.archiving.path("started");
    let mark = &fixture.marks[fixture.marks.len() - 1];
    for (action, state) in [
        ("promote", "ready"),
        ("pause", "reading"),
        ("shutdown", "stopped"),
    ] {
        let server = Server::at(&to, &fixture.archiving.path("restored.socket"));
        let options = server.options();
        let extra_args = [
            "--lsn",
            &mark.lsn,
            "--action",
            action,
            "--start",
            "--server-options",
            &options,
            "-o",
            "json",
        ];
        let report = fixture.restore(&to, SOURCE, &extra_args).ok().json();
        let found = &report["postgres"]["server"];
        assert_eq!(found["state"], state, "{report}");
        if action != "shutdown" {
            let mut server = server.adopt();
            let timeline = if action == "promote" { 2 } else { 1 };
            assert_eq!(found["timeline"], timeline, "{report}");
            assert_eq!(transfers::count(&server), mark.transfers, "{action}");
            if action == "pause" {
                assert_eq!(found["reason"], "paused at its target", "{report}");
                wait::until("the server to wait at its target", || {
                    (server.query("SELECT pg_get_wal_replay_pause_state()") == "paused").then_some(())
                });
            }
            server.stop();
        }
        fs::remove_dir_all(&to).unwrap();
    }
    let extra_args = ["--start", "--server-options", "-c no_such_setting=1"];
    let failed = fixture.restore(&to, SOURCE, &extra_args);
    assert_ne!(failed.code, 0);
    assert!(failed.stderr.contains("no_such_setting"), "{}", failed.stderr);
}

/// An unreachable target is reported before anything is written.
fn unreachable_targets_are_refused(fixture: &Fixture) {
    let to = fixture.archiving.path("never");
    for (options, code) in [
        (["--at", "2999-01-01T00:00:00Z"], NOT_FOUND),
        (["--lsn", "FFFFFFFF/0"], NOT_FOUND),
        (["--lsn", "0/100"], NOT_FOUND),
        (["--at", "2999-01-01 00:00"], INVALID),
        (["--timeline", "7"], INVALID),
    ] {
        let refused = fixture.restore(&to, SOURCE, &options);
        assert_eq!(refused.code, code, "{options:?}: {}", refused.stderr);
        assert!(!to.exists(), "{options:?}");
    }
}

#[test]
fn target_is_located_first_and_later_wal_is_not_restored() {
    // Disable autovacuum, so that only the test's own transactions commit.
    let mut fixture = Fixture::start_with("autovacuum = off");
    let now = "SELECT to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')";
    let before_backup = fixture.archiving.server.query(now);
    let snapshot = fixture.backup();
    fixture.add_mark();
    for _ in 0..3 {
        fixture.archiving.server.execute("INSERT INTO marks VALUES (7)");
        fixture.archiving.server.execute("SELECT pg_switch_wal()");
    }
    let after_last_commit = fixture.archiving.server.query(now);
    fixture.archiving.server.execute("CHECKPOINT");
    fixture.archiving.archive_all();
    // An LSN at or after which no archived record begins.
    let end = "SELECT pg_logical_emit_message(false, 'x', 'x') IS NULL; SELECT pg_switch_wal()";
    let end = fixture
        .archiving
        .server
        .query(end)
        .lines()
        .last()
        .unwrap()
        .to_owned();
    let last_segment = fixture
        .archiving
        .server
        .query(&format!("SELECT pg_walfile_name('{end}')"));
    fixture.archiving.wait_archived(&last_segment);

    let (to, mark) = (fixture.archiving.path("restored"), &fixture.marks[0]);
    let targets = [
        ("time", "--at", &mark.time),
        ("xid", "--xid", &mark.xid),
        ("name", "--name", &mark.name),
    ];
    for (kind, option, value) in targets {
        fixture.assert_recovers_to(&to, mark, kind, SOURCE);
        fs::remove_dir_all(&to).unwrap();
        let [needed, all] = ["promote", "pause"].map(|action| {
            let extra_args = [option, value, "--action", action, "-o", "json"];
            let report = fixture.restore(&to, SOURCE, &extra_args).ok().json();
            fs::remove_dir_all(&to).unwrap();
            report["postgres"]["recovery"]["wal_files"].as_u64().unwrap()
        });
        // A paused server may be told to continue, so it needs the later WAL too.
        assert!(needed + 3 <= all, "{kind}: {needed} of {all} WAL files");
    }

    let unused_xid = (mark.xid.parse::<u64>().unwrap() + 1000).to_string();
    for (option, value, expected) in [
        ("--xid", &unused_xid, "is not in the WAL"),
        ("--name", &"nowhere".to_owned(), "is not in the WAL"),
        ("--lsn", &end, "is not in the WAL"),
    ] {
        let refused = fixture
            .restore(&to, SOURCE, &[option, value])
            .expect_code(NOT_FOUND);
        assert!(refused.stderr.contains(expected), "{option}: {}", refused.stderr);
        assert!(!to.exists(), "{option}");
    }
    // A target before the end of the selected backup is refused, because the backup may contain later changes.
    let from = format!("{SOURCE}@{snapshot}");
    let refused = fixture
        .restore(&to, &from, &["--at", &before_backup])
        .expect_code(NOT_FOUND);
    assert!(
        refused.stderr.contains("before the end of the selected backup"),
        "{}",
        refused.stderr
    );
    // No transaction committed after the target time, but a later segment is archived, so the target is known to be
    // covered.
    let report = fixture.restore(&to, SOURCE, &["--at", &after_last_commit]).ok();
    assert!(
        report.stderr.contains("the last archived one ended at"),
        "{}",
        report.stderr
    );
    let mut server = fixture.start_recovered(&to);
    assert_eq!(server.number("SELECT count(*) FROM marks WHERE number = 7"), 3);
    server.stop();
    fixture.archiving.server.stop();
}

#[test]
fn settings_raised_since_the_backup_do_not_block_recovery() {
    let mut fixture = Fixture::start_with("max_connections = 20");
    let _ = fixture.backup();
    fixture
        .archiving
        .server
        .execute("ALTER SYSTEM SET max_connections = 40");
    fixture.archiving.server.stop();
    fixture.archiving.server.start();
    fixture.archiving.server.execute("INSERT INTO marks VALUES (7)");
    fixture.archiving.archive_all();
    let to = fixture.archiving.path("restored");
    let server = Server::at(&to, &fixture.archiving.path("restored.socket"));
    let options = server.options();
    let _ = fixture
        .restore(
            &to,
            SOURCE,
            &["--latest", "--start", "--server-options", &options],
        )
        .ok();
    let mut server = server.adopt();
    assert_eq!(server.number("SELECT count(*) FROM marks"), 1);
    assert_eq!(server.query("SHOW max_connections"), "40");
    server.stop();
    fixture.archiving.server.stop();
}

#[test]
fn a_standby_is_built_from_a_backup_follows_and_takes_over() {
    let mut fixture = Fixture::start();
    let _ = fixture.backup();
    let workload = fixture.archiving.workload(2, 200);
    fixture.wait_for_transfers(50);
    fixture.archiving.archive_all();

    let to = fixture.archiving.path("standby");
    let standby = Server::at(&to, &fixture.archiving.path("standby.socket"));
    let (primary, options) = (fixture.archiving.server.connection(), standby.options());
    // The standby fetches from the archive any WAL that streaming does not deliver.
    let command = format!(
        "{} wal fetch --standby --source main --socket {} %f %p",
        fixture.archiving.path("holdfast-agent").display(),
        fixture.archiving.path("agent.sock").display()
    );
    let extra_args = [
        "--standby",
        "--primary",
        &primary,
        "--restore-command",
        &command,
        "--start",
        "--server-options",
        &options,
        "-o",
        "json",
    ];
    let report = fixture.restore(&to, SOURCE, &extra_args).ok().json();
    assert_eq!(report["postgres"]["server"]["state"], "reading", "{report}");
    let mut standby = standby.adopt();
    wait::until("the standby to stream", || {
        let streams = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
        (fixture.archiving.server.number(streams) == 1).then_some(())
    });
    fixture.wait_for_transfers(50);
    transfers::stop(&fixture.archiving.server, &workload);
    let end = fixture.archiving.server.query("SELECT pg_current_wal_lsn()");
    wait::until("the standby to catch up", || {
        let lag = format!("SELECT greatest(pg_wal_lsn_diff('{end}', pg_last_wal_replay_lsn()), 0)::int8");
        (standby.number(&lag) == 0).then_some(())
    });
    let total_transfers = fixture.transfers();
    fixture.archiving.server.stop();
    assert_eq!(standby.query("SELECT pg_promote()"), "t");
    assert_eq!(transfers::count(&standby), total_transfers);
    assert_eq!(standby.query("SHOW archive_mode"), "on");
    transfers::check_data(&standby);
    standby.stop();
}

#[test]
fn a_server_that_its_service_starts_leaves_no_recovery_target_for_standbys() {
    let mut fixture = Fixture::start();
    let id = fixture.backup();
    fixture.archiving.archive_all();
    fixture.archiving.server.stop();
    let data = fixture.archiving.server.data().to_owned();
    let _ = fixture
        .restore(&data, &format!("{SOURCE}@{id}"), &["--in-place", "--yes"])
        .ok();
    fixture.archiving.server.start();
    let Archiving {
        server,
        cluster,
        base,
        ..
    } = &fixture.archiving;
    wait::until("the server to be promoted", || {
        (server.query("SELECT pg_is_in_recovery()") == "f").then_some(())
    });

    wait::until("the server to reload its settings", || {
        server.query("SHOW recovery_end_command").is_empty().then_some(())
    });
    let report = cluster.ctl(["check", SOURCE]).text();
    assert!(!report.contains("recovery_target"), "{report}");

    let mut standby = server.standby(base.path(), "standby");
    standby.start();
    server.execute("INSERT INTO marks VALUES (1)");
    wait::until("the standby to follow", || {
        (standby.number("SELECT count(*) FROM marks") == 1).then_some(())
    });
    let inherited = "SELECT string_agg(name || '=' || setting, ' ') FROM pg_settings WHERE setting <> boot_val \
        AND name ~ '^(recovery_target|recovery_end_command|restore_command)'";
    assert_eq!(standby.query(inherited), "");
    standby.stop();
    fixture.archiving.server.stop();
}

#[test]
fn either_timeline_can_be_restored_after_a_promotion() {
    let mut fixture = Fixture::start();
    let workload = fixture.archiving.workload(2, 200);
    fixture.wait_for_transfers(50);
    let id = fixture.backup();
    fixture.wait_for_transfers(50);
    fixture.add_mark();
    fixture.wait_for_transfers(50);
    // This backup is on the part of the timeline that is abandoned below.
    let abandoned_backup = fixture.backup();
    fixture.wait_for_transfers(50);
    transfers::stop(&fixture.archiving.server, &workload);
    fixture.archiving.archive_all();
    let old_timeline_transfers = fixture.transfers();

    // Restore the server itself to the mark, in place. It keeps archiving, on a new timeline.
    fixture.archiving.server.stop();
    let data = fixture.archiving.server.data().to_owned();
    let mark = fixture.marks[0].lsn.clone();
    let _ = fixture
        .restore(
            &data,
            &format!("{SOURCE}@{id}"),
            &["--lsn", &mark, "--in-place", "--yes"],
        )
        .ok();
    let auto_conf = data.join("postgresql.auto.conf");
    let text = fs::read_to_string(&auto_conf).unwrap();
    // Comment out the setting by which the restore disabled archiving.
    fs::write(&auto_conf, text.replace("\narchive_mode", "\n#archive_mode")).unwrap();
    fixture.archiving.server.start();
    wait::until("the server to be promoted", || {
        (fixture.archiving.server.query("SELECT pg_is_in_recovery()") == "f").then_some(())
    });
    assert_eq!(fixture.transfers(), fixture.marks[0].transfers);
    fixture
        .archiving
        .server
        .execute("INSERT INTO transfers (a, b, n) SELECT 1, 1, 0 FROM generate_series(1, 7)");
    let new_timeline_transfers = fixture.transfers();
    fixture.archiving.archive_all();
    assert!(
        fixture
            .archiving
            .archived_names()
            .contains(&"00000002.history".to_owned())
    );
    let is_partial = |name: &String| name.starts_with("00000001") && name.ends_with(".partial");
    assert!(fixture.archiving.archived_names().iter().any(is_partial));
    let describe_args = ["describe", "journal", SOURCE, "-o", "json"];
    let timelines = fixture.archiving.cluster.ctl(describe_args).ok().rows();
    assert_eq!(timelines.len(), 2, "{timelines:?}");
    for (timeline, has_history) in timelines.iter().zip([false, true]) {
        assert_eq!(timeline["missing"], serde_json::json!([]));
        assert_eq!(timeline["history"], has_history);
    }

    let to = fixture.archiving.path("never");
    let refused = fixture.restore(&to, &format!("{SOURCE}@{abandoned_backup}"), &["--latest"]);
    assert_ne!(refused.code, 0);
    assert!(refused.stderr.contains("earlier snapshot"), "{}", refused.stderr);
    assert!(!to.exists());
    for (timeline, expected) in [
        ("latest", new_timeline_transfers),
        ("2", new_timeline_transfers),
        ("current", old_timeline_transfers),
    ] {
        let to = fixture.archiving.path("restored");
        let _ = fixture
            .restore(
                &to,
                SOURCE,
                &["--timeline", timeline, "--at", "2999-01-01T00:00:00Z"],
            )
            .expect_code(NOT_FOUND);
        let _ = fixture.restore(&to, SOURCE, &["--timeline", timeline]).ok();
        let mut server = fixture.start_recovered(&to);
        let found = transfers::count(&server);
        assert_eq!(found, expected, "timeline {timeline}");
        transfers::check(&server);
        server.stop();
        fs::remove_dir_all(&to).unwrap();
    }
    fixture.archiving.server.stop();
}
