//! Tests backups and restores of a standalone Redis server.

pub(super) mod continuous;
mod deployments;
mod failures;
mod isolation;

use crate::stores::takeover::{reinit_cluster, with_kit};
use holdfast_integration::harness::{
    Cluster, Output, entries,
    exit_code::{CONFLICT, DENIED, FAILURE, FINDINGS, NOT_FOUND},
    redis::{KEYS, RestoredServer, Server},
};
use std::{fs, os::unix::fs::PermissionsExt as _};

pub(crate) const SOURCE: &str = "cache1/main";

/// Runs `holdfastctl` with the arguments in `line`, which are separated by whitespace.
pub(crate) fn ctl(cluster: &Cluster, line: &str) -> Output {
    cluster.ctl(line.split_whitespace())
}

/// Asserts that a command exited with `code` and printed `text` to stdout or stderr.
#[track_caller]
pub(crate) fn assert_reports(output: Output, code: i32, text: &str) {
    let output = output.expect_code(code);
    let printed = output.text() + &output.stderr;
    assert!(printed.contains(text), "{text:?} is missing from: {printed}");
}

/// Starts a cluster and a Redis server with these options and three populated databases, and declares [`SOURCE`].
pub(crate) fn setup(options: &str) -> (Cluster, Server) {
    let mut cluster = Cluster::start();
    let server = Server::start(&cluster.dir().join("redis"), options);
    for database in [0, 3, 15] {
        server.populate(database, "a");
    }
    let url = &server.url;
    cluster.add_redis_agent(&format!(
        "[redis.main]\nurl = '{url}'\n[redis.writable]\nurl = '{url}'\nallow_restore = true"
    ));
    cluster.apply_redis(SOURCE, "");
    (cluster, server)
}

#[test]
fn every_method_restores_the_same_data_with_appendonly_on_or_off() {
    let (cluster, server) =
        setup("--appendonly yes --dbfilename other.rdb --appendfilename other.aof --databases 20");
    server.run("BGREWRITEAOF");
    server.wait_for("aof_rewrite_in_progress", "0");
    for (method, diskless) in [
        ("replication", "yes"),
        ("replication", "no"),
        ("bgsave", "no"),
        ("aof", "no"),
        ("scan", "no"),
    ] {
        server.run(&format!(
            "CONFIG SET repl-diskless-sync {diskless}; SELECT 19; MULTI; INCR x; INCR y; EXEC"
        ));
        cluster.apply_redis(SOURCE, &format!("method: {method}"));
        // `check` must not make the server fork.
        let forks = server.info("total_forks");
        // Hash fields can expire since Redis 7.4 and Valkey 9. Redis, but not Valkey, loads such fields incorrectly
        // from an AOF.
        let is_at_risk = method == "aof" && server.query::<String>("INFO keyspace").contains("subexpiry=1");
        let (code, text) = if is_at_risk {
            (FINDINGS, "hash fields")
        } else {
            (0, "no problems found")
        };
        assert_reports(cluster.ctl(["check", SOURCE]), code, text);
        assert_eq!(server.info("total_forks"), forks);
        let dir = cluster.dir().join(format!("{method}-{diskless}"));
        for output in [cluster.backup(SOURCE).ok(), cluster.restore(SOURCE, &dir).ok()] {
            assert_eq!(
                output.stderr.contains("not atomic"),
                method == "scan",
                "{output:?}"
            );
            assert_eq!(output.stderr.contains("hash fields"), is_at_risk, "{output:?}");
        }
        let dry_run = ctl(&cluster, &format!("restore {SOURCE} --to unused --dry-run"));
        assert_reports(
            dry_run,
            0,
            "`dbfilename other.rdb` and `appendfilename other.aof`",
        );
        for entry in entries(&dir) {
            assert_eq!(
                entry.metadata().unwrap().permissions().mode() & 0o077,
                0,
                "{entry:?}"
            );
        }
        assert!(
            fs::read_to_string(dir.join("holdfast-users.acl"))
                .unwrap()
                .contains("user default")
        );
        for appendonly in ["no", "yes"] {
            Server::start(&dir, &format!("--databases 20 --appendonly {appendonly}"))
                .assert_data(&server.digest(), "a");
        }
    }
}

