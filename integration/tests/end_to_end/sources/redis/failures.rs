//! Tests that truncated, corrupt or stale Redis data never becomes a snapshot.

use crate::sources::redis::{SOURCE, assert_reports, ctl, setup};
use holdfast_integration::{
    harness::{
        Cluster, entries,
        exit_code::{CONFLICT, DENIED, FAILURE, FINDINGS, INVALID},
        redis::Server,
    },
    wait,
};
use std::{
    fs,
    io::{self, Write as _},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

#[derive(Clone, Default)]
struct MockReplies {
    info: String,
    transfer: Vec<u8>,
    /// Whether to keep the link open after the transfer.
    stalls: bool,
    /// Set by the mock when it has sent a transfer.
    sent: bool,
}

/// Starts a mock server that handles one connection at a time, and returns its URL.
fn mock(script: &Arc<Mutex<MockReplies>>) -> String {
    let (listener, script) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::clone(script));
    let url = format!("redis://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        listener
            .incoming()
            .flatten()
            .for_each(|socket| drop(serve(&socket, &script)))
    });
    url
}

fn serve(mut socket: &TcpStream, shared: &Mutex<MockReplies>) -> io::Result<()> {
    let (script, mut parser) = (shared.lock().unwrap().clone(), redis::Parser::new());
    while let Ok(command) = parser.parse_value(socket) {
        match redis::from_redis_value::<Vec<String>>(command).unwrap()[0].as_str() {
            "INFO" => write!(socket, "${}\r\n{}\r\n", script.info.len(), script.info)?,
            "REPLCONF" => socket.write_all(b"+OK\r\n")?,
            "PSYNC" => {
                socket.write_all(&[b"+FULLRESYNC id 0\r\n", &script.transfer[..]].concat())?;
                shared.lock().unwrap().sent = true;
                if !script.stalls {
                    break;
                }
            }
            _ => socket.write_all(b"-ERR unknown command\r\n")?,
        }
    }
    Ok(())
}

#[test]
fn damaged_or_cancelled_transfers_leave_no_snapshot() {
    let mut cluster = Cluster::start();
    let server = Server::start(&cluster.dir().join("redis"), "--rdbcompression no");
    // Write more data than the agent buffers, so that chunks are stored before the damage is found.
    server.run("DEBUG POPULATE 100 key 100000; SAVE");
    let rdb = fs::read(server.dir.join("dump.rdb")).unwrap();
    let script = Arc::default();
    cluster.add_redis_agent(&format!("[redis.main]\nurl = '{}'", mock(&script)));
    cluster.apply_redis(SOURCE, "");
    // Sets the next transfer. `header` is the RDB's length, or `EOF:` and the marker that ends it.
    let set_transfer = |header: &str, body: &[u8], stalls| {
        *script.lock().unwrap() = MockReplies {
            info: server.query("INFO"),
            transfer: [format!("${header}\r\n").as_bytes(), body].concat(),
            stalls,
            sent: false,
        };
    };
    let (len, short) = (rdb.len().to_string(), &rdb[..rdb.len() - 1000]);
    let mut flipped = rdb.clone();
    flipped[5000] ^= 1;
    for (header, body, reason) in [
        (&len, short, "truncated"),
        (&short.len().to_string(), short, "truncated"),
        (&format!("EOF:{}", "m".repeat(40)), &rdb, "truncated"),
        (&len, &flipped, "checksum mismatch"),
        (&len, &[&rdb[..rdb.len() - 8], &[0; 8]].concat(), "rdbchecksum"),
    ] {
        set_transfer(header, body, false);
        assert_reports(cluster.backup(SOURCE), FAILURE, reason);
    }
    set_transfer(&len, short, true);
    let job = cluster.start_backup(SOURCE);
    wait::until("the transfer to stall", || {
        script.lock().unwrap().sent.then_some(())
    });
    let _ = cluster.ctl(["job", "cancel", &job]).ok();
    cluster.wait_for_job(&job, "to be cancelled", |job| job["state"] == "cancelled");
    assert!(cluster.snapshots(SOURCE).is_empty());

    set_transfer(&len, &rdb, false);
    // Data from a newer version is backed up and restored as a file, but not loaded into an older server.
    script.lock().unwrap().info = "redis_version:99.0.0".into();
    let _ = cluster.backup(SOURCE).ok();
    let dir = cluster.dir().join("restored");
    assert_reports(cluster.restore(SOURCE, &dir), 0, "no server program");
    assert!(fs::read(dir.join("dump.rdb")).unwrap() == rdb);
    server.run("FLUSHALL");
    assert_reports(
        ctl(
            &cluster,
            &format!("restore {SOURCE} --keys * --into {}", server.url),
        ),
        FAILURE,
        "cannot load data from Redis 99",
    );
    assert_eq!(server.query::<u64>("DBSIZE"), 0);

    // The checksum is correct, but the server cannot parse the content.
    let body = b"REDIS0010\xfe\x00\x10\x01k\x03bad\xff";
    let checksum = crc::Crc::<u64>::new(&crc::CRC_64_REDIS).checksum(body);
    set_transfer(
        &(body.len() + 8).to_string(),
        &[&body[..], &checksum.to_le_bytes()].concat(),
        false,
    );
    let _ = cluster.backup(SOURCE).ok();
    let tested = ctl(
        &cluster,
        &format!("verify {SOURCE} --test-restore --wait -o json"),
    )
    .expect_code(FAILURE);
    assert_eq!(tested.json()["test"]["verdict"], "failed", "{tested:?}");
}

