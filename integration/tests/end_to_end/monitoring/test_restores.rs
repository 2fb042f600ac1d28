//! Tests that a newly joined host runs test restores automatically, that `status` reports untested sources, and that
//! notification channels filter by severity.

mod yielding;

use holdfast_integration::{
    harness::{
        Cluster, Options, Receiver,
        exit_code::{DENIED, NOT_FOUND},
        source_document,
    },
    wait,
};
use serde_json::Value;
use std::{cell::Cell, fs};

const DAY: u64 = 24 * 3600;

struct Fixture {
    cluster: Cluster,
    receiver: Receiver,
    /// Number of seconds by which the test clocks are ahead.
    clock_offset: Cell<u64>,
}

impl Fixture {
    fn start() -> Self {
        let mut cluster = Cluster::init(Options {
            env: vec![("HOLDFAST_TEST_CLOCK".into(), "clock".into())],
            automatic_tests: true,
            ..Options::default()
        });
        let receiver = Receiver::start();
        let mut config = fs::read_to_string(cluster.controller_config()).unwrap();
        for (name, filter) in [
            ("info", "min_severity = 'info'"),
            ("default", ""),
            ("pager", "min_severity = 'critical'"),
        ] {
            let url = receiver.url(&format!("/{name}"));
            config +=
                &format!("\n[notify.{name}]\nwebhook = {{ style = 'generic', url = '{url}' }}\n{filter}\n");
        }
        fs::write(cluster.controller_config(), config).unwrap();
        fs::write(cluster.dir().join("clock"), "0").unwrap();
        cluster.start_controller(None);
        cluster.wait_ready();
        let data = cluster.dir().join("data");
        fs::create_dir(&data).unwrap();
        cluster.add_agent("web1", &[&data]);
        cluster.apply("kind: Policy\nname: rare\nschedule: 0 0 29 2 *\ntime_zone: UTC\n");
        Self {
            cluster,
            receiver,
            clock_offset: Cell::new(0),
        }
    }

    /// Defines a source with one sparse file.
    fn define_source(&self, name: &str, bytes: u64) {
        let root = self.cluster.dir().join("data").join(name);
        fs::create_dir(&root).unwrap();
        fs::File::create(root.join("file"))
            .unwrap()
            .set_len(bytes)
            .unwrap();
        self.cluster
            .apply(&(source_document(&format!("web1/{name}"), &root, &[]) + "policy: rare\n"));
    }

    fn advance(&self, seconds: u64) {
        self.clock_offset.set(self.clock_offset.get() + seconds);
        let new = self.cluster.dir().join("clock.new");
        fs::write(&new, self.clock_offset.get().to_string()).unwrap();
        rustix::fs::rename(&new, self.cluster.dir().join("clock")).unwrap();
    }

    fn test_restore_jobs(&self, source: &str) -> Vec<Value> {
        let mut jobs = self.cluster.ctl(["get", "jobs", "-o", "json"]).ok().rows();
        jobs.retain(|job| job["kind"] == "test-restore" && job["source"] == source);
        jobs
    }

    /// Advances the clocks until the source has `count` test restores, and returns the final state of the latest one.
    fn wait_for_test_restore(&self, source: &str, count: usize) -> Value {
        wait::until(&format!("test {count} of {source}"), || {
            let tests = self.test_restore_jobs(source);
            if tests.len() < count {
                self.advance(10);
                return None;
            }
            (!tests[0]["finished_at"].is_null()).then(|| tests[0]["state"].clone())
        })
    }

    fn status(&self) -> String {
        self.cluster.ctl(["status", "--check"]).ok().text()
    }

    /// The severities of the alerts about a source that a channel has received.
    fn severities(&self, channel: &str, source: &str) -> Vec<Value> {
        let bodies = self.receiver.requests(channel).into_iter();
        let messages = bodies.map(|(_, body)| serde_json::from_str::<Value>(&body).unwrap());
        let alerts = messages.flat_map(|message| message["new"].as_array().unwrap().clone());
        alerts
            .filter(|alert| alert["subject"] == source)
            .map(|alert| alert["severity"].clone())
            .collect()
    }
}

#[test]
fn new_hosts_run_test_restores_and_report_untested_sources() {
    let fixture = Fixture::start();
    let cluster = &fixture.cluster;
    fixture.define_source("small", 1000);
    let _ = cluster.backup("web1/small").ok();
    let status = fixture.status();
    assert!(
        status.contains("protected, but 1 of 1 source is untested and the only copy is on one disk\n"),
        "{status}"
    );

    assert_eq!(fixture.wait_for_test_restore("web1/small", 1), "succeeded");
    let status = fixture.status();
    assert!(
        status.contains("protected and tested, but the only copy is on one disk\n"),
        "{status}"
    );
    assert!(status.lines().count() <= 8, "{status}");

    // This source is too large for an automatic test restore, so its test is skipped.
    fixture.define_source("huge", 101 << 30);
    let _ = cluster.backup("web1/huge").ok();
    assert_eq!(fixture.wait_for_test_restore("web1/huge", 1), "cancelled");
    let status = fixture.status();
    for expected in [
        "1 of 2 sources is untested",
        "was skipped: the test restore needs",
    ] {
        assert!(status.contains(expected), "{status}");
    }
    let wide = cluster.ctl(["status", "-o", "wide"]).ok().text();
    assert!(wide.contains("0 failed"), "{wide}");

    fixture.define_source("lost", 1);
    fs::remove_dir_all(cluster.dir().join("data/lost")).unwrap();
    let _ = cluster.backup("web1/lost").expect_code(NOT_FOUND);
    wait::until("the alerts", || {
        fixture.advance(20);
        let has = |channel, source| !fixture.severities(channel, source).is_empty();
        (has("/info", "web1/huge") && has("/default", "web1/lost") && has("/pager", "web1/lost"))
            .then_some(())
    });
    assert_eq!(fixture.severities("/info", "web1/huge"), ["info"]);
    assert_eq!(fixture.severities("/pager", "web1/lost"), ["critical"]);
    assert!(fixture.severities("/default", "web1/huge").is_empty());
    let status = cluster.ctl(["status", "-o", "json"]).ok().json();
    assert_eq!(status["alerts"][0]["severity"], "critical");
    assert_eq!(
        ["web1/small", "web1/huge"].map(|source| fixture.test_restore_jobs(source).len()),
        [1, 1]
    );

    fixture.advance(7 * DAY);
    assert_eq!(fixture.wait_for_test_restore("web1/small", 2), "succeeded");
}

#[test]
fn missing_keys_are_not_damage() {
    let mut cluster = Cluster::start();
    let data = cluster.dir().join("data");
    fs::create_dir(&data).unwrap();
    fs::write(data.join("file"), "x").unwrap();
    cluster.add_agent("web1", &[&data]);
    cluster.apply_source("web1/data", &data);
    let _ = cluster.backup("web1/data").ok();
    let user = cluster.dir().join("operator");
    let user = user.to_str().unwrap();
    let _ = cluster
        .ctl(["user", "create", "olga", "--role", "operator", "--out", user])
        .ok();
    // A user without data keys can verify the cluster. Naming a source is denied (exit code 12).
    let text = cluster.ctl(["--config-dir", user, "verify"]).ok().text();
    assert!(text.contains("did not open the backups of 1 source"), "{text}");
    let _ = cluster
        .ctl(["--config-dir", user, "verify", "web1/data"])
        .expect_code(DENIED);
}
