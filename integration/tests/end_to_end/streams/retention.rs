//! Streams expire as their policy says, in every store, and `status` claims no more than they cover. The programs' clock
//! follows a file.

use crate::sources::redis::{assert_reports, ctl};
use holdfast_integration::{
    harness::{Archiving, Cluster, Options, console::Console, entries, redis::Server},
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

struct World {
    cluster: Cluster,
    source: &'static str,
    /// Seconds by which the programs' clock is ahead.
    ahead: u64,
}

impl World {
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
            ahead: 0,
        }
    }

    fn pass(&mut self, seconds: u64) {
        self.ahead += seconds;
        let new = self.cluster.dir().join("clock.new");
        fs::write(&new, self.ahead.to_string()).unwrap();
        rustix::fs::rename(&new, self.cluster.dir().join("clock")).unwrap();
    }

    fn json(&self, line: &str) -> Value {
        ctl(&self.cluster, &format!("{line} -o json")).ok().json()
    }

    fn journal(&self) -> Value {
        self.json(&format!("describe journal {}", self.source))
    }

    /// Waits for the source's state, and returns its reason.
    fn wait_for(&self, state: &str) -> Value {
        wait::until(&format!("the source to be {state}"), || {
            let protection = self.json("status")["protection"][0].clone();
            (protection["state"] == state).then(|| protection["reason"].clone())
        })
    }

    /// Changes the source, and waits for a page that was stored after the change began.
    fn record(&self, mut change: impl FnMut()) {
        let now = self.json("status")["now"].clone();
        wait::until("a new page", || {
            change();
            let source = self.json(&format!("get sources {}", self.source));
            (source["items"][0]["journal"]["last_at"].as_str() > now.as_str()).then_some(())
        });
    }

    /// Retention examines a journal every six hours, and needs snapshots and pages to be forgotten by `gc`.
    fn collect_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        for _ in 0..12 {
            // It is refused while the daily collection starts.
            let _ = ctl(&self.cluster, "gc");
            self.pass(6 * HOUR);
            if wait::poll(std::time::Duration::from_secs(5), || is_done(self).then_some(())).is_some() {
                return;
            }
        }
        panic!("timed out waiting for {what}: {}", self.json("get tasks"));
    }
}

/// The root objects in a store, relative to it.
fn roots(store: &Path) -> Vec<PathBuf> {
    let dir = store.join("roots");
    let vaults = if dir.exists() { entries(&dir) } else { Vec::new() };
    let roots = vaults.iter().flat_map(|vault| entries(vault));
    roots
        .map(|root| root.strip_prefix(store).unwrap().to_owned())
        .collect()
}

#[test]
fn logs_are_copied_expire_by_time_and_outlast_their_deletion_by_a_week() {
    let mut world = World::start("web1/logs");
    let (dir, copy) = (world.cluster.dir().join("logs"), world.cluster.dir().join("copy"));
    let (log, store) = (dir.join("app.log"), world.cluster.store_dir());
    fs::create_dir(&dir).unwrap();
    fs::create_dir(&copy).unwrap();
    let mut file = fs::File::create(&log).unwrap();
    world.cluster.add_agent("web1", &[&dir]);
    world.cluster.apply(&format!(
        "kind: Store\nname: copy\nsite: standby\nlocation: {copy:?}\n---\n\
         kind: Policy\nname: short\nschedule: '@every 1h'\nsites: [standby]\nkeep: {{last: 1, recovery: 2d}}\n---\n\
         kind: Source\nname: web1/logs\nlogs: {{files: [{log:?}]}}\npolicy: short\n"
    ));
    world.record(|| writeln!(file, "first").unwrap());
    world.wait_for("protected");
    assert_reports(world.cluster.backup("web1/logs"), 2, "needs no backup");
    assert_reports(ctl(&world.cluster, "status"), 0, "web1/logs: streaming");
    assert_reports(ctl(&world.cluster, "cluster upgrade"), 0, "already at level 3");
    let first = wait::until("a copy of a page", || roots(&copy).pop());
    let page = Console::start(&world.cluster)
        .get("/source?source=web1/logs")
        .expect(200);
    assert!(
        !page
            .shows(&["Periods and gaps", "Streaming"])
            .text()
            .contains("Back up now")
    );

    world.pass(5 * DAY);
    world.record(|| writeln!(file, "second").unwrap());
    assert_eq!(world.journal()["expired_until"], Value::Null);
    world.pass(5 * DAY);
    world.record(|| writeln!(file, "third").unwrap());
    world.collect_until("the first page to go", |_| !store.join(&first).exists());
    wait::until("its copy to go", || (!copy.join(&first).exists()).then_some(()));
    let journal = world.journal();
    assert_eq!(
        journal["periods"][0]["from"], journal["expired_until"],
        "{journal}"
    );
    let read = ctl(&world.cluster, "logs web1/logs").ok().text();
    assert!(read.contains("second") && read.contains("third"), "{read}");
    assert!(world.json("get jobs")["items"].as_array().unwrap().is_empty());

    world.wait_for("protected");
    world.cluster.kill_agent("web1");
    assert!(
        world
            .wait_for("at-risk")
            .as_str()
            .unwrap()
            .contains("not being recorded")
    );
    let _ = ctl(&world.cluster, "status --check").expect_code(4);

    assert_reports(
        ctl(&world.cluster, "delete source web1/logs"),
        0,
        "apply the source again",
    );
    world.wait_for("retired");
    assert!(
        ctl(&world.cluster, "logs web1/logs")
            .ok()
            .text()
            .contains("third")
    );
    world.pass(7 * DAY);
    world.collect_until("the source to go", |world| world.json("status")["sources"] == 0);
    assert_eq!(roots(&store), Vec::<PathBuf>::new());
}

