//! Scheduled backups and retention follow the policy without an operator, even after the controller or the host was
//! down. The programs read a clock offset from a file, so that a night passes in a moment.
//!
//! In the JSON output, `whole_at` is the time of the last complete scheduled backup, and `goes` marks a snapshot that
//! retention would delete. Exit code 4 of `status --check` means that problems were found.

use holdfast_integration::{
    harness::{
        Cluster, Options, Receiver,
        exit_code::{FAILURE, FINDINGS},
        source_document,
    },
    tree, wait,
};
use serde_json::Value;
use std::{fs, path::PathBuf, time::Duration};

/// The environment variable that names the clock file, and the file's name in the cluster's directory.
const CLOCK: (&str, &str) = ("HOLDFAST_TEST_CLOCK", "clock");
const SOURCE: &str = "web1/data";
const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
/// Twice the time for which a problem must be present or absent before a notification is sent.
const ALERT_STEP_SECONDS: u64 = HOUR / 3;
/// How long to wait for a notification before the clocks are advanced again.
const ALERT_STEP_TIMEOUT: Duration = Duration::from_secs(15);
const NIGHTLY: &str = "kind: Policy\nname: nightly\nschedule: '0 2 * * *'\ntime_zone: UTC\n";

/// A cluster with a nightly policy and an adjustable clock.
struct NightlyCluster {
    cluster: Cluster,
    /// Seconds by which the programs' clock is ahead.
    clock_offset: u64,
}

impl NightlyCluster {
    fn start(policy: &str) -> Self {
        let cluster = Cluster::start_with(Options {
            env: vec![(CLOCK.0.into(), CLOCK.1.into())],
            ..Options::default()
        });
        let mut nights = Self {
            cluster,
            clock_offset: 0,
        };
        let root = nights.root();
        fs::create_dir_all(&root).unwrap();
        nights.cluster.add_agent("web1", &[&root]);
        // Start at 08:00, so that no scheduled run falls between two steps, whatever the real time is.
        nights
            .advance((DAY + 8 * HOUR - holdfast_core::unix_millis(holdfast_core::now()) / 1000 % DAY) % DAY);
        let source = source_document(SOURCE, &root, &[]) + "policy: nightly\n";
        nights.cluster.apply(&format!("{policy}---\n{source}"));
        nights
    }

    /// Configures a webhook that receives alerts, and a ping that is sent while there are no problems.
    fn enable_notifications(&mut self, receiver: &Receiver) {
        let config = self.cluster.controller_config();
        // Depending on the weekday, the weekly report would keep the controller busy during a clock step.
        let mut text = format!("report = \"never\"\n{}", fs::read_to_string(&config).unwrap());
        text += &format!(
            "\n[notify.ops]\nwebhook = {{ style = \"generic\", url = {:?} }}\n[notify.alive]\nping = {{ url = {:?} }}\n",
            receiver.url("/ops"),
            receiver.url("/ping")
        );
        fs::write(config, text).unwrap();
        self.restart_controller();
    }

    fn restart_controller(&mut self) {
        self.cluster.stop_controller();
        self.cluster.start_controller(None);
        self.cluster.wait_ready();
    }

    fn root(&self) -> PathBuf {
        self.cluster.dir().join("data")
    }

    /// Advances all clocks by `seconds`.
    fn advance_clocks(&mut self, seconds: u64) {
        self.clock_offset += seconds;
        self.cluster.set_clock_ahead(self.clock_offset);
    }

    /// Advances all clocks by `seconds`, and waits until the agent is connected.
    fn advance(&mut self, seconds: u64) {
        self.advance_clocks(seconds);
        self.cluster.wait_connected("web1");
    }