#[test]
fn agents_start_servers_and_test_restores_load_the_data() {
    let (cluster, server) = setup("");
    // The snapshot contains this key, which has expired by the time it is loaded.
    server.run("DEBUG SET-ACTIVE-EXPIRE 0; SET brief value PX 1");
    let _ = cluster.backup(SOURCE).ok();
    let restore = |options: &str| {
        ctl(
            &cluster,
            &format!(
                "restore {SOURCE} --agent cache1 --to {}/{options}",
                cluster.dir().display()
            ),
        )
    };
    assert_reports(restore("forbidden"), DENIED, "restore_targets");
    assert_reports(restore("agent-restores/data --dry-run"), 0, "would restore");
    assert!(!cluster.dir().join("agent-restores").exists());
    let started = RestoredServer::at(&cluster.dir().join("agent-restores/data"));
    assert_reports(restore("agent-restores/data --start"), 0, "redis-cli -s");
    assert_eq!(started.0.query::<u64>("DBSIZE"), KEYS);
    assert_eq!(started.0.info("tcp_port"), "0");
    let status = fs::read_to_string(format!("/proc/{}/status", started.0.info("process_id"))).unwrap();
    assert!(!status.contains("Uid:\t0\t"), "the server runs as root");

    let loaded = format!("loaded {} keys, and 1 more have expired", 3 * KEYS);
    assert_reports(
        cluster.ctl(["verify", SOURCE, "--test-restore", "--wait"]),
        0,
        &loaded,
    );
    assert!(entries(&cluster.dir().join("scratch")).is_empty());
}

#[test]
#[cfg(debug_assertions)]
fn policies_schedule_test_restores() {
    let clock = tempfile::NamedTempFile::new().unwrap();
    let mut cluster = Cluster::start_with(holdfast_integration::harness::Options {
        env: vec![("HOLDFAST_TEST_CLOCK".into(), clock.path().display().to_string())],
        ..Default::default()
    });
    // An empty server is a valid source, too.
    let server = Server::start(&cluster.dir().join("redis"), "");
    cluster.add_redis_agent(&format!("[redis.main]\nurl = '{}'", server.url));
    cluster.apply_redis(SOURCE, "");
    let _ = cluster.backup(SOURCE).ok();
    cluster.apply(&format!("kind: Policy\nname: tested\ntest_restore: '0 * * * *'\n---\nkind: Source\nname: {SOURCE}\npolicy: tested\nredis: {{}}\n"));
    fs::write(clock.path(), "7200").unwrap();
    let job = holdfast_integration::wait::until("the scheduled test restore", || {
        ctl(&cluster, "get sources -o json").ok().rows()[0]["last_test"]["job"]
            .as_str()
            .map(String::from)
    });
    assert_reports(cluster.ctl(["job", "watch", &job]), 0, "loaded 0 keys");
}

#[test]
fn matching_keys_are_restored_into_a_running_server() {
    let (cluster, server) = setup("");
    let _ = cluster.backup(SOURCE).ok();
    let digest = server.digest();
    server.run("DEL {a}user:1 {a}expiring; SET {a}user:2 newer; SELECT 3; FLUSHDB");
    let damaged = server.digest();
    let restore =
        |into: &str, options: &str| ctl(&cluster, &format!("restore {SOURCE} --into {into} {options}"));
    assert_reports(
        restore(&server.url, "--keys *user:? --dry-run"),
        0,
        "30 keys match",
    );
    assert_reports(restore(&server.url, "--keys absent"), NOT_FOUND, "no key matches");
    assert_reports(
        restore("main", "--keys * --agent cache1"),
        DENIED,
        "allow_restore",
    );
    assert_eq!(server.digest(), damaged);

    assert_reports(
        restore(&server.url, "--keys *user:? --database 0"),
        0,
        "restored 1 of 10",
    );
    assert_eq!(
        server.query::<Vec<String>>("MGET {a}user:1 {a}user:2"),
        ["1", "newer"]
    );
    assert!(!server.query::<bool>("EXISTS {a}expiring"));
    let _ = restore("writable", "--keys * --replace --yes --agent cache1").ok();
    server.assert_data(&digest, "a");
    assert!(entries(&cluster.dir().join("scratch")).is_empty());

    server.run("SELECT 3; DEBUG POPULATE 3000 large 2000");
    let _ = cluster.backup(SOURCE).ok();
    let small = Server::start(
        &cluster.dir().join("small"),
        "--maxmemory 4mb --maxmemory-policy allkeys-lru",
    );
    small.run("SET session kept");
    for options in ["--keys large* --dry-run", "--keys large*"] {
        assert_reports(restore(&small.url, options), FAILURE, "left below maxmemory");
    }
    assert_eq!(small.query::<u64>("SELECT 3; DBSIZE"), 0);
    assert_reports(restore(&small.url, "--keys large:1?"), 0, "restored 10 of 10");
    assert_eq!(small.query::<String>("SELECT 0; GET session"), "kept");
}

