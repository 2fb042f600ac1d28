//! Tests that a restored copy cannot touch production, that a replacement is a complete server, and that checks find
//! what would keep a server from starting.

mod network;

use crate::sources::redis::assert_reports;
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Server,
        archiving::{AGENT, SOURCE},
        exit_code::{CONFLICT, FINDINGS},
    },
    wait,
};
use holdfast_postgres::OUTSIDE_SETTINGS;
use serde_json::json;
use std::{fs, net::TcpListener};

const INTERNAL_SETTINGS: &str = include_str!("isolation/internal_settings.txt");
const IS_MARKED: &str = "SELECT current_setting('holdfast.restored', true) IS NOT NULL";
const CRON_LAUNCHERS: &str = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'pg_cron launcher'";

/// Fails if the server has a setting that nobody has classified.
pub(super) fn assert_settings_classified(server: &Server) {
    let internal = INTERNAL_SETTINGS.lines().skip(1).flat_map(str::split_whitespace);
    let outside = OUTSIDE_SETTINGS
        .iter()
        .flat_map(|(_, names)| names.iter().copied());
    let known: Vec<&str> = internal.chain(outside).collect();
    let names = server.query("SELECT name FROM pg_settings");
    let unknown: Vec<&str> = names.lines().filter(|name| !known.contains(name)).collect();
    assert!(names.lines().count() > 300, "{names}");
    assert!(
        unknown.is_empty(),
        "add {unknown:?} to OUTSIDE_SETTINGS if they reach outside the data directory, or else to internal_settings.txt"
    );
}

fn assert_is_production(server: &Server, subscription_workers: &str) {
    assert_eq!(server.query(IS_MARKED), "f");
    assert_eq!(
        server.query("SHOW max_logical_replication_workers"),
        subscription_workers
    );
    wait::until("pg_cron to start", || {
        (server.number(CRON_LAUNCHERS) == 1).then_some(())
    });
}

fn return_to_production(cluster: &Cluster, copy: &mut Server) {
    copy.stop();
    let promote = ["promote", copy.data().to_str().unwrap(), "--force"];
    assert_reports(
        cluster.ctl(&promote[..2]),
        CONFLICT,
        "the original is still running",
    );
    let _ = cluster.ctl(promote).ok();
    copy.start();
}

#[test]
fn copies_are_isolated_until_they_replace_the_original() {
    let mut world = Archiving::start("shared_preload_libraries = 'pg_cron, pg_stat_statements'");
    let (scratch, logs) = (world.path("scratch"), world.path("logs"));
    let pid_file = logs.join("server.pid");
    Server::make_dir(&logs);
    world.reconfigure(|text| format!("scratch = \"{}\"\n{text}", scratch.display()));
    for setting in [
        "max_worker_processes = 12".to_owned(),
        "logging_collector = on".to_owned(),
        format!("log_directory = '{}'", logs.display()),
        format!("external_pid_file = '{}'", pid_file.display()),
    ] {
        world.server.execute(&format!("ALTER SYSTEM SET {setting}"));
    }
    world.server.execute(
        "CREATE EXTENSION pg_cron; CREATE TABLE t AS SELECT 1 AS i; CREATE INDEX never_ready ON t (i);
         UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'never_ready'::regclass",
    );
    let _ = world.cluster.backup(SOURCE).ok();
    world.archive_all();

    // The invalid index is a finding, but no defect of the backup.
    let tested = world.cluster.ctl(["verify", SOURCE, "--test-restore", "--wait"]);
    assert_reports(tested, FINDINGS, "never_ready");
    assert_reports(world.cluster.ctl(["status", "--check"]), 0, "invalid indexes");

    // The original has not been restarted, so any file in `logs` would come from a copy.
    let (mut copy, notes) = world.restore_and_start("copy", &["restore", SOURCE]);
    assert!(notes.contains("background jobs of pg_cron do not run"), "{notes}");
    assert_eq!(copy.query(IS_MARKED), "t");
    assert_eq!(copy.number("SELECT count(*) FROM cron.job"), 0);
    // The isolation survives a restart by other means.
    copy.stop();
    copy.start();
    assert_eq!(copy.query("SHOW max_worker_processes"), "0");
    let pause = ["restore", SOURCE, "--name", "archive_all", "--action", "pause"];
    let (mut paused, _) = world.restore_and_start("paused", &pause);
    assert_eq!(paused.query("SHOW cron.max_running_jobs"), "0");
    paused.stop();
    assert_eq!(fs::read_dir(&logs).unwrap().count(), 0);

    return_to_production(&world.cluster, &mut copy);
    assert_is_production(&copy, "4");
    assert_eq!(copy.query("SHOW max_worker_processes"), "12");
    // In another directory, it is not the server of the source.
    assert_eq!(copy.query("SHOW archive_mode"), "off");
    assert!(pid_file.exists());
    let leftovers = "SELECT count(*) FROM pg_file_settings WHERE name LIKE 'holdfast.%'";
    assert_eq!(copy.number(leftovers), 0);
    copy.stop();

    // The runbook "Failed server": the replacement continues the source without any further step.
    world.server.stop();
    let (to, options) = (world.server.data().display().to_string(), world.server.options());
    world.server = Server::at(world.server.data(), world.server.socket_dir()).adopt();
    let replace = [
        "restore",
        SOURCE,
        "--to",
        &to,
        "--in-place",
        "--yes",
        "--production",
        "--start",
    ];
    let target = ["--name", "archive_all", "--server-options", &options];
    let replaced = world.cluster.ctl([&replace[..], &target].concat()).ok().stderr;
    assert!(!replaced.contains("are disabled"), "{replaced}");
    assert_is_production(&world.server, "4");
    world.server.execute("INSERT INTO t VALUES (2)");
    world.archive_all();
    let target =
        "SELECT count(*) FROM pg_file_settings WHERE name = 'recovery_target_name' AND setting <> ''";
    assert_eq!(world.server.number(target), 0);
    let (later, _) = world.restore_and_start("later", &["restore", SOURCE]);
    assert_eq!(later.number("SELECT max(i) FROM t"), 2);
}

