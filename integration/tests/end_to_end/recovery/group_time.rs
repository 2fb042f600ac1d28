//! `restore --group --at` replays PostgreSQL and Redis to one time, and chooses the snapshots of the other members.
//!
//! Expected exit codes: 2 is invalid input, 10 is not found, 11 is a conflict, and 12 is access denied.

mod consistency;

use crate::jobs::groups::ctl;
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Output, Server,
        archiving::SOURCE,
        entries,
        exit_code::{CONFLICT, DENIED, INVALID},
        redis, restored_root, source_document,
    },
    wait,
};
use serde_json::Value;
use std::{
    fs,
    ops::{Range, RangeInclusive},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

const CACHE: &str = "app1/main";
const UPLOADS: &str = "app1/uploads";
/// The size of each uploaded file.
const UPLOAD_LEN: usize = 4096;
/// The error with which an agent may estimate the controllers' clock on a busy machine.
const CLOCK_ERROR_MS: u64 = 250;

/// An application whose group `shop` has the members [`SOURCE`], [`CACHE`] and [`UPLOADS`], in that order.
struct Shop {
    cache: redis::Server,
    world: Archiving,
    uploads: PathBuf,
}

impl Shop {
    fn start(mut world: Archiving, postgres_settings: &str, redis_settings: &str) -> Self {
        let dir = world.cluster.dir().to_owned();
        let cache = redis::Server::start(&dir.join("redis"), "--repl-backlog-size 64mb");
        let section = format!("[redis.main]\nurl = '{}'", cache.url);
        world.cluster.add_agent_with("app1", Some("app1"), &section);
        let uploads = dir.join(UPLOADS);
        fs::create_dir_all(&uploads).unwrap();
        world.server.execute("CREATE TABLE orders (n int)");
        let shop = Self {
            cache,
            world,
            uploads,
        };
        shop.order(0);
        shop.world.cluster.apply(&format!(
            "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true, {postgres_settings}}}\npolicy: none\n---\n\
             kind: Source\nname: {CACHE}\nredis: {{{redis_settings}}}\npolicy: none\n---\n{}policy: none\n---\n\
             kind: Group\nname: shop\nmembers: [{SOURCE}, {CACHE}, {UPLOADS}]\npolicy: none\n",
            source_document(UPLOADS, &shop.uploads, &[])
        ));
        shop
    }

    /// Writes an order to each member. Returns the times at which it began and ended.
    fn order(&self, n: usize) -> (u64, u64) {
        let began = now();
        self.upload(n..n + 1);
        self.world
            .server
            .execute(&format!("INSERT INTO orders VALUES ({n})"));
        self.cache.run(&format!("RPUSH orders {n}"));
        (began, now())
    }

    fn upload(&self, numbers: Range<usize>) {
        numbers.for_each(|n| fs::write(self.uploads.join(n.to_string()), content(n)).unwrap());
    }

    fn delete_uploads(&self, numbers: Range<usize>) {
        numbers.for_each(|n| fs::remove_file(self.uploads.join(n.to_string())).unwrap());
    }

    fn ctl(&self, line: &str) -> Output {
        ctl(&self.world.cluster, line)
    }

    /// Backs up the uploads outside a run, and returns the snapshot's ID.
    fn back_up_uploads(&self) -> Value {
        self.ctl(&format!("backup run {UPLOADS} --wait -o json"))
            .ok()
            .json()["snapshot"]
            .take()
    }

    /// Restores the group into the directory `name`.
    fn restore(&self, name: &str, at: u64, options: &str) -> Output {
        let (to, at) = (self.world.path(name), time(at));
        self.ctl(format!("restore --group shop --to {} --at {at} {options}", to.display()).trim_end())
    }

    /// Asserts that a restore fails because of these members, and writes nothing.
    fn assert_refused(&self, at: u64, options: &str, code: i32, members: &str) -> Output {
        let refused = self.restore("refused", at, options).expect_code(code);
        let summary = format!("nothing was written; failed members: {members}\n");
        assert!(refused.stderr.contains(&summary), "{refused:?}");
        assert!(!self.world.path("refused").exists());
        refused
    }

    /// Waits until the stored data of one source has passed `at`, and returns the dry run of its restore.
    fn wait_stored(&self, source: &str, at: u64) -> Output {
        let line = format!("restore {source} --to unused --dry-run --at {}", time(at));
        wait::until("the stream to pass the target", || {
            let output = self.ctl(&line);
            (output.code == 0 || output.stderr.contains("uncertain")).then_some(output)
        })
    }

    /// Starts the restored PostgreSQL server, and returns its number of orders.
    fn restored_rows(&self, name: &str) -> usize {
        let socket = self.world.path(&format!("{name}.socket"));
        let mut server = Server::at(&self.world.path(name).join(SOURCE), &socket);
        server.start();
        wait::until("the end of recovery", || {
            (server.query("SELECT pg_is_in_recovery()") == "f").then_some(())
        });
        server.query("SELECT count(*) FROM orders").parse().unwrap()
    }

    fn restored_uploads(&self, name: &str) -> PathBuf {
        restored_root(&self.world.path(name).join(UPLOADS), &self.uploads)
    }
}

/// Sets the flag when it is dropped, so that a failed assertion also ends the workload.
struct StopOnDrop<'f>(&'f AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn now() -> u64 {
    holdfast_core::unix_millis(holdfast_core::now())
}

fn time(millis: u64) -> String {
    format!("{:.3}", jiff::Timestamp::from_millisecond(millis as i64).unwrap())
}

fn millis(time: &Value) -> u64 {
    time.as_str()
        .unwrap()
        .parse::<jiff::Timestamp>()
        .unwrap()
        .as_millisecond() as u64
}

/// The current time, in a millisecond that neither earlier nor later writes share.
fn quiet_time() -> u64 {
    wait::pause_for(Duration::from_millis(2));
    let at = now();
    wait::pause_for(Duration::from_millis(2));
    at
}

/// One field of every member in a report.
fn fields(report: &Value, field: &str) -> Vec<Value> {
    let members = report["members"].as_array().unwrap().iter();
    members.map(|member| member[field].clone()).collect()
}

fn content(n: usize) -> String {
    format!("{n:<UPLOAD_LEN$}")
}

fn has_uploads(dir: &Path, mut numbers: Range<usize>) -> bool {
    numbers.all(|n| fs::read_to_string(dir.join(n.to_string())).is_ok_and(|text| text == content(n)))
}

#[test]
fn a_running_application_is_restored_to_one_time() {
    let world = Archiving::start_streaming(Cluster::start(), "async", "");
    let mut shop = Shop::start(world, "streaming: async", "continuous: true");
    wait::until("the first base", || {
        let output = shop.ctl(&format!("restore {CACHE} --to unused --dry-run"));
        output.text().contains("would replay").then_some(())
    });
    let run = shop.ctl("backup run --group shop --wait -o json").ok().json();

    let (at, orders) = choose_time_under_load(&shop);
    shop.world.server.execute("DROP TABLE orders");
    shop.cache.run("FLUSHALL");
    let _ = shop.wait_stored(SOURCE, at).ok();

    missing_uploads_are_reported(&shop, at);
    let report = covering_snapshot_is_chosen(&shop, at, &run);
    let _cache = members_agree_on_the_orders(&shop, at, &report, &orders);
    named_run_provides_the_snapshot(&shop, at, &run);
    short_stream_is_replayed_partially(&mut shop);
}

/// Choose the target while orders are being written. A busy machine can make some times uncertain for Redis.
fn choose_time_under_load(shop: &Shop) -> (u64, Vec<(u64, u64)>) {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let stopper = StopOnDrop(&stop);
        let workload = scope.spawn(|| {
            let mut orders = vec![(0, 0)];
            while !stop.load(Ordering::Relaxed) {
                orders.push(shop.order(orders.len()));
                wait::pause_for(Duration::from_millis(20));
            }
            orders
        });
        wait::until("some orders", || {
            (shop.cache.query::<u32>("LLEN orders") > 10).then_some(())
        });
        let at = wait::until("a recoverable time", || {
            let at = now();
            (shop.wait_stored(CACHE, at).code == 0).then_some(at)
        });
        wait::until("later orders", || (now() > at + 2 * CLOCK_ERROR_MS).then_some(()));
        drop(stopper);
        (at, workload.join().unwrap())
    })
}

