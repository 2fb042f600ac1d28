//! Tests backups of servers whose paths mean nothing to the agent, as in a container or on another host: over the
//! replication protocol, and through a mapped data directory.

#![allow(clippy::disallowed_methods, reason = "test files need not be durable")]

use super::NO_FSYNC;
use crate::{controllers::network, sources::redis::assert_reports};
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Output, Server, TcpProxy,
        archiving::{AGENT, SOURCE},
        exit_code::{DENIED, FINDINGS, INVALID, NOT_FOUND, PARTIAL},
        transfers,
    },
    seed::{self, Rng},
    wait,
};
use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, PermissionsExt as _, symlink},
    path::Path,
};

/// The source's settings for the replication method.
const REPLICATION: &str = "method: replication";
const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots";
const PAGE_LEN: u64 = 8192;

/// Starts an agent with this section `[postgres.main]`, and applies the source. The agent may read only `allow`.
fn attach(
    server: Server,
    base: tempfile::TempDir,
    allow: &[&Path],
    section: &str,
    settings: &str,
) -> Archiving {
    let mut cluster = Cluster::start();
    cluster.join_agent(AGENT, allow);
    let config = &cluster.agent(AGENT).config;
    let (text, scratch) = (fs::read_to_string(config).unwrap(), base.path().join("scratch"));
    let text = format!(
        "scratch = \"{}\"\n{text}\n[postgres.main]\n{section}\n",
        scratch.display()
    );
    fs::write(config, text).unwrap();
    cluster.start_agent(AGENT, None);
    cluster.wait_connected(AGENT);
    let world = Archiving {
        cluster,
        server,
        base,
    };
    apply(&world, settings);
    world
}

/// Backs up a started server over its socket.
fn attach_by_socket(server: Server, base: tempfile::TempDir) -> Archiving {
    let section = format!("connection = \"{}\"", server.connection());
    attach(server, base, &[], &section, REPLICATION)
}

fn apply(world: &Archiving, settings: &str) {
    world.cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true, {settings}}}\n"
    ));
}

/// Runs a backup, and returns the number of bytes that it stored.
fn back_up(world: &Archiving) -> u64 {
    let job = world
        .cluster
        .ctl(["backup", "run", SOURCE, "--wait", "-o", "json"])
        .ok()
        .json();
    job["stats"]["bytes_stored"].as_u64().unwrap()
}

/// Writes a self-signed certificate for the server's address and its key, as `NAME.crt` and `NAME.key`.
fn write_certificate(dir: &Path, name: &str) {
    let pair = rcgen::generate_simple_self_signed(["192.0.2.1".to_owned()]).unwrap();
    fs::write(dir.join(format!("{name}.crt")), pair.cert.pem()).unwrap();
    let key = dir.join(format!("{name}.key"));
    fs::write(&key, pair.signing_key.serialize_pem()).unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    Server::chown_all(&key);
}

#[test]
fn replication_over_tls_restores_every_point_in_time() {
    if network::reran_in_namespace("replication_over_tls_restores_every_point_in_time") {
        return;
    }
    create_network();
    let base = Server::base();
    let dir = base.path().to_owned();
    let (server, port) = start_isolated_server(&dir);
    let section = format!(
        "connection = \"host=192.0.2.1 port={port} user=backup sslmode=verify-full\"\n\
         password_file = \"{0}/password\"\ntls_ca_file = \"{0}/other.crt\"",
        dir.display()
    );
    let mut world = attach(server, base, &[], &section, REPLICATION);
    check_reports_each_missing_setting(&mut world);
    second_backup_is_incremental(&world);
    let times = mark_times_under_load(&world);
    each_time_is_restored(&world, &dir, &times);
    let verdict = world
        .cluster
        .ctl(["verify", SOURCE, "--test-restore", "--wait", "-o", "json"]);
    assert_eq!(verdict.ok().json()["test"]["verdict"], "ok");
    table_is_restored(&world, &times[0].1);
}

fn create_network() {
    for line in [
        "mount -t tmpfs none /run",
        "ip link set lo up",
        "ip netns add db",
        "ip link add db up type veth peer name eth0 netns db",
        "ip addr add 192.0.2.2/24 dev db",
        "ip -n db addr add 192.0.2.1/24 dev eth0",
        "ip -n db link set eth0 up",
    ] {
        network::run(line);
    }
}

