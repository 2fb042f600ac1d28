//! Tests that streams expire according to their policy in every store, and that `status` claims no more coverage than
//! they have. The programs read their clock offset from a file.

use crate::sources::redis::{assert_reports, ctl};
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Options,
        console::Console,
        entries,
        exit_code::{FINDINGS, INVALID},
        redis::Server,
    },
    wait,
};
use serde_json::Value;
use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
};

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;

struct Fixture {
    cluster: Cluster,
    source: &'static str,
    /// Number of seconds by which the programs' clock is ahead.
    clock_offset: u64,
}

impl Fixture {
    fn start(source: &'static str) -> Self {
        let env = [
            ("HOLDFAST_TEST_CLOCK", "clock"),
            ("HOLDFAST_TEST_PAGE_INTERVAL_MS", "300"),
        ];
        let cluster = Cluster::start_with(Options {
            env: env.map(|(name, value)| (name.into(), value.into())).into(),
            ..Options::default()
        });
        Self {
            cluster,
            source,
            clock_offset: 0,
        }
    }

    fn advance(&mut self, seconds: u64) {
        self.clock_offset += seconds;
        let temporary = self.cluster.dir().join("clock.new");
        fs::write(&temporary, self.clock_offset.to_string()).unwrap();
        rustix::fs::rename(&temporary, self.cluster.dir().join("clock")).unwrap();
    }

    fn json(&self, line: &str) -> Value {
        ctl(&self.cluster, &format!("{line} -o json")).ok().json()
    }

    fn journal(&self) -> Value {
        self.json(&format!("describe journal {}", self.source))
    }

    /// Waits until the source's protection state is `state`, and returns the reason.
    fn wait_for_protection(&self, state: &str) -> Value {
        wait::until(&format!("the source to be {state}"), || {
            let protection = self.json("status")["protection"][0].clone();
            (protection["state"] == state).then(|| protection["reason"].clone())
        })
    }

    /// Changes the source, and waits for a page that was stored after the change began.
    fn change_and_wait_for_page(&self, mut change: impl FnMut()) {
        let now = self.json("status")["now"].clone();
        wait::until("a new page", || {
            change();
            let source = self.json(&format!("get sources {}", self.source));
            (source["items"][0]["journal"]["last_at"].as_str() > now.as_str()).then_some(())
        });
    }

    /// Runs `gc` and advances the clock until `is_done` holds. Retention examines a journal only every six hours, and
    /// `gc` must first remove the deleted snapshots and pages.
    fn collect_until(&mut self, description: &str, is_done: impl Fn(&Self) -> bool) {
        for _ in 0..12 {
            // `gc` is refused while the daily garbage collection is starting.
            let _ = ctl(&self.cluster, "gc");
            self.advance(6 * HOUR);
            if wait::poll(std::time::Duration::from_secs(5), || is_done(self).then_some(())).is_some() {
                return;
            }
        }
        panic!("timed out waiting for {description}: {}", self.json("get tasks"));
    }
}

/// The paths of a store's root objects, relative to the store.
fn root_objects(store: &Path) -> Vec<PathBuf> {
    let dir = store.join("roots");
    let vaults = if dir.exists() { entries(&dir) } else { Vec::new() };
    let roots = vaults.iter().flat_map(|vault| entries(vault));
    roots
        .map(|root| root.strip_prefix(store).unwrap().to_owned())
        .collect()
}

#[test]
fn logs_are_copied_expire_by_time_and_outlast_their_deletion_by_a_week() {
    let mut fixture = Fixture::start("web1/logs");
    let (dir, copy) = (
        fixture.cluster.dir().join("logs"),
        fixture.cluster.dir().join("copy"),
    );
    let (log, store) = (dir.join("app.log"), fixture.cluster.store_dir());
    fs::create_dir(&dir).unwrap();
    fs::create_dir(&copy).unwrap();
    let mut file = fs::File::create(&log).unwrap();
    fixture.cluster.add_agent("web1", &[&dir]);
    fixture.cluster.apply(&format!(
        "kind: Store\nname: copy\nsite: standby\nlocation: {copy:?}\n---\n\
         kind: Policy\nname: short\nschedule: '@every 1h'\nsites: [standby]\nkeep: {{last: 1, recovery: 2d}}\n---\n\
         kind: Source\nname: web1/logs\nlogs: {{files: [{log:?}]}}\npolicy: short\n"
    ));
    fixture.change_and_wait_for_page(|| writeln!(file, "first").unwrap());
    fixture.wait_for_protection("protected");
    assert_reports(fixture.cluster.backup("web1/logs"), INVALID, "needs no backup");
    assert_reports(ctl(&fixture.cluster, "status"), 0, "web1/logs: streaming");
    assert_reports(ctl(&fixture.cluster, "cluster upgrade"), 0, "already at level");
    let first = wait::until("a copy of a page", || root_objects(&copy).pop());
    let page = Console::start(&fixture.cluster)
        .get("/source?source=web1/logs")
        .expect(200);
    assert!(
        !page
            .shows(&["Periods and gaps", "Streaming"])
            .text()
            .contains("Back up now")
    );

    fixture.advance(5 * DAY);
    fixture.change_and_wait_for_page(|| writeln!(file, "second").unwrap());
    assert_eq!(fixture.journal()["expired_until"], Value::Null);
    fixture.advance(5 * DAY);
    fixture.change_and_wait_for_page(|| writeln!(file, "third").unwrap());
    fixture.collect_until("the first page to be deleted", |_| !store.join(&first).exists());
    wait::until("its copy to be deleted", || {
        (!copy.join(&first).exists()).then_some(())
    });
    let journal = fixture.journal();
    assert_eq!(
        journal["periods"][0]["from"], journal["expired_until"],
        "{journal}"
    );
    let read = ctl(&fixture.cluster, "logs web1/logs").ok().text();
    assert!(read.contains("second") && read.contains("third"), "{read}");
    assert!(fixture.json("get jobs")["items"].as_array().unwrap().is_empty());

    fixture.wait_for_protection("protected");
    fixture.cluster.kill_agent("web1");
    assert!(
        fixture
            .wait_for_protection("at-risk")
            .as_str()
            .unwrap()
            .contains("not being recorded")
    );
    let _ = ctl(&fixture.cluster, "status --check").expect_code(FINDINGS);

    assert_reports(
        ctl(&fixture.cluster, "delete source web1/logs"),
        0,
        "apply the source again",
    );
    fixture.wait_for_protection("retired");
    assert!(
        ctl(&fixture.cluster, "logs web1/logs")
            .ok()
            .text()
            .contains("third")
    );
    fixture.advance(7 * DAY);
    fixture.collect_until("the source to be deleted", |fixture| {
        fixture.json("status")["sources"] == 0
    });
    // The daily collection removes the source from the catalog before it deletes the objects.
    wait::until("its pages to be deleted", || {
        root_objects(&store).is_empty().then_some(())
    });
}