/// The uploads have not been backed up since the run.
fn missing_uploads_are_reported(shop: &Shop, at: u64) {
    let early = shop.restore("restored", at, "--dry-run").ok();
    assert!(early.text().contains("no complete one follows"), "{early:?}");
    assert!(early.text().contains("\nspread: "), "{early:?}");
    assert!(
        early.stderr.contains("warning: app1/uploads may lack"),
        "{early:?}"
    );
    assert!(!shop.world.path("restored").exists());
}

fn covering_snapshot_is_chosen(shop: &Shop, at: u64, run: &Value) -> Value {
    let covering = shop.back_up_uploads();
    let report = shop.restore("restored", at, "-o json").ok().json();
    assert_eq!(fields(&report, "method"), ["replay", "replay", "snapshot"]);
    assert_eq!(report["members"][2]["snapshot"], covering);
    let line = format!("get snapshots {} -o json", covering.as_str().unwrap());
    let spread = millis(&shop.ctl(&line).ok().rows()[0]["finished_at"]) - at;
    assert_eq!(fields(&report, "offset_ms"), [0, 0, spread]);
    assert_eq!(report["spread_ms"], spread);
    assert_eq!(
        (millis(&report["at"]), millis(&report["recovery_point"])),
        (at, at)
    );
    assert_eq!(report["number"], run["number"]);
    report
}