fn start_isolated_server(dir: &Path) -> (Server, u16) {
    let mut server = Server::init_small(dir, "main");
    write_certificate(server.data(), "server");
    write_certificate(dir, "other");
    let rules = "local all all trust\nhostssl all,replication backup 192.0.2.2/32 scram-sha-256\n";
    fs::write(server.data().join("pg_hba.conf"), rules).unwrap();
    server.configure("ssl = on");
    let port = server.listen();
    server.isolate(&dir.join("inside"), Some("db"));
    server.start();
    Server::make_dir(&dir.join("fast"));
    server.execute(&format!(
        "CREATE TABLESPACE fast LOCATION '{}/fast'",
        dir.display()
    ));
    server.execute("CREATE ROLE backup LOGIN REPLICATION PASSWORD 'secret' IN ROLE pg_read_all_settings");
    transfers::create_tables(&server, "TABLESPACE fast");
    server.execute("CREATE TABLE marks (n int); CREATE TABLE filler AS SELECT i, md5(i::text) FROM generate_series(1, 200000) i");
    server.execute("VACUUM FREEZE");
    fs::write(dir.join("password"), "secret\n").unwrap();
    (server, port)
}

fn check_reports_each_missing_setting(world: &mut Archiving) {
    assert_reports(world.cluster.backup(SOURCE), DENIED, "invalid peer certificate");
    world.reconfigure(|text| text.replace("other.crt", "main/server.crt"));
    assert_reports(world.cluster.ctl(["check", SOURCE]), FINDINGS, "streaming: async");
    apply(world, "method: replication, streaming: async");
    // Without a limit, the slot must not outlast the agent.
    assert_reports(world.cluster.ctl(["check", SOURCE]), FINDINGS, "wal_keep_size");
    world.wait_streamed();
    assert_eq!(
        world.server.query("SELECT temporary FROM pg_replication_slots"),
        "t"
    );
    world.server.set("max_slot_wal_keep_size", "1GB");
    world.wait_streamed();
    let _ = world.cluster.ctl(["check", SOURCE]).ok();
}

fn second_backup_is_incremental(world: &Archiving) {
    let first = back_up(world);
    world
        .server
        .execute("UPDATE filler SET i = -i WHERE i % 20000 = 0");
    let second = back_up(world);
    assert!(
        second < first / 10,
        "a small change stored {second} of {first} bytes"
    );
}

/// Returns the time of each mark, between the numbers of transfers before and after it.
fn mark_times_under_load(world: &Archiving) -> Vec<(i64, String, i64)> {
    let server = &world.server;
    let workload = transfers::begin(server, &world.path("transfer.sql"), 2, 200);
    let mut rng = Rng::new(seed::of_run("replication_points_in_time"));
    let mut times = Vec::new();
    for mark in 0..seed::count(2, 20) {
        if mark == 1 || rng.chance(0.2) {
            back_up(world);
        }
        let wanted = transfers::count(server) + 1 + rng.below(100).cast_signed();
        wait::until("more transfers", || {
            (transfers::count(server) >= wanted).then_some(())
        });
        server.execute(&format!("INSERT INTO marks VALUES ({mark})"));
        let before = transfers::count(server);
        times.push((before, server.query("SELECT now()"), transfers::count(server)));
    }
    server.execute("INSERT INTO marks VALUES (-1)");
    transfers::stop(server, &workload);
    world.wait_streamed();
    times
}

fn each_time_is_restored(world: &Archiving, dir: &Path, times: &[(i64, String, i64)]) {
    for (mark, (before, time, after)) in times.iter().enumerate() {
        let tablespace = format!("fast={}/fast-{mark}", dir.display());
        let command = ["restore", SOURCE, "--at", time, "--tablespace", &tablespace];
        let (copy, _) = world.restore_and_start(&format!("copy-{mark}"), &command);
        assert_eq!(copy.number("SELECT count(*) FROM marks"), mark as i64 + 1);
        // Each client can have one commit that has its time but is not visible yet.
        assert!((*before..=after + 2).contains(&transfers::count(&copy)));
        transfers::check(&copy);
    }
}