    /// Advances all clocks past the settling time of alerts, until `is_sent` returns true. That time starts when the
    /// controller first notices a change, which can be after the first step.
    fn advance_until_notified(&mut self, description: &str, is_sent: impl Fn() -> bool) {
        wait::until(description, || {
            self.advance_clocks(ALERT_STEP_SECONDS);
            wait::poll(ALERT_STEP_TIMEOUT, || is_sent().then_some(()))
        });
    }

    /// Advances all clocks by `seconds`, and sets the controller's wall clock `skew` seconds ahead of the others.
    fn advance_with_skew(&mut self, seconds: u64, skew: i64) {
        self.clock_offset += seconds;
        let temporary = self.cluster.dir().join("clock.new");
        fs::write(
            &temporary,
            format!("{} {} {skew}", self.clock_offset, self.cluster.controller().pid()),
        )
        .unwrap();
        rustix::fs::rename(&temporary, self.cluster.dir().join(CLOCK.1)).unwrap();
    }

    fn json(&self, args: &[&str]) -> Value {
        self.cluster.ctl(args.iter().chain(&["-o", "json"])).ok().json()
    }

    fn schedule(&self) -> Value {
        self.json(&["get", "schedule", SOURCE])["items"][0].clone()
    }

    fn snapshots(&self) -> Vec<Value> {
        self.json(&["get", "snapshots", SOURCE])["items"]
            .as_array()
            .unwrap()
            .clone()
    }

    /// Writes `content` to the source, advances one day and waits for the scheduled backup.
    fn run_night(&mut self, content: &str) {
        let before = self.schedule()["whole_at"].clone();
        fs::write(self.root().join("night"), content).unwrap();
        self.advance(DAY);
        wait::until("the scheduled backup", || {
            (self.schedule()["whole_at"] != before).then_some(())
        });
    }

    /// The content of the file `night` in the selected snapshot.
    fn restored_content(&self, selector: &str) -> String {
        let file = self.root().join("night");
        self.cluster
            .ctl(["cat", selector, file.to_str().unwrap()])
            .ok()
            .text()
    }
}

#[test]
fn nightly_backups_run_and_expire_by_policy() {
    let mut nights = NightlyCluster::start(&format!("{NIGHTLY}keep: {{daily: 3, at_least: 2}}\n"));
    let manual = nights.cluster.backup(SOURCE).ok();
    drop(manual);
    for night in 1..=6 {
        if night == 4 {
            nights.restart_controller();
        }
        nights.run_night(&night.to_string());
    }
    // The policy keeps three snapshots. It does not apply to the manual one.
    wait::until("old snapshots to be deleted", || {
        (nights.snapshots().len() == 4).then_some(())
    });
    let kept: Vec<String> = nights
        .snapshots()
        .iter()
        .filter(|snapshot| snapshot["policy"] == "nightly")
        .map(|snapshot| nights.restored_content(&format!("{SOURCE}@{}", snapshot["id"].as_str().unwrap())))
        .collect();
    assert_eq!(kept, ["6", "5", "4"]);
    let plan = nights.json(&["retention", "plan", SOURCE]);
    assert!(
        plan["items"]
            .as_array()
            .unwrap()
            .iter()
            .all(|decision| decision["goes"] == false),
        "{plan:#}"
    );
    let audit = nights.cluster.ctl(["audit"]).ok().text();
    assert!(audit.contains("retention.apply"), "{audit}");

    // Deleted snapshots can be undeleted for a week. Garbage collection then removes them automatically.
    let deleted = nights.json(&["get", "snapshots", SOURCE, "--include-deleted"]);
    // Six nightly snapshots and the manual one.
    assert_eq!(deleted["items"].as_array().unwrap().len(), 7);
    nights.run_night("7");
    nights.advance(8 * DAY);
    wait::until("garbage collection", || {
        let tasks = nights.json(&["get", "tasks", "collection"]);
        tasks["items"][0]["done"]
            .as_str()
            .is_some_and(|done| done.starts_with("removed"))
            .then_some(())
    });
    let _ = nights.cluster.ctl(["verify", "--read-data"]).ok();
    nights
        .cluster
        .assert_restores(SOURCE, &nights.root(), &tree::read(&nights.root()));
}