/// Each database has the orders that had ended by the target, and none that began after it.
fn members_agree_on_the_orders(shop: &Shop, at: u64, report: &Value, orders: &[(u64, u64)]) -> redis::Server {
    let allowed = |ended_before: u64, began_by: u64| -> RangeInclusive<usize> {
        let ended = orders.iter().filter(|(_, ended)| *ended < ended_before);
        ended.count()..=orders.iter().filter(|(began, _)| *began <= began_by).count()
    };
    let rows = shop.restored_rows("restored");
    assert!(allowed(at, at).contains(&rows), "{rows} at {at}: {orders:?}");
    let cache = redis::Server::start(&shop.world.path("restored").join(CACHE), "--appendonly yes");
    let items: usize = cache.query("LLEN orders");
    let confirmed = report["members"][1]["report"]["counts"]["recovered_until_ms"]
        .as_u64()
        .unwrap();
    assert!(
        allowed(confirmed - CLOCK_ERROR_MS, at + CLOCK_ERROR_MS).contains(&items),
        "{items} at {at}: {orders:?}"
    );
    assert!(has_uploads(
        &shop.restored_uploads("restored"),
        0..rows.max(items)
    ));
    cache
}

fn named_run_provides_the_snapshot(shop: &Shop, at: u64, run: &Value) {
    let pinned = shop
        .restore("pinned", at, "--run 1 --dry-run -o json")
        .ok()
        .json();
    assert_eq!(fields(&pinned, "method"), ["replay", "replay", "snapshot"]);
    assert_eq!(pinned["members"][2]["snapshot"], run["members"][2]["snapshot"]);
    assert_eq!(pinned["spread_ms"], at - millis(&pinned["recovery_point"]));
}

/// The stream of the second member ends before the target, so it is restored as far as possible.
fn short_stream_is_replayed_partially(shop: &mut Shop) {
    shop.world.cluster.kill_agent("app1");
    let late = now() + 2 * CLOCK_ERROR_MS;
    let _ = shop.wait_stored(SOURCE, late).ok();
    let lossy = shop.restore("lossy", late, "-o json").ok();
    assert!(
        lossy
            .stderr
            .contains("warning: app1/main cannot reach the target"),
        "{lossy:?}"
    );
    let lossy = lossy.json();
    assert_eq!(fields(&lossy, "method"), ["replay", "partial-replay", "snapshot"]);
    let redis = &lossy["members"][1];
    assert_eq!(
        redis["report"]["counts"]["recovered_until_ms"],
        millis(&redis["earliest"])
    );
    assert!(redis["offset_ms"].as_i64().unwrap() < 0, "{lossy}");
}

#[test]
fn snapshots_are_chosen_around_the_target_and_missing_wal_is_reported() {
    let shop = Shop::start(Archiving::start("fsync = off"), "", "");
    shop.upload(100..140);
    let run = shop.ctl("backup run --group shop --wait -o json").ok().json();
    shop.world.server.execute("INSERT INTO orders VALUES (0)");
    shop.world.archive_all();
    shop.order(1);
    let at = quiet_time();

    missing_wal_is_reported(&shop, at);
    let second = snapshots_surround_the_target(&shop, at, &run);
    occupied_target_prevents_the_restore(&shop, at);
    agent_without_keys_restores_nothing(&shop, at);
    damaged_snapshots_are_skipped(&shop, &second);
    group_without_streams_restores_a_run(&shop);
}