fn table_is_restored(world: &Archiving, time: &str) {
    let server = &world.server;
    let into = server.connection();
    let table = [
        "restore",
        SOURCE,
        "--table",
        "marks",
        "--as",
        "old_marks",
        "--into",
        &into,
        "--at",
        time,
    ];
    let _ = world.cluster.ctl(table).ok();
    assert_eq!(server.number("SELECT count(*) FROM old_marks"), 1);
}

#[test]
fn a_cut_connection_yields_no_snapshot_and_leaves_no_slot() {
    let base = Server::base();
    let mut server = Server::init_small(base.path(), "main");
    let port = server.listen();
    server.start();
    server.execute("CREATE TABLE filler AS SELECT i FROM generate_series(1, 500000) i");
    // The rate keeps the transfer running for much longer than the test needs to interrupt it.
    let proxy = TcpProxy::to(&format!("127.0.0.1:{port}"), 2 << 20);
    let section = format!("connection = \"host={}\"", proxy.address().replace(':', " port="));
    let world = attach(server, base, &[], &section, REPLICATION);
    let mut rng = Rng::new(seed::of_run("replication_cuts"));
    for round in 0..seed::count(2, 20) {
        let job = world.cluster.start_backup(SOURCE);
        let sent = format!(
            "SELECT count(*) FROM pg_stat_progress_basebackup WHERE backup_streamed > {}",
            rng.below(seed::count(6 << 20, 30 << 20) as u64)
        );
        wait::until("the transfer", || (world.server.number(&sent) > 0).then_some(()));
        if round % 2 == 0 {
            proxy.cut();
        } else {
            world
                .server
                .execute("SELECT pg_terminate_backend(pid) FROM pg_stat_progress_basebackup");
        }
        let job = world
            .cluster
            .wait_for_job(&job, "finished", |job| !job["finished_at"].is_null());
        assert_eq!(job["state"], "failed", "{job:#}");
        assert!(world.cluster.snapshots(SOURCE).is_empty());
        wait::until("the slot to be dropped", || {
            (world.server.number(SLOTS) == 0).then_some(())
        });
    }
}

#[test]
fn a_stopped_backup_releases_the_server_and_names_an_exceeded_wal_limit() {
    let base = Server::base();
    let mut server = Server::init_small(base.path(), "main");
    server.configure(NO_FSYNC);
    server.configure("checkpoint_timeout = '1d'\nmax_wal_size = '1GB'\nmax_slot_wal_keep_size = '2MB'");
    let port = server.listen();
    server.start();
    server.execute("CREATE TABLE filler AS SELECT i FROM generate_series(1, 500000) i");
    let proxy = TcpProxy::to(&format!("127.0.0.1:{port}"), 2 << 20);
    let section = format!("connection = \"host={}\"", proxy.address().replace(':', " port="));
    let world = attach(server, base, &[], &section, REPLICATION);
    let (cluster, server) = (&world.cluster, &world.server);
    let wait_for_phase = |phase: &str| {
        let sql = format!("SELECT count(*) FROM pg_stat_progress_basebackup WHERE phase LIKE '{phase}%'");
        wait::until(phase, || (server.number(&sql) > 0).then_some(()));
    };
    // A spread checkpoint takes at least 0.1 s for each of the table's pages.
    cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres: {{{REPLICATION}}}\n"
    ));
    let job = cluster.start_backup(SOURCE);
    wait_for_phase("waiting for checkpoint");
    let _ = cluster.ctl(["job", "cancel", &job]).ok();
    wait::until("the slot to be dropped", || {
        (server.number(SLOTS) == 0).then_some(())
    });
    cluster.wait_for_job(&job, "cancelled", |job| job["state"] == "cancelled");

    server.execute("CHECKPOINT");
    apply(&world, REPLICATION);
    let job = cluster.start_backup(SOURCE);
    wait_for_phase("streaming");
    server.execute("UPDATE filler SET i = 0 WHERE i < 100000");
    server.execute("CHECKPOINT");
    let job = cluster.wait_for_job(&job, "failed", |job| job["state"] == "failed");
    assert!(
        job["attempt"] == 1 && job.to_string().contains("max_slot_wal_keep_size"),
        "{job:#}"
    );
}