#[test]
fn redis_stream_expires_up_to_the_base_of_its_recovery_window() {
    let mut fixture = Fixture::start("cache1/main");
    let server = Server::start(&fixture.cluster.dir().join("redis"), "");
    fixture
        .cluster
        .add_redis_agent(&format!("[redis.main]\nurl = '{}'", server.url));
    fixture.cluster.apply(
        "kind: Policy\nname: short\nkeep: {last: 1, at_least: 1, recovery: 1d, manual: true}\n---\n\
         kind: Source\nname: cache1/main\nredis: {continuous: true}\npolicy: short\n",
    );
    let snapshots = |fixture: &Fixture| {
        fixture.json("get snapshots cache1/main")["items"]
            .as_array()
            .unwrap()
            .clone()
    };
    // The policy has no schedule, so the agent requests the base snapshot itself and the state is `manual`.
    fixture.wait_for_protection("manual");
    fixture.change_and_wait_for_page(|| server.run("INCR counter"));
    let first = snapshots(&fixture).pop().unwrap();
    assert_eq!(
        fixture.json("get journal cache1/main")["items"][0]["from"],
        first["finished_at"]
    );
    let page = Console::start(&fixture.cluster)
        .get("/source?source=cache1/main")
        .expect(200);
    let _ = page.shows(&["Periods and gaps", "--at TIME"]);

    for _ in 0..2 {
        fixture.advance(3 * DAY);
        fixture.change_and_wait_for_page(|| server.run("INCR counter"));
        let _ = fixture.cluster.backup("cache1/main").ok();
    }
    let base = wait::until("the first snapshot to expire", || {
        snapshots(&fixture)
            .pop()
            .filter(|oldest| oldest["id"] != first["id"])
    });
    // The expired snapshot can still be undeleted, so its part of the stream is retained, although that part is now
    // outside the recovery window and the grace period.
    fixture.advance(3 * DAY);
    fixture.change_and_wait_for_page(|| server.run("INCR counter"));
    assert_eq!(fixture.journal()["expired_until"], Value::Null);
    fixture.advance(7 * DAY);
    fixture.change_and_wait_for_page(|| server.run("INCR counter"));
    fixture.collect_until("its stream to expire", |fixture| {
        !fixture.journal()["expired_until"].is_null()
    });
    assert!(snapshots(&fixture).len() >= 2);
    let periods = fixture.journal()["periods"].clone();
    assert_eq!(periods[0]["from"], base["finished_at"], "{periods}");
    let (time, to) = (
        periods[0]["to"].as_str().unwrap(),
        fixture.cluster.dir().join("restored"),
    );
    let restore = format!("restore cache1/main --at {time} --to {}", to.display());
    // The recoverable period can end with a command, whose time becomes recoverable only with the next heartbeat.
    wait::until("a later heartbeat", || {
        (ctl(&fixture.cluster, &format!("{restore} --dry-run")).code == 0).then_some(())
    });
    let _ = ctl(&fixture.cluster, &restore).ok();
}

#[test]
fn streamed_wal_is_recoverable_before_its_segment_is_finished() {
    let Fixture {
        cluster,
        source,
        clock_offset: ahead,
    } = Fixture::start("db1/main");
    let Archiving {
        cluster,
        mut server,
        base: _base,
    } = Archiving::start_streaming(cluster, "async", "");
    let fixture = Fixture {
        cluster,
        source,
        clock_offset: ahead,
    };
    let _ = fixture.cluster.backup(source).ok();
    let _ = server.query("CREATE TABLE orders AS SELECT 1 AS id");
    let now = fixture.json("status")["now"].clone();
    wait::until("the commit to be recoverable", || {
        let stream = fixture.json("status")["streams"][0].clone();
        (stream["state"] == "streaming" && stream["recoverable_until"].as_str() > now.as_str()).then_some(())
    });
    assert_eq!(fixture.journal()["stream"]["kind"], "postgres");
    let files = ctl(&fixture.cluster, "get journal db1/main -o name").ok().text();
    // Only WAL files are listed, and their names start with the timeline number.
    assert!(files.lines().all(|name| name.starts_with('0')), "{files}");
    let page = Console::start(&fixture.cluster)
        .get("/source?source=db1/main")
        .expect(200);
    assert!(
        page.shows(&["Streaming", "Recoverable"])
            .html()
            .contains("class=\"recoverable\"")
    );
    server.kill();
    wait::until("the stream to fail", || {
        let status = fixture.json("status");
        (status["streams"][0]["state"] == "failed" && status["protection"][0]["state"] == "at-risk")
            .then_some(())
    });
}