/// The server is idle, and the segment with the last order is not archived.
fn missing_wal_is_reported(shop: &Shop, at: u64) {
    for options in ["--dry-run", "--dry-run --accept-loss", ""] {
        let output = shop.restore("early", at, options).ok();
        assert!(
            output
                .stderr
                .contains("warning: db1/main cannot reach the target"),
            "{output:?}"
        );
    }
    assert_eq!(shop.restored_rows("early"), 2);
    let _ = shop.assert_refused(at, "--agent db1", DENIED, "db1/main, app1/main, app1/uploads");
    shop.world.archive_all();
}

/// A small deletion does not outweigh the new files. Redis has no stream, and must not get a later state.
fn snapshots_surround_the_target(shop: &Shop, at: u64, run: &Value) -> Value {
    shop.delete_uploads(100..101);
    shop.cache.run("RPUSH orders late");
    let second = shop.ctl("backup run --group shop --wait -o json").ok().json();
    let output = shop.restore("idle", at, "-o json").ok();
    let report = output.json();
    assert_eq!(fields(&report, "method"), ["replay", "snapshot", "snapshot"]);
    assert_eq!(report["members"][1]["snapshot"], run["members"][1]["snapshot"]);
    assert_eq!(report["members"][2]["snapshot"], second["members"][2]["snapshot"]);
    assert!(output.stderr.contains("lacks 1 file that may"), "{output:?}");
    let offsets = fields(&report, "offset_ms");
    assert_eq!(
        report["spread_ms"],
        offsets[2].as_i64().unwrap() - offsets[1].as_i64().unwrap()
    );
    assert_eq!(shop.restored_rows("idle"), 3);
    assert!(has_uploads(&shop.restored_uploads("idle"), 0..2));
    second
}

/// The last member's directory is occupied, so the others are not written.
fn occupied_target_prevents_the_restore(shop: &Shop, at: u64) {
    let occupied = shop.world.path("occupied");
    fs::create_dir_all(occupied.join(UPLOADS)).unwrap();
    fs::write(occupied.join(UPLOADS).join("file"), "").unwrap();
    let _ = shop.restore("occupied", at, "").expect_code(CONFLICT);
    assert!(!occupied.join("db1").exists() && !occupied.join(CACHE).exists());
}

/// The agent is not in the database's vault, so it writes none of its own members either.
fn agent_without_keys_restores_nothing(shop: &Shop, at: u64) {
    let on_agent = shop.world.cluster.dir().join("agent-restores");
    fs::create_dir_all(&on_agent).unwrap();
    let line = format!(
        "restore --group shop --agent app1 --at {} --to {}/shop",
        time(at),
        on_agent.display()
    );
    let refused = shop.ctl(&line).expect_code(DENIED);
    assert!(
        refused.stderr.contains("failed members: db1/main\n"),
        "{refused:?}"
    );
    assert!(!on_agent.join("shop").exists());
}

fn damaged_snapshots_are_skipped(shop: &Shop, second: &Value) {
    // Returns the reason for which the uploads are restored from `expected`.
    let reason_for = |at: u64, expected: &Value| {
        shop.world.archive_all();
        let report = shop.restore("unused", at, "--dry-run -o json").ok().json();
        assert_eq!(report["members"][2]["snapshot"], *expected, "{report}");
        report["members"][2]["reason"].as_str().unwrap().to_owned()
    };
    // New files do not hide a mass deletion.
    let at = quiet_time();
    shop.delete_uploads(101..116);
    shop.upload(200..230);
    let thinned = shop.back_up_uploads();
    let reason = reason_for(at, &second["members"][2]["snapshot"]);
    assert!(reason.ends_with("has lost 15 of 41 files"), "{reason}");

    // Ransomware overwrites the files with random bytes, and keeps their names.
    let at = quiet_time();
    for path in entries(&shop.uploads) {
        let mut ciphertext = [0; UPLOAD_LEN];
        let mut hasher = blake3::Hasher::new();
        hasher.update(path.as_os_str().as_encoded_bytes());
        hasher.finalize_xof().fill(&mut ciphertext);
        fs::write(path, ciphertext).unwrap();
    }
    let _ = shop.back_up_uploads();
    let reason = reason_for(at, &thinned);
    assert!(reason.contains("the next one is suspect"), "{reason}");
    let _ = shop.ctl(&format!("retention accept {UPLOADS}")).ok();
}