#[test]
fn replication_reports_what_the_server_skips_or_finds_damaged() {
    let base = Server::base();
    let mut server = Server::init_small(base.path(), "main");
    let (data, outside) = (server.data().to_owned(), base.path().join("outside"));
    Server::make_dir(&outside);
    let move_out = |name: &str| {
        fs::rename(data.join(name), outside.join(name)).unwrap();
        symlink(outside.join(name), data.join(name)).unwrap();
    };
    // The server hides its warnings from clients that do not ask for them.
    server.configure(
        "work_mem = '7MB'\nclient_min_messages = error\nlock_timeout = '1h'\nsearch_path = 'app, public'",
    );
    ["postgresql.conf", "pg_hba.conf", "pg_xact"]
        .into_iter()
        .for_each(move_out);
    server.start();
    server.execute("CREATE TABLE t AS SELECT i FROM generate_series(1, 20000) i; CHECKPOINT");
    server.execute("ALTER DATABASE postgres SET statement_timeout = '1h'");
    let table = data.join(server.query("SELECT pg_relation_filepath('t')"));
    let mut world = attach_by_socket(server, base);
    let refused = world.cluster.backup(SOURCE);
    assert!(
        refused.code != 0 && refused.stderr.contains("./pg_xact"),
        "{refused:?}"
    );
    assert!(world.cluster.snapshots(SOURCE).is_empty());

    world.server.stop();
    fs::remove_file(data.join("pg_xact")).unwrap();
    fs::rename(outside.join("pg_xact"), data.join("pg_xact")).unwrap();
    world.server.start();
    assert_reports(
        world.cluster.backup(SOURCE),
        0,
        "postgresql.conf in the data directory is not in the backup",
    );
    let (copy, _) = world.restore_and_start("copy", &["restore", &format!("{SOURCE}@latest")]);
    assert_eq!(copy.query("SHOW work_mem"), "7MB");
    assert_eq!(copy.query("SHOW lock_timeout"), "1h");
    assert_eq!(copy.query("SHOW search_path"), "app, public");
    let generated = fs::read_to_string(copy.data().join("postgresql.conf")).unwrap();
    assert!(
        generated.contains("# statement_timeout is unknown"),
        "{generated}"
    );
    assert_eq!(copy.number("SELECT count(*) FROM t"), 20000);

    // The server verifies neither block 5, whose LSN is in the future, nor block 4, which has lost its header. It does
    // find block 3.
    world.server.stop();
    let file = File::options().write(true).open(table).unwrap();
    file.write_all_at(&[0x7f; 8], 5 * PAGE_LEN).unwrap();
    world.server.start();
    assert_reports(world.cluster.backup(SOURCE), PARTIAL, "block 5 is damaged");
    file.write_all_at(&[0; 512], 4 * PAGE_LEN).unwrap();
    assert_reports(world.cluster.backup(SOURCE), PARTIAL, "block 4 is damaged");
    file.write_all_at(b"damage", 3 * PAGE_LEN + 5000).unwrap();
    assert_reports(world.cluster.backup(SOURCE), PARTIAL, "block 3 is damaged");
}

#[test]
fn replication_backs_up_a_standby_under_load() {
    let base = Server::base();
    let mut primary = Server::init_small(base.path(), "primary");
    primary.configure("wal_keep_size = '1GB'");
    primary.start();
    transfers::create_tables(&primary, "");
    let mut standby = primary.standby(base.path(), "standby");
    standby.start();
    let world = attach_by_socket(standby, base);
    let workload = transfers::begin(&primary, &world.path("transfer.sql"), 1, 200);
    wait::until("the standby to replay transfers", || {
        (transfers::count(&world.server) > 20).then_some(())
    });
    let committed = transfers::count(&world.server);
    primary.execute("CHECKPOINT");
    let checkpoint = primary.query("SELECT pg_current_wal_lsn()");
    let is_replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{checkpoint}'");
    wait::until("the checkpoint", || {
        (world.server.query(&is_replayed) == "t").then_some(())
    });
    back_up(&world);
    transfers::stop(&primary, &workload);
    let (copy, _) = world.restore_and_start("copy", &["restore", &format!("{SOURCE}@latest")]);
    assert!(transfers::count(&copy) >= committed);
    transfers::check(&copy);
    assert_eq!(world.server.number(SLOTS), 0);
    apply(&world, "method: replication, streaming: async");
    assert_reports(
        world.cluster.ctl(["check", SOURCE]),
        FINDINGS,
        "only a primary is streamed",
    );
}