#[test]
fn missed_runs_are_caught_up_once_and_failures_are_retried() {
    let mut nights = NightlyCluster::start(NIGHTLY);
    nights.run_night("1");
    nights.cluster.kill_agent("web1");
    let before = nights.snapshots().len();
    let first_backup_at = nights.schedule()["whole_at"].clone();
    nights.advance_clocks(5 * DAY);
    wait::until("the schedule to report the disconnected agent", || {
        let waits_for = nights.schedule()["waits_for"].clone();
        waits_for
            .as_str()
            .is_some_and(|reason| reason.contains("not connected"))
            .then_some(())
    });
    nights.cluster.start_agent("web1", None);
    // A snapshot is visible before its job has finished, so wait for the schedule to record the job.
    let missed_backup_at = wait::until("the backup that was missed", || {
        Some(nights.schedule()["whole_at"].clone()).filter(|at| *at != first_backup_at)
    });
    assert_eq!(nights.snapshots().len(), before + 1);

    // The source's directory disappears for a while.
    let (root, moved) = (nights.root(), nights.cluster.dir().join("away"));
    rustix::fs::rename(&root, &moved).unwrap();
    nights.advance(DAY);
    wait::until("the run to fail", || {
        (nights.schedule()["failures"] == 1).then_some(())
    });
    assert_eq!(nights.schedule()["is_retry"], true);
    rustix::fs::rename(&moved, &root).unwrap();
    nights.advance(HOUR / 4);
    wait::until("the retry", || {
        (nights.schedule()["whole_at"] != missed_backup_at).then_some(())
    });
    assert_eq!(nights.schedule()["failures"], 0);
    // One backup covers all missed nights, and no other runs before the next night.
    wait::pause_for(Duration::from_secs(3));
    assert_eq!(nights.snapshots().len(), before + 2);
}

#[test]
fn a_source_can_follow_another_one() {
    let mut nights = NightlyCluster::start(NIGHTLY);
    let second = source_document("web1/later", &nights.root(), &[]) + "policy: second\n";
    let policy = format!("kind: Policy\nname: second\nrun_after: {SOURCE}\n");
    nights.cluster.apply(&format!("{policy}---\n{second}"));
    let second_schedule =
        |nights: &NightlyCluster| nights.json(&["get", "schedule", "web1/later"])["items"][0].clone();
    let waits_for = second_schedule(&nights)["waits_for"].clone();
    assert_eq!(waits_for, format!("the next backup of {SOURCE}"));
    for _ in 0..2 {
        let before = second_schedule(&nights)["whole_at"].clone();
        nights.run_night("1");
        let after = wait::until("the second backup", || {
            Some(second_schedule(&nights)["whole_at"].clone()).filter(|at| *at != before)
        });
        assert!(after.as_str() > nights.schedule()["whole_at"].as_str());
    }
    // Each backup of the first source triggers exactly one of the second.
    wait::pause_for(Duration::from_secs(2));
    let listed = nights.json(&["get", "snapshots", "web1/later"]);
    assert_eq!(listed["items"].as_array().unwrap().len(), 2);
}