#[test]
fn plan_check_tries_the_start_and_the_run_starts_production() {
    let base = Server::base();
    let mut server = Server::init(base.path(), "main");
    let port = server.listen();
    let settings = format!(
        "shared_preload_libraries = pg_cron\nlisten_addresses = '127.0.0.1'\nport = {port}\nunix_socket_directories = '{}'",
        server.socket_dir().display()
    );
    let mut world = Archiving::start_on(Cluster::start(), base, server, &settings, "");
    let targets = world.path("restores");
    Server::make_dir(&targets);
    world.reconfigure(|text| {
        let mut config: toml::Table = format!("{text}\n[action.free]\nrun = 'true'").parse().unwrap();
        config.insert("restore_targets".into(), vec![targets.to_str().unwrap()].into());
        config.to_string()
    });
    let restore = |name: &str| json!({"name": name, "restore": {"source": SOURCE, "agent": AGENT, "to": targets.join(name), "start": true}});
    let check = |world: &Archiving, steps: &[serde_json::Value]| {
        let plan = format!("kind: RecoveryPlan\nname: app\nsteps: {}\n", json!(steps));
        world.cluster.apply(&plan);
        world.cluster.ctl(["plan", "check", "app"])
    };
    // The running server does not read these settings, but its backups contain them.
    let back_up_with = |world: &Archiving, lines: &str| {
        fs::write(world.server.data().join("postgresql.auto.conf"), lines).unwrap();
        let _ = world.cluster.backup(SOURCE).ok();
    };
    fs::write(world.server.data().join("server.crt"), "no certificate").unwrap();
    fs::write(world.server.data().join("server.key"), "no key").unwrap();
    Server::chown_all(world.server.data());
    for (lines, problem) in [
        // This address is reserved for documentation.
        (
            "listen_addresses = '192.0.2.10'",
            "listen_addresses names 192.0.2.10",
        ),
        ("ssl = on", "could not load server certificate"),
        ("lc_time = 'xx_XX'", "setting lc_time"),
    ] {
        back_up_with(&world, lines);
        assert_reports(check(&world, &[restore("db")]), FINDINGS, problem);
    }

    // The original would be down in a disaster, and the trial does not disturb it.
    back_up_with(&world, "");
    world.archive_all();
    let conflict = format!("another server uses port {port}");
    assert_reports(check(&world, &[restore("db")]), 0, &conflict);
    assert_eq!(world.server.number("SELECT 1"), 1);
    let twice = check(&world, &[restore("db"), restore("second")]);
    assert_reports(twice, FINDINGS, "the server of an earlier step also uses");

    // Any other server on the port fails the check, unless an earlier step may stop it.
    world.server.stop();
    let other = TcpListener::bind(("127.0.0.1", port)).unwrap();
    assert_reports(check(&world, &[restore("db")]), FINDINGS, &conflict);
    let to = targets.join("db").display().to_string();
    let dry_run = ["restore", SOURCE, "--to", &to, "--start", "--dry-run"];
    // Only a production server uses the saved port.
    let _ = world.cluster.ctl(dry_run).ok();
    let free = json!({"name": "free", "command": {"agent": AGENT, "name": "free"}});
    assert_reports(
        check(&world, &[free, restore("db")]),
        0,
        "only if an earlier step",
    );
    assert_eq!(fs::read_dir(&targets).unwrap().count(), 0);

    drop(other);
    let _adopted = Server::at(&targets.join("db"), world.server.socket_dir()).adopt();
    let run = world.cluster.ctl(["plan", "run", "app"]);
    assert_reports(run, 0, "configured for production");
    // The restored server has the original's address, but another directory. The run may be an exercise, so it runs no
    // subscriptions.
    assert_is_production(&world.server, "0");
    assert_eq!(world.server.query("SHOW archive_mode"), "off");
}
