//! Tests the extra backups that `max_replay` starts, and the recovery time that `status` estimates.

use super::NO_FSYNC;
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Options, Server,
        archiving::{AGENT, SOURCE},
        console::Console,
    },
    wait,
};
use serde_json::{Value, json};

/// A policy whose schedule starts no backup during a test.
const RARE: &str =
    "kind: Policy\nname: rare\nschedule: '@every 366d'\nkeep: {last: 1, at_least: 1, manual: true}\n";

/// Starts a server with segments of 1 MiB, and takes its first backup. `settings` end the source's document.
fn start(options: Options, settings: &str) -> Archiving {
    let base = Server::base();
    let server = Server::init_small(base.path(), "main");
    let world = Archiving::start_on(Cluster::start_with(options), base, server, NO_FSYNC, "");
    let _ = world.cluster.backup(SOURCE).ok();
    let source = format!("kind: Source\nname: {SOURCE}\npolicy: rare\n{settings}\n");
    world.cluster.apply(&format!("{RARE}---\n{source}"));
    world
}

fn status(world: &Archiving) -> Value {
    world.cluster.ctl(["status", "-o", "json"]).ok().json()
}

fn has_alert(world: &Archiving, title: &str) -> bool {
    let status = status(world);
    (status["alerts"].as_array().unwrap().iter()).any(|alert| alert["title"] == title)
}

#[test]
fn wal_starts_extra_backups_which_retention_thins() {
    let mut world = start(
        Options::with_test_clock(),
        "postgres: {fast_checkpoint: true, max_replay: 4MiB}",
    );
    // Other tests keep the machine busy.
    world.reconfigure(|text| format!("test_pressure_limit = 100\n{text}"));
    let extras = |world: &Archiving| {
        let mut jobs = world.cluster.ctl(["get", "jobs", "-o", "json"]).ok().rows();
        jobs.retain(|job| job["requested_by"] == "policy/rare/max_replay" && job["state"] == "succeeded");
        jobs
    };
    for round in 1..=5 {
        // Segments that follow each other this quickly count as full.
        (0..6).for_each(|_| world.archive_all());
        // End the pause after the previous backup, and the period in which the server counts as busy.
        world.cluster.set_clock_ahead(round * 600);
        wait::until("an extra backup", || {
            (extras(&world).len() as u64 >= round).then_some(())
        });
    }
    let newest = format!("{SOURCE}@{}", extras(&world)[0]["snapshot"].as_str().unwrap());
    let manifest = world
        .cluster
        .ctl(["cat", &newest, "/postgresql/backup/backup.json"]);
    assert_eq!(manifest.ok().json()["reading"]["is_increment"], true);

    // The oldest snapshot is the first backup, which `last: 1` retains.
    let plan = world
        .cluster
        .ctl(["retention", "plan", SOURCE, "-o", "json"])
        .ok()
        .rows();
    let goes = Vec::from_iter(plan.iter().map(|decision| decision["goes"] == true));
    assert_eq!(goes[..3], [false; 3], "{plan:#?}");
    assert!(goes.contains(&true) && goes.last() == Some(&false), "{plan:#?}");

    // A new leader knows the setting and the WAL, and reports that the window prevents the next backup.
    let opens_at = (holdfast_core::unix_millis(holdfast_core::now()) / 3_600_000 + 12) % 24;
    let window = format!("time_zone: UTC\nwindow: '{opens_at}:00-{opens_at}:30'\n");
    world.cluster.apply(&format!("{RARE}{window}"));
    world.cluster.stop_controller();
    world.cluster.start_controller(None);
    world.cluster.wait_ready();
    world.cluster.wait_connected(AGENT);
    (0..10).for_each(|_| world.archive_all());
    wait::until("the report of too much WAL", || {
        has_alert(&world, "Too much WAL to replay").then_some(())
    });
}

#[test]
fn status_estimates_the_recovery_time_and_compares_it_with_the_rto() {
    const TOO_LONG: &str = "Recovery may take too long";
    // The limit makes the test restore take several seconds.
    let mut world = start(
        Options::default(),
        "postgres: {fast_checkpoint: true}\nlimits: {bandwidth: 1MB/s}",
    );
    let scratch = world.path("scratch");
    world.reconfigure(|text| format!("scratch = {scratch:?}\n{text}"));
    let apply_plan = |rto: &str| {
        let step =
            json!({"name": "db", "restore": {"source": SOURCE, "agent": AGENT, "to": world.path("copy")}});
        let plan = format!("kind: RecoveryPlan\nname: shop\nrto: {rto}\nsteps: [{step}]\n");
        world.cluster.apply(&plan);
    };
    apply_plan("1s");
    let time = status(&world)["recovery_times"][0].clone();
    assert!(time["basis"] == "none" && time["estimate_ms"].is_null(), "{time}");
    assert!(!has_alert(&world, TOO_LONG));
    let (console, page) = (Console::start(&world.cluster), format!("/source?source={SOURCE}"));
    let _ = console.get(&page).shows(&["Recovery time Unknown No estimate"]);

    world.archive_all();
    let _ = world
        .cluster
        .ctl(["verify", SOURCE, "--test-restore", "--wait"])
        .ok();
    let time = status(&world)["recovery_times"][0].clone();
    assert!(
        time["basis"] == "estimate" && time["tested_at"].is_string(),
        "{time}"
    );
    let _ = console.get(&page).shows(&["Recovery time About", "Estimated "]);
    let text = world.cluster.ctl(["status", "-o", "wide"]).ok().text();
    assert!(
        text.contains(&format!("recovery   {SOURCE}: estimated ")),
        "{text}"
    );
    assert_eq!(
        has_alert(&world, TOO_LONG),
        time["estimate_ms"].as_u64().unwrap() > 1000
    );
    apply_plan("1h");
    assert!(!has_alert(&world, TOO_LONG));

    // The estimate is the same once the measurements are recorded.
    wait::until("the measurements to be recorded", || {
        let tasks = world.cluster.ctl(["get", "tasks", "-o", "json"]).ok().text();
        tasks.contains("recorded the test restore").then_some(())
    });
    assert_eq!(
        status(&world)["recovery_times"][0]["estimate_ms"],
        time["estimate_ms"]
    );
}