#[test]
fn alert_is_sent_once_when_raised_and_when_resolved() {
    let receiver = Receiver::start();
    let mut nights = NightlyCluster::start(NIGHTLY);
    nights.enable_notifications(&receiver);
    let _ = nights.cluster.ctl(["notify", "test"]).ok();
    assert!(receiver.wait("/ops", 1).1.contains("\"is_test\":true"));
    nights.run_night("1");
    let _ = nights.cluster.ctl(["status", "--check"]).ok();
    let calls = receiver.requests("/ping").len();
    nights.advance(2 * HOUR);
    let _ = receiver.wait("/ping", calls + 1);

    nights.cluster.kill_agent("web1");
    nights.advance_clocks(2 * DAY);
    wait::until("status to report the problem", || {
        (nights.cluster.ctl(["status", "--check"]).code == FINDINGS).then_some(())
    });
    wait::until("status to name the cause", || {
        (nights.json(&["status"])["alerts"][0]["cause"] == "agent web1 is not connected").then_some(())
    });
    // An alert is sent only once the problem has persisted for a while.
    wait::pause_for(Duration::from_secs(3));
    assert_eq!(receiver.reported_problems("/ops", "new"), []);
    nights.advance_until_notified("the alert", || {
        !receiver.reported_problems("/ops", "new").is_empty()
    });
    let _ = receiver.wait("/ping/fail", 1);

    // Neither a new schedule nor a restart resolves the alert.
    nights.cluster.apply(&NIGHTLY.replace("0 2", "0 11"));
    nights.restart_controller();
    assert_eq!(nights.json(&["status"])["protection"][0]["state"], "at-risk");
    nights.advance_clocks(HOUR);
    wait::pause_for(Duration::from_secs(4));
    let alerts = receiver.reported_problems("/ops", "new");
    assert_eq!(alerts.len(), 1, "{alerts:?}");
    // An alert is a pair of its subject and its text.
    assert!(alerts[0].0 == SOURCE && alerts[0].1.contains("old"), "{alerts:?}");

    nights.cluster.start_agent("web1", None);
    wait::until("a backup", || {
        (nights.cluster.ctl(["status", "--check"]).code == 0).then_some(())
    });
    wait::pause_for(Duration::from_secs(3));
    assert_eq!(receiver.reported_problems("/ops", "solved"), []);
    let resolved = [(SOURCE.to_owned(), format!("resolved: {}", alerts[0].1))];
    nights.advance_until_notified("the resolution notice", || {
        receiver.reported_problems("/ops", "solved") == resolved
    });
}

#[test]
fn ten_year_clock_jump_alerts_and_deletes_nothing() {
    const TEN_YEARS: i64 = 3653 * DAY as i64;
    let receiver = Receiver::start();
    let mut nights = NightlyCluster::start(&format!("{NIGHTLY}keep: {{within: 30d, at_least: 1}}\n"));
    nights.enable_notifications(&receiver);
    for night in ["1", "2", "3"] {
        nights.run_night(night);
    }
    let snapshot_ids = nights.cluster.snapshots(SOURCE);
    let _ = nights.cluster.ctl(["snapshot", "delete", &snapshot_ids[1]]).ok();
    let was_notified = |kind, phrase: &str| {
        receiver
            .reported_problems("/ops", kind)
            .iter()
            .any(|alert| alert.1.contains(phrase))
    };
    for (skew, phrase) in [
        (TEN_YEARS, "clock jumped forward"),
        (-TEN_YEARS, "clock jumped back"),
    ] {
        // Pass a night with the wrong date, on which every duty is due.
        nights.advance_with_skew(DAY, skew);
        wait::until("the clock alert", || {
            nights.advance_with_skew(5, skew);
            was_notified("new", phrase).then_some(())
        });
        wait::until("the log to report the clock jump", || {
            nights
                .cluster
                .controller()
                .lines()
                .iter()
                .any(|line| line.contains(phrase))
                .then_some(())
        });
        let status = nights.cluster.ctl(["status"]);
        assert!(
            status.code != 0 && status.stderr.contains("date -u"),
            "{}",
            status.stderr
        );
        wait::until("the resolution notice", || {
            nights.advance_with_skew(5, 0);
            was_notified("solved", phrase).then_some(())
        });
        nights.cluster.wait_ready();
    }
    nights.run_night("4");
    wait::until("garbage collection", || {
        (nights.cluster.ctl(["gc"]).code == 0).then_some(())
    });
    let _ = nights
        .cluster
        .ctl(["snapshot", "undelete", &snapshot_ids[1]])
        .ok();
    for (id, night) in snapshot_ids.iter().zip(["3", "2", "1"]) {
        assert_eq!(nights.restored_content(&format!("{SOURCE}@{id}")), night);
    }
}