#[test]
fn a_redis_stream_gets_a_base_and_expires_up_to_the_base_of_the_window() {
    let mut world = World::start("cache1/main");
    let server = Server::start(&world.cluster.dir().join("redis"), "");
    world
        .cluster
        .add_redis_agent(&format!("[redis.main]\nurl = '{}'", server.url));
    world.cluster.apply(
        "kind: Policy\nname: short\nkeep: {last: 1, at_least: 1, recovery: 1d, manual: true}\n---\n\
         kind: Source\nname: cache1/main\nredis: {continuous: true}\npolicy: short\n",
    );
    let snapshots = |world: &World| {
        world.json("get snapshots cache1/main")["items"]
            .as_array()
            .unwrap()
            .clone()
    };
    // Nothing schedules this backup.
    world.wait_for("manual");
    world.record(|| server.run("INCR counter"));
    let first = snapshots(&world).pop().unwrap();
    assert_eq!(
        world.json("get journal cache1/main")["items"][0]["from"],
        first["finished_at"]
    );
    let page = Console::start(&world.cluster)
        .get("/source?source=cache1/main")
        .expect(200);
    let _ = page.shows(&["Periods and gaps", "--at TIME"]);

    for _ in 0..2 {
        world.pass(3 * DAY);
        world.record(|| server.run("INCR counter"));
        let _ = world.cluster.backup("cache1/main").ok();
    }
    let base = wait::until("the first snapshot to expire", || {
        snapshots(&world)
            .pop()
            .filter(|oldest| oldest["id"] != first["id"])
    });
    // It can still be undeleted, so its stream stays, although that has now left the window and the grace period.
    world.pass(3 * DAY);
    world.record(|| server.run("INCR counter"));
    assert_eq!(world.journal()["expired_until"], Value::Null);
    world.pass(7 * DAY);
    world.record(|| server.run("INCR counter"));
    world.collect_until("its stream to expire", |world| {
        !world.journal()["expired_until"].is_null()
    });
    assert!(snapshots(&world).len() >= 2);
    let periods = world.journal()["periods"].clone();
    assert_eq!(periods[0]["from"], base["finished_at"], "{periods}");
    let (time, to) = (
        periods[0]["to"].as_str().unwrap(),
        world.cluster.dir().join("restored"),
    );
    let restore = format!("restore cache1/main --at {time} --to {}", to.display());
    // The period can end with a command, whose time becomes recoverable with the next heartbeat.
    wait::until("a later heartbeat", || {
        (ctl(&world.cluster, &format!("{restore} --dry-run")).code == 0).then_some(())
    });
    let _ = ctl(&world.cluster, &restore).ok();
}

#[test]
fn streamed_wal_is_reported_as_recoverable_before_its_segment_is_finished() {
    let World {
        cluster,
        source,
        ahead,
    } = World::start("db1/main");
    let Archiving {
        cluster,
        mut server,
        base: _base,
    } = Archiving::start_streaming(cluster, "async", "");
    let world = World {
        cluster,
        source,
        ahead,
    };
    let _ = world.cluster.backup(source).ok();
    let _ = server.query("CREATE TABLE orders AS SELECT 1 AS id");
    let now = world.json("status")["now"].clone();
    wait::until("the commit to be recoverable", || {
        let stream = world.json("status")["streams"][0].clone();
        (stream["state"] == "streaming" && stream["recoverable_until"].as_str() > now.as_str()).then_some(())
    });
    assert_eq!(world.journal()["stream"]["kind"], "postgres");
    let files = ctl(&world.cluster, "get journal db1/main -o name").ok().text();
    assert!(files.lines().all(|name| name.starts_with('0')), "{files}");
    let page = Console::start(&world.cluster)
        .get("/source?source=db1/main")
        .expect(200);
    assert!(
        page.shows(&["Streaming", "Recoverable"])
            .html()
            .contains("class=\"recoverable\"")
    );
    server.kill();
    wait::until("the stream to fail", || {
        let status = world.json("status");
        (status["streams"][0]["state"] == "failed" && status["protection"][0]["state"] == "at-risk")
            .then_some(())
    });
}