#[test]
fn in_place_restore_needs_a_stopped_compatible_server_and_keeps_old_files() {
    let (cluster, server) = setup("--appendonly yes");
    let _ = cluster.backup(SOURCE).ok();
    let digest = server.digest();
    // The server notices that its replication child has exited only at its next timer tick.
    server.wait_for("rdb_bgsave_in_progress", "0");
    server.run("SET later value; SAVE");
    let later_digest = server.digest();
    let restore = |options: &str| ctl(&cluster, &format!("restore {SOURCE} {options}"));
    assert_reports(restore("--to redis --in-place"), CONFLICT, "running server");
    server.process.terminate();
    assert_reports(restore("--to redis"), CONFLICT, "not empty");

    let old_program = cluster.dir().join("old-server");
    fs::write(&old_program, "#!/bin/sh\necho Redis server v=6.2.0\n").unwrap();
    fs::set_permissions(&old_program, fs::Permissions::from_mode(0o755)).unwrap();
    for options in ["--to redis --in-place", "--to new --start"] {
        assert_reports(
            restore(&format!("{options} --server-program old-server")),
            FAILURE,
            "no compatible server",
        );
    }
    assert!(!cluster.dir().join("new").exists() && entries(&server.dir).len() == 2);

    let _ = restore("--to redis --in-place").ok();
    Server::start(&server.dir, "--appendonly yes").assert_data(&digest, "a");
    let replaced_dir = entries(&server.dir)
        .into_iter()
        .find(|path| path.to_string_lossy().contains("holdfast-replaced-"));
    Server::start(&replaced_dir.unwrap(), "--appendonly yes").assert_data(&later_digest, "a");
}

#[test]
fn a_store_and_the_kit_recover_the_data_and_the_source_kind() {
    let (mut cluster, server) = setup("");
    let _ = cluster.backup(SOURCE).ok();
    let snapshot = cluster.snapshots(SOURCE).remove(0);
    cluster.kill_controller();
    let recover = |options: &[&str]| {
        with_kit(
            &cluster,
            &cluster.kit(),
            &[&["recover", &snapshot], options].concat(),
        )
        .ok()
    };
    let started = RestoredServer::at(&cluster.dir().join("recovered"));
    let _ = recover(&[
        "--to",
        "recovered",
        "--start",
        "--server-options",
        "--enable-debug-command yes",
    ]);
    started.0.assert_data(&server.digest(), "a");
    let _ = recover(&["--to", "plain", "--layout", "files"]);
    Server::start(&cluster.dir().join("plain/redis"), "").assert_data(&server.digest(), "a");

    // Without a catalog backup, a takeover derives the source's kind from its snapshot.
    fs::remove_dir_all(cluster.store_dir().join("catalog")).unwrap();
    let kit = reinit_cluster(&mut cluster);
    let _ = with_kit(&cluster, &kit, &["takeover", "--accept-loss"]).expect_code(FINDINGS);
    assert_eq!(
        ctl(&cluster, "get sources -o json").ok().rows()[0]["kind"],
        "redis"
    );
}