#[test]
fn snapshots_of_a_deleted_host_are_kept_until_the_shown_date() {
    let mut nights = NightlyCluster::start(&format!("{NIGHTLY}keep: {{daily: 3}}\n"));
    nights.run_night("1");
    nights.run_night("2");
    let soon = nights.schedule()["overdue_at"].as_str().unwrap().to_owned();
    nights.cluster.kill_agent("web1");
    let shown_kept_until =
        |nights: &NightlyCluster| nights.json(&["get", "sources"])["items"][0]["kept_until"].clone();
    let default_kept_until = nights.json(&["delete", "agent", "web1"])["kept_until"].clone();
    assert!(
        default_kept_until.as_str().unwrap() > soon.as_str()
            && shown_kept_until(&nights) == default_kept_until
    );
    assert_eq!(nights.json(&["status"])["warnings"], serde_json::json!([]));
    nights.json(&["delete", "agent", "web1", "--keep-until", "forever"]);
    assert!(shown_kept_until(&nights).is_null());
    nights.json(&["delete", "agent", "web1", "--keep-until", &soon]);
    let day = &soon[..10];
    let plan = nights.json(&["retention", "plan", SOURCE]).to_string();
    assert_eq!(plan.matches(&format!("kept until {day}")).count(), 2, "{plan}");
    assert!(nights.json(&["status"])["warnings"].to_string().contains(day));
    let newest = nights.cluster.snapshots(SOURCE).remove(0);
    nights.advance_with_skew(4 * DAY, 0);
    wait::until("the host's snapshots to be deleted", || {
        nights.snapshots().is_empty().then_some(())
    });
    let _ = nights.cluster.ctl(["snapshot", "undelete", &newest]).ok();
    assert_eq!(nights.restored_content(SOURCE), "2");
}

#[test]
fn new_host_with_the_same_name_does_not_shorten_retention() {
    let mut nights = NightlyCluster::start(&format!("{NIGHTLY}keep: {{daily: 3}}\n"));
    nights.run_night("1");
    nights.run_night("2");
    nights.cluster.kill_agent("web1");
    nights.json(&["delete", "agent", "web1", "--keep-until", "forever"]);
    fs::remove_dir_all(&nights.cluster.agent("web1").state_dir).unwrap();
    fs::remove_file(&nights.cluster.agent("web1").config).unwrap();
    let root = nights.root();
    nights.cluster.join_agent("web1", &[&root]);
    nights
        .cluster
        .apply(&format!("{NIGHTLY}keep: {{last: 1, at_least: 1}}\n"));
    let plan = nights.json(&["retention", "plan", SOURCE]).to_string();
    assert!(plan.contains("an earlier host with this name"), "{plan}");
}