#[test]
fn an_unused_settings_file_is_replaced_and_a_hidden_wal_volume_is_refused() {
    let base = Server::base();
    let mut server = Server::init_small(base.path(), "main");
    let (data, outside) = (server.data().to_owned(), base.path().join("outside.conf"));
    fs::write(&outside, "work_mem = '77MB'\n").unwrap();
    server.set_option(&format!("config_file={}", outside.display()));
    server.start();
    let world = attach_by_socket(server, base);
    assert_reports(world.cluster.backup(SOURCE), 0, "outside.conf");
    let latest = format!("{SOURCE}@latest");
    let (mut copy, report) = world.restore_and_start("copy", &["restore", &latest]);
    assert!(
        report.contains("outside.conf, for which it has a generated substitute"),
        "{report}"
    );
    assert_eq!(copy.query("SHOW work_mem"), "77MB");
    assert!(data.join("postgresql.conf").exists());

    // This is how the host sees a container whose WAL is on another volume.
    copy.stop();
    let wal = copy.data().join("pg_wal");
    let restore = || {
        world.cluster.ctl([
            "restore",
            &latest,
            "--in-place",
            "--yes",
            "--to",
            copy.data().to_str().unwrap(),
        ])
    };
    fs::remove_dir_all(&wal).unwrap();
    Server::make_dir(&wal);
    assert_reports(restore(), INVALID, "pg_wal in the target is empty");
    fs::remove_dir(&wal).unwrap();
    symlink("/nonexistent/wal", &wal).unwrap();
    assert_reports(restore(), INVALID, "pg_wal in the target is empty");
    assert!(copy.data().join("global/pg_control").exists());
    fs::remove_file(&wal).unwrap();
    let _ = restore().ok();
}

#[test]
fn a_mapped_directory_must_be_that_of_the_connected_server() {
    let base = Server::base();
    let dir = base.path().to_owned();
    let mut server = Server::init_small(&dir, "volume");
    server.isolate(&dir.join("inside"), None);
    server.start();
    server.execute("CREATE TABLE t AS SELECT 1 AS n");
    let mut standby = server.standby(&dir, "standby");
    standby.start();
    let section = format!("connection = \"{}\"\n#mapping", server.connection());
    let mut world = attach(server, base, &[&dir], &section, "method: local");
    assert_reports(world.cluster.backup(SOURCE), NOT_FOUND, "`method: replication`");

    world.reconfigure(|text| {
        text.replace(
            "#mapping",
            &format!("data_directory = \"{}/standby\"", dir.display()),
        )
    });
    let is_refused = |output: Output| {
        output.code != 0 && (output.text() + &output.stderr).contains("is not the data directory")
    };
    assert!(is_refused(world.cluster.backup(SOURCE)));
    assert!(is_refused(world.cluster.ctl(["check", SOURCE])));
    assert!(world.cluster.snapshots(SOURCE).is_empty());
    apply(&world, "streaming: async");
    wait::until("a temporary slot", || {
        let slots = world.server.query("SELECT temporary FROM pg_replication_slots");
        (slots == "t").then_some(())
    });

    world.reconfigure(|text| text.replace("/standby\"", "/volume\""));
    back_up(&world);
    world.server.execute("INSERT INTO t VALUES (2)");
    world.wait_streamed();
    let (copy, _) = world.restore_and_start("copy", &["restore", SOURCE]);
    assert_eq!(copy.number("SELECT sum(n) FROM t"), 3);

    // This is how the host sees a volume that is mounted inside the container's data directory.
    let (database, elsewhere) = (dir.join("volume/base/1"), dir.join("elsewhere"));
    fs::rename(&database, &elsewhere).unwrap();
    Server::make_dir(&database);
    assert_reports(
        world.cluster.backup(SOURCE),
        INVALID,
        "base/1 is empty on this host",
    );
    fs::rename(&elsewhere, &database).unwrap();

    Server::make_dir(&dir.join("fast"));
    world.server.execute(&format!(
        "CREATE TABLESPACE fast LOCATION '{}/fast'",
        dir.display()
    ));
    assert_reports(
        world.cluster.backup(SOURCE),
        INVALID,
        "tablespace fast is outside",
    );
}