#[test]
#[expect(clippy::disallowed_methods, reason = "moves the files of a test server")]
fn stale_corrupt_or_forbidden_files_leave_no_snapshot() {
    let (cluster, server) = setup("--appendonly yes --enable-protected-configs yes");
    cluster.apply_redis(SOURCE, "method: aof");
    server.wait_for("aof_buffer_length", "0");
    let increment = entries(&server.dir.join("appendonlydir"))
        .into_iter()
        .find(|path| path.to_string_lossy().contains(".incr."))
        .unwrap();
    let bytes = fs::read(&increment).unwrap();
    fs::write(&increment, &bytes[..bytes.len() / 2]).unwrap();
    assert_reports(cluster.backup(SOURCE), CONFLICT, "size");
    // Simulate a server in a container, whose files are at another path.
    let (aof, moved) = (server.dir.join("appendonlydir"), server.dir.join("moved"));
    fs::rename(&aof, &moved).unwrap();
    assert_reports(cluster.ctl(["check", SOURCE]), FINDINGS, "container");
    assert!(cluster.backup(SOURCE).stderr.contains("container"));
    fs::rename(&moved, &aof).unwrap();
    fs::write(&increment, [b"?", &bytes[1..]].concat()).unwrap();
    assert_reports(cluster.backup(SOURCE), FAILURE, "corrupt");
    server.run("CONFIG SET appendonly no");
    assert_reports(cluster.backup(SOURCE), INVALID, "appendonly yes");

    // If the child process of `BGSAVE` dies, the previous RDB file stays in place and must not be backed up.
    cluster.apply_redis(SOURCE, "method: bgsave");
    redis::cmd("CONFIG")
        .arg(&["SET", "save", "3600 1"])
        .exec(&mut server.connect())
        .unwrap();
    server.wait_for("rdb_bgsave_in_progress", "0");
    server.run("BGSAVE");
    server.wait_for("rdb_bgsave_in_progress", "0");
    fs::remove_file(server.dir.join("dump.rdb")).unwrap();
    assert_reports(cluster.ctl(["check", SOURCE]), FINDINGS, "container");
    server.run("SAVE; CONFIG SET rdb-key-save-delay 100000");
    let backup = cluster.ctl_in_background(&["backup", "run", SOURCE, "--wait"]);
    let child = wait::until("BGSAVE to start", || {
        entries(&server.dir)
            .iter()
            .find_map(|path| path.file_stem()?.to_str()?.strip_prefix("temp-")?.parse().ok())
    });
    rustix::process::kill_process(
        rustix::process::Pid::from_raw(child).unwrap(),
        rustix::process::Signal::KILL,
    )
    .unwrap();
    assert_reports(backup.join().unwrap(), FAILURE, "BGSAVE failed");

    server.run(&format!("CONFIG SET dir {}", cluster.dir().display()));
    assert_reports(cluster.backup(SOURCE), DENIED, "`allow`");
    cluster.apply_redis(SOURCE, "instance: absent");
    assert_reports(cluster.backup(SOURCE), DENIED, "[redis.absent]");
    assert!(cluster.snapshots(SOURCE).is_empty());
}

#[test]
fn a_backup_does_not_join_a_save_that_began_before_it() {
    let (cluster, server) = setup("--repl-diskless-sync no --rdb-del-sync-files yes");
    server.run("FLUSHALL; MSET a 1 b 2 c 3 d 4 e 5; CONFIG SET rdb-key-save-delay 700000");
    let (forks, mut other) = (server.info("total_forks"), server.connect());
    redis::cmd("REPLCONF")
        .arg(&["capa", "eof", "rdb-only", "1"])
        .exec(&mut other)
        .unwrap();
    other.send_packed_command(b"PSYNC ? -1\r\n").unwrap();
    wait::until("the other client's save", || {
        (server.info("total_forks") != forks).then_some(())
    });
    server.run("CONFIG SET rdb-key-save-delay 0; SET later 1");
    let _ = cluster.backup(SOURCE).ok();
    let _ = ctl(&cluster, &format!("restore {SOURCE} --to restored")).ok();
    let restored = Server::start(&cluster.dir().join("restored"), "");
    assert_eq!(restored.query::<u64>("EXISTS later"), 1);
}

#[test]
fn an_aof_with_a_renamed_command_leaves_no_snapshot() {
    let (cluster, server) = setup("--appendonly yes --rename-command FLUSHDB MYFLUSH");
    cluster.apply_redis(SOURCE, "method: aof");
    server.run("SET a 1; MYFLUSH");
    // The server postpones a write to the AOF while the previous one is being synced.
    server.wait_for("aof_buffer_length", "0");
    let failed = cluster.backup(SOURCE);
    assert!(!format!("{failed:?}").to_lowercase().contains("myflush"));
    assert_reports(failed, FAILURE, "BGREWRITEAOF");
    assert!(cluster.snapshots(SOURCE).is_empty());
    server.run("BGREWRITEAOF");
    let _ = cluster.backup(SOURCE).ok();
}

#[test]
fn a_backup_reports_how_its_save_affects_the_server() {
    let (cluster, server) = setup("--appendonly no");
    server.run("CONFIG SET repl-diskless-sync no");
    cluster.apply_redis(SOURCE, "method: replication");
    assert_reports(cluster.backup(SOURCE), INVALID, "repl-diskless-sync yes");
    assert_reports(cluster.ctl(["check", SOURCE]), FINDINGS, "restores deleted keys");

    // A directory in place of the file makes every save fail.
    let file = server.dir.join("dump.rdb");
    assert!(!file.exists());
    fs::create_dir(&file).unwrap();
    let mut set = ::redis::cmd("CONFIG");
    set.arg(&["SET", "save", "3600 1"])
        .exec(&mut server.connect())
        .unwrap();
    let failed = cluster.backup(SOURCE);
    assert!(failed.stderr.contains("REFUSES ALL WRITES"), "{}", failed.stderr);
    assert!(server.try_query::<()>("SET a b").is_err());
}