#[test]
fn scheduled_test_restore_runs_and_records_its_verdict() {
    let mut nights = NightlyCluster::start(&format!("{NIGHTLY}test_restore: '0 6 * * *'\n"));
    let (root, scratch) = (nights.root(), nights.cluster.dir().join("scratch"));
    fs::create_dir(root.join("dir")).unwrap();
    std::os::unix::fs::symlink("nowhere", root.join("dir/link")).unwrap();
    fs::File::create(root.join("sparse"))
        .unwrap()
        .set_len(20 << 20)
        .unwrap();
    nights.run_night("1");
    let warnings = |nights: &NightlyCluster| nights.json(&["status"])["warnings"].to_string();
    wait::until("the warning about the missing scratch directory", || {
        warnings(&nights).contains("could not be run").then_some(())
    });
    let config = nights.cluster.agent("web1").config.clone();
    fs::write(
        &config,
        format!("scratch = {scratch:?}\n{}", fs::read_to_string(&config).unwrap()),
    )
    .unwrap();
    nights.cluster.start_agent("web1", None);
    // Make a file immutable, if this process is permitted to. The test restore must clean up its immutable copy.
    let locked = fs::File::create(root.join("dir/locked")).unwrap();
    let flags = rustix::fs::ioctl_getflags(&locked).unwrap_or(rustix::fs::IFlags::empty());
    let _ = rustix::fs::ioctl_setflags(&locked, flags | rustix::fs::IFlags::IMMUTABLE);
    nights.run_night("2");
    let _ = rustix::fs::ioctl_setflags(&locked, flags);
    let verdict = |nights: &NightlyCluster| {
        nights.json(&["get", "sources"])["items"][0]["last_test"]["verdict"].clone()
    };
    assert_eq!(
        wait::until("the scheduled test restore", || Some(verdict(&nights))
            .filter(|verdict| !verdict.is_null())),
        "ok"
    );
    let test = ["verify", SOURCE, "--test-restore", "--wait"];
    let text = nights.cluster.ctl(test).ok().text();
    assert!(text.contains("3 files"), "{text}");
    assert_eq!(warnings(&nights), "[]");
    assert_eq!(fs::read_dir(&scratch).unwrap().count(), 0);

    // Overwrite every pack with zeros, so that the next test restore fails.
    for dir in fs::read_dir(nights.cluster.store_dir().join("packs")).unwrap() {
        for pack in fs::read_dir(dir.unwrap().path()).unwrap() {
            let pack = pack.unwrap();
            fs::write(pack.path(), vec![0; pack.metadata().unwrap().len() as usize]).unwrap();
        }
    }
    let failed = nights.cluster.ctl(test).expect_code(FAILURE);
    assert_eq!(verdict(&nights), "failed", "{}", failed.stderr);
    assert!(warnings(&nights).contains("test restore"));
    assert_eq!(fs::read_dir(&scratch).unwrap().count(), 0);
}

#[test]
fn retention_pauses_after_a_rollback_that_lost_a_hold() {
    let mut nights = NightlyCluster::start(&format!("{NIGHTLY}keep: {{daily: 1, at_least: 1}}\n"));
    nights.run_night("1");
    let held = nights.snapshots()[0]["id"].as_str().unwrap().to_owned();
    let (state, saved) = (nights.cluster.data_dir(), nights.cluster.dir().join("saved"));
    let is_paused =
        |nights: &NightlyCluster| nights.cluster.ctl(["status"]).text().contains("retention resume");
    nights.cluster.stop_controller();
    assert!(
        std::process::Command::new("cp")
            .arg("-a")
            .args([&state, &saved])
            .status()
            .unwrap()
            .success()
    );
    nights.cluster.start_controller(None);
    nights.cluster.wait_ready();
    assert!(!is_paused(&nights));
    let hold = ["snapshot", "hold", &held, "--reason", "audit"];
    let _ = nights.cluster.ctl(hold).ok();
    // `doctor` waits until the catalog backup, which now records the hold, is written.
    let _ = nights.cluster.ctl(["doctor"]);

    nights.cluster.stop_controller();
    fs::remove_dir_all(&state).unwrap();
    rustix::fs::rename(&saved, &state).unwrap();
    nights.cluster.start_controller(None);
    nights.cluster.wait_ready();
    for night in ["2", "3", "4"] {
        nights.run_night(night);
    }
    assert!(is_paused(&nights));
    assert_eq!(nights.snapshots().len(), 4);

    let _ = nights.cluster.ctl(hold).ok();
    assert_eq!(nights.json(&["retention", "resume"])["was_paused"], true);
    nights.restart_controller();
    wait::until("old snapshots to be deleted", || {
        (nights.snapshots().len() == 2).then_some(())
    });
    assert_eq!(nights.restored_content(&format!("{SOURCE}@{held}")), "1");
}