/// Without a continuous member, the newest run that had finished is restored.
fn group_without_streams_restores_a_run(shop: &Shop) {
    shop.world.cluster.apply(&format!(
        "kind: Group\nname: shop\nmembers: [{CACHE}, {UPLOADS}]\npolicy: none\n"
    ));
    let third = shop.ctl("backup run --group shop --wait -o json").ok().json();
    let at = quiet_time();
    let _ = shop.back_up_uploads();
    let report = shop.restore("plain", at, "-o json").ok().json();
    assert_eq!(fields(&report, "snapshot"), fields(&third, "snapshot"));
    assert_eq!(report["recovery_point"], third["recovery_point"]);
    assert_eq!(report["spread_ms"], third["spread_ms"]);
    let _ = shop.restore("unused", at, "--run 3").expect_code(INVALID);
    let refused = shop
        .ctl("restore --group shop --to unused --before redis-1-1")
        .expect_code(INVALID);
    assert!(refused.stderr.contains("cannot be used with"), "{refused:?}");
}

#[test]
fn an_agent_replays_its_members_to_one_time() {
    let mut world = Archiving::start("");
    let cache = redis::Server::start(&world.path("redis"), "");
    let targets = world.path("restores");
    Server::make_dir(&targets);
    world.reconfigure(|text| {
        let mut config: toml::Table = text.parse().unwrap();
        config.insert("restore_targets".into(), vec![targets.to_str().unwrap()].into());
        format!("{config}\n[redis.cache]\nurl = '{}'\n", cache.url)
    });
    let (cluster, server) = (&world.cluster, &world.server);
    let order = |n: u32| {
        server.execute(&format!("INSERT INTO orders VALUES ({n})"));
        cache.run(&format!("RPUSH orders {n}"));
    };
    server.execute("CREATE TABLE orders (n int)");
    cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true}}\npolicy: none\n---\n\
         kind: Source\nname: db1/cache\nredis: {{continuous: true}}\npolicy: none\n---\n\
         kind: Group\nname: shop\nmembers: [{SOURCE}, db1/cache]\npolicy: none\n"
    ));
    let dry_run = |options: &str| {
        ctl(
            cluster,
            &format!("restore db1/cache --to unused --dry-run{options}"),
        )
    };
    wait::until("the first base", || {
        dry_run("").text().contains("would replay").then_some(())
    });
    let _ = ctl(cluster, "backup run --group shop --wait").ok();
    order(1);
    // Commands are stamped on arrival, so the target must follow a time up to which the stream is complete.
    let ordered_at = now();
    wait::until("the stream to store the order", || {
        let output = dry_run(" -o json");
        (output.code == 0 && output.json()["counts"]["recovered_until_ms"].as_u64() > Some(ordered_at))
            .then_some(())
    });
    // A busy machine can make some times uncertain for Redis.
    let at = wait::until("a recoverable time", || {
        let at = time(now());
        let output = wait::until("the stream to pass the target", || {
            let output = dry_run(&format!(" --at {at}"));
            (output.code == 0 || output.stderr.contains("uncertain")).then_some(output)
        });
        (output.code == 0).then_some(at)
    });
    wait::pause_for(Duration::from_millis(2 * CLOCK_ERROR_MS));
    order(2);
    world.archive_all();

    let to = targets.join("shop");
    let line = format!(
        "restore --group shop --agent db1 --at {at} --to {} -o json",
        to.display()
    );
    let report = ctl(cluster, &line).ok().json();
    assert_eq!(fields(&report, "method"), ["replay", "replay"]);
    let mut copy = Server::at(&to.join(SOURCE), &world.path("copy.socket"));
    copy.start();
    wait::until("the end of recovery", || {
        (copy.query("SELECT pg_is_in_recovery()") == "f").then_some(())
    });
    assert_eq!(copy.query("SELECT array_agg(n) FROM orders"), "{1}");
    let restored_cache = redis::Server::start(&to.join("db1/cache"), "--appendonly yes");
    assert_eq!(restored_cache.query::<Vec<u32>>("LRANGE orders 0 -1"), [1]);
}
