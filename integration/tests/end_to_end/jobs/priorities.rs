//! Tests that priorities decide which backups start, and that an adaptive interval follows the change rate.

use crate::sources::commands::{self, random_bytes};
use holdfast_integration::{
    harness::{Cluster, Options, restored_root, source_document},
    wait,
};
use serde_json::Value;
use std::{fmt::Write as _, fs};

const SOURCE: &str = "db1/files";
const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;

/// A cluster with one agent and a clock that the test advances.
struct Fixture {
    cluster: Cluster,
    clock_offset: u64,
}

impl Fixture {
    /// Starts the cluster. `sections` are appended to the agent's configuration.
    fn start(sections: &str) -> Self {
        let mut cluster = Cluster::start_with(Options {
            pipeline: vec![("workers".into(), 1)],
            ..Options::with_test_clock()
        });
        commands::add_agent(&mut cluster, sections);
        fs::write(cluster.dir().join("files/note"), "text").unwrap();
        Self {
            cluster,
            clock_offset: 0,
        }
    }

    fn apply_files(&self, policy: &str) {
        let source = source_document(SOURCE, &self.cluster.dir().join("files"), &[]);
        self.cluster.apply(&format!("{source}policy: {policy}\n"));
    }

    fn advance(&mut self, seconds: u64) {
        self.clock_offset += seconds;
        self.cluster.set_clock_ahead(self.clock_offset);
    }

    fn rows(&self, kind: &str) -> Vec<Value> {
        self.cluster.ctl(["get", kind, "-o", "json"]).ok().rows()
    }

    fn schedule(&self) -> Value {
        self.rows("schedule").remove(0)
    }

    /// Advances the clock, waits for the backup that is then due, and returns the new interval in seconds. The
    /// schedule's `whole_at` is the time of the last complete backup.
    fn advance_until_backup(&mut self, seconds: u64) -> u64 {
        let before = self.schedule()["whole_at"].clone();
        self.advance(seconds);
        let schedule = wait::until("the scheduled backup", || {
            Some(self.schedule()).filter(|schedule| schedule["whole_at"] != before)
        });
        schedule["interval_seconds"].as_u64().unwrap()
    }

    fn wait_for_protection(&self, wanted: &str) {
        wait::until(&format!("the source to be {wanted}"), || {
            let status = self.cluster.ctl(["status", "-o", "json"]).json();
            (status["protection"][0]["state"] == wanted).then_some(())
        });
    }

    /// The IDs of the jobs that are in one of `states` and whose source name starts with `prefix`.
    fn jobs(&self, prefix: &str, states: &[&str]) -> Vec<String> {
        let text = |job: &Value, key: &str| job[key].as_str().unwrap().to_owned();
        let jobs = self.rows("jobs").into_iter().filter(|job| {
            text(job, "source").starts_with(prefix) && states.contains(&text(job, "state").as_str())
        });
        jobs.map(|job| text(&job, "id")).collect()
    }
}

#[test]
fn priorities_order_backups_without_starving_any_or_delaying_restores() {
    // Each class has a name, a priority, the hour at which it is due, and a number of sources. The least urgent backups
    // are due first, and the most urgent ones last.
    let classes = [("low", "P2", 1, 6), ("bulk", "P1", 2, 34), ("high", "P0", 3, 2)];
    let (mut sections, mut documents) = (String::new(), Vec::new());
    for (class, priority, hour, count) in classes {
        documents.push(format!(
            "kind: Policy\nname: {class}\npriority: {priority}\nschedule: '0 {hour} * * *'\ntime_zone: UTC\n"
        ));
        for number in 0..count {
            let endless = "while kill -0 $PPID; do sleep 1; done";
            writeln!(sections, "[command.{class}{number}]\nbackup = '{endless}'").unwrap();
            documents.push(format!(
                "kind: Source\nname: db1/{class}{number}\ncommand: {{}}\npolicy: {class}\n"
            ));
        }
    }
    let mut fixture = Fixture::start(&sections);
    fixture.apply_files("none");
    let _ = fixture.cluster.backup(SOURCE).ok();
    // Move the clock to 08:00, so that no backup is due until it is advanced again.
    fixture.advance((DAY + 8 * HOUR - holdfast_core::unix_millis(holdfast_core::now()) / 1000 % DAY) % DAY);
    fixture.cluster.wait_connected(commands::AGENT);
    fixture.cluster.apply(&documents.join("---\n"));
    fixture.advance(DAY);

    let active = |class: &str| fixture.jobs(&format!("db1/{class}"), &["queued", "offered", "running"]);
    let running = |class: &str| fixture.jobs(&format!("db1/{class}"), &["running"]);
    // The cluster admits 32 backups, and the agent runs 16 at once. The empty class matches all sources.
    wait::until("the cluster's and the agent's slots to fill", || {
        (active("").len() == 32 && running("").len() == 16).then_some(())
    });
    assert_eq!(
        ["high", "bulk", "low"].map(|class| active(class).len()),
        [2, 26, 4]
    );
    wait::until("the urgent backups", || {
        (running("high").len() == 2).then_some(())
    });

    let target = fixture.cluster.dir().join("agent-restores/new");
    fs::create_dir_all(target.parent().unwrap()).unwrap();
    let restore = [
        "restore",
        SOURCE,
        "--agent",
        "db1",
        "--to",
        target.to_str().unwrap(),
    ];
    let _ = fixture.cluster.ctl(restore).ok();
    let restored = restored_root(&target, &fixture.cluster.dir().join("files"));
    assert_eq!(fs::read_to_string(restored.join("note")).unwrap(), "text");

    // The slots that become free go to P2, which is entitled to a share of them, although older P1 jobs are queued.
    for job in running("bulk").iter().take(2) {
        let _ = fixture.cluster.ctl(["job", "cancel", job]).ok();
    }
    wait::until("the share of P2", || {
        (running("low").len() == 2 && running("bulk").len() == 12).then_some(())
    });
    let schedule_output = fixture
        .cluster
        .ctl(["get", "schedule", "db1/high0", "-o", "json"]);
    assert_eq!(schedule_output.ok().rows()[0]["priority"], "P0");
}

#[test]
fn the_interval_and_the_deadline_follow_the_change_rate() {
    let mut fixture = Fixture::start("");
    let policy = "kind: Policy\nname: adaptive\nadaptive: {min: 1h, max: 8h, target: 256KiB}\n";
    fixture.cluster.apply(policy);
    fixture.apply_files("adaptive");
    let assert_explains = |fixture: &Fixture, part: &str| {
        let table = fixture.cluster.ctl(["get", "schedule"]).ok().text();
        assert!(table.contains(part), "{table}");
    };
    assert_explains(
        &fixture,
        "every 1h (the minimum): the change rate is not known yet",
    );

    let mut intervals = vec![HOUR];
    for round in 0..4 {
        intervals.push(fixture.advance_until_backup(intervals[round]));
    }
    let hours: Vec<u64> = intervals.iter().map(|interval| interval / HOUR).collect();
    assert_eq!(hours, [1, 1, 2, 6, 8]);
    assert_explains(
        &fixture,
        "every 8h (the maximum): recent backups found no new data",
    );

    // Long after the minimum interval, nothing is due or overdue.
    fixture.advance(7 * HOUR);
    fixture.wait_for_protection("protected");
    assert_eq!(fixture.cluster.snapshots(SOURCE).len(), 4);

    // Change three times the target amount within 8 hours.
    fs::write(
        fixture.cluster.dir().join("files/new"),
        random_bytes(1, 768 << 10),
    )
    .unwrap();
    let interval = fixture.advance_until_backup(HOUR);
    assert_eq!(interval / HOUR, 2);
    assert_explains(&fixture, "changes per hour, and the target is 256");

    let before = fixture.schedule();
    fixture.cluster.kill_agent(commands::AGENT);
    fixture.cluster.stop_controller();
    fixture.cluster.start_controller(None);
    fixture.cluster.wait_ready();
    assert_eq!(fixture.schedule(), before);

    // The source becomes overdue long before the maximum interval.
    fixture.advance(4 * HOUR);
    fixture.wait_for_protection("at-risk");
    let status = fixture.cluster.ctl(["status"]).text();
    assert!(
        status.contains("its last restorable backup is 4 h old"),
        "{status}"
    );
    fixture.cluster.start_agent(commands::AGENT, None);
    fixture.wait_for_protection("protected");
    assert_eq!(fixture.cluster.snapshots(SOURCE).len(), 6);
}
