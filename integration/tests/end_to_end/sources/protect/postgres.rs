//! `protect postgres` with different layouts, a standby, kills and `--undo`.

use super::Host;
use holdfast_integration::{
    harness::{
        Server,
        exit_code::{CONFLICT, INVALID, NOT_FOUND, PARTIAL},
    },
    wait,
};
use std::{fs, os::unix::fs::MetadataExt as _};

pub(super) const LEFTOVERS: &str = "SELECT (SELECT count(*) FROM pg_roles WHERE rolname LIKE 'holdfast%') \
    + (SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE 'holdfast%') \
    + (SELECT count(*) FROM pg_file_settings WHERE name IN ('max_slot_wal_keep_size', 'wal_keep_size'))";

/// Debian's rules for the socket. Without root, the server's account is not named `postgres`.
pub(super) fn local_rules() -> String {
    let method = if rustix::process::geteuid().is_root() {
        "peer"
    } else {
        "trust"
    };
    format!("local all postgres {method}\nlocal all all peer\nlocal replication all peer\n")
}

pub(super) fn selector(server: &Server) -> String {
    format!("postgres --user postgres --data-dir {}", server.data().display())
}

#[test]
fn debian_layout_is_restored_to_a_time_beside_the_original() {
    let host = Host::join("");
    let (base, etc) = (host.base.path(), host.base.path().join("etc"));
    let data = Server::init_small(base, "main").data().to_owned();
    Server::make_dir(&etc);
    for name in ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"] {
        fs::copy(data.join(name), etc.join(name)).unwrap();
        fs::remove_file(data.join(name)).unwrap();
    }
    Server::chown_all(&etc);
    let rules = local_rules()
        + "host all all 127.0.0.1/32 scram-sha-256\nhost all all ::1/128 scram-sha-256\nhost replication all 127.0.0.1/32 scram-sha-256\n";
    fs::write(etc.join("pg_hba.conf"), &rules).unwrap();
    let mut server = Server::at(&etc, &base.join("run"));
    let port = server.listen();
    server.configure(&format!(
        "data_directory = '{}'\nport = {port}\nunix_socket_directories = '{}'\nlog_statement = all\nlog_min_duration_statement = 0",
        data.display(),
        server.socket_dir().display()
    ));
    server.start();
    server.execute("CREATE TABLE t AS SELECT 1 AS i");
    let line = format!("postgres --user postgres --port {port}");
    let output = host.protect(&line).ok().text();
    assert!(output.contains("db1/postgres is protected"));
    let sources = host.ctl("get sources db1/postgres -o json").ok().rows();
    assert_eq!(sources[0]["document"]["postgres"]["max_replay"], "512MiB");
    assert_eq!(fs::read_to_string(etc.join("pg_hba.conf")).unwrap(), rules);
    let password_file = host.path("agent.d/source-postgres.password");
    assert_eq!(password_file.metadata().unwrap().mode() & 0o777, 0o600);
    let (password, printed) = (fs::read_to_string(password_file).unwrap(), output + &server.log());
    assert!(!printed.contains(&password) && !printed.contains("SCRAM-SHA-256$"));
    assert_eq!(server.number("SELECT count(*) FROM pg_roles WHERE rolsuper"), 1);
    assert_eq!(server.query("SHOW max_slot_wal_keep_size"), "-1");
    assert_eq!(server.query("SHOW wal_keep_size"), "512MB");

    server.execute("INSERT INTO t VALUES (2)");
    let time = server.query("SELECT to_json(clock_timestamp()) #>> '{}'");
    server.execute("DROP TABLE t");
    let confirmed = format!(
        "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn >= '{}'",
        server.query("SELECT pg_current_wal_flush_lsn()")
    );
    wait::until("the WAL to be stored", || {
        (server.number(&confirmed) > 0).then_some(())
    });
    if rustix::process::geteuid().is_root() {
        let _ = host.ctl("verify db1/postgres --test-restore --wait").ok();
    }
    let _ = host.protect(&format!("{line} --undo")).ok();
    assert_eq!(server.number(LEFTOVERS), 0);
    let in_gap = server.query("SELECT to_json(clock_timestamp()) #>> '{}'");

    // The copy must not take the address of the stopped original.
    server.stop();
    let to = host.path("state-restore/pg");
    let output = host.ctl(&format!(
        "restore db1/postgres --at {time} --agent db1 --start --to {}",
        to.display()
    ));
    let restored = Server::at(&to, &to).adopt();
    let output = output.ok();
    assert!((output.text() + &output.stderr).contains("psql -h"), "{output:?}");
    assert_eq!(restored.number("SELECT sum(i) FROM t"), 3);
    server.start();
    for _ in 0..3 {
        server.execute("CREATE TEMPORARY TABLE gap (); SELECT pg_switch_wal(); CHECKPOINT");
    }
    host.assert_refused(&selector(&restored), CONFLICT, "restored copy");
    assert!(
        host.protect(&format!("{line} --name postgres"))
            .ok()
            .text()
            .contains("Resume db1/postgres")
    );

    // The WAL between the undo and the new set-up is missing. The refusal names the last position that can be restored.
    let to = host.path("state-restore/gap");
    let restore = |target: &str| {
        host.ctl(&format!(
            "restore db1/postgres {target} --agent db1 --start --to {}",
            to.display()
        ))
    };
    let refusal = restore(&format!("--at {in_gap}")).expect_code(NOT_FOUND).stderr;
    let lsn = refusal
        .split(' ')
        .skip_while(|word| *word != "--lsn")
        .nth(1)
        .unwrap_or_else(|| panic!("{refusal}"));
    let _ = restore(&format!("--lsn {lsn}")).ok();
    assert_eq!(
        Server::at(&to, &to)
            .adopt()
            .query("SELECT to_regclass('t') IS NULL"),
        "t"
    );
}

#[test]
fn custom_layout_survives_a_kill_at_each_step() {
    let host = Host::join("");
    let mut server = Server::init_small(host.base.path(), "custom");
    let (hba, space) = (server.data().join("pg_hba.conf"), host.base.path().join("space"));
    fs::write(&hba, local_rules()).unwrap();
    server.start();
    Server::make_dir(&space);
    server.execute(&format!("CREATE TABLESPACE space LOCATION '{}'", space.display()));
    let hba_state = || {
        (
            fs::read(&hba).unwrap(),
            hba.metadata()
                .map(|file| (file.uid(), file.gid(), file.mode()))
                .unwrap(),
        )
    };
    let (line, before) = (selector(&server), hba_state());
    let assert_clean = || {
        assert_eq!((server.number(LEFTOVERS), &hba_state()), (0, &before));
        assert!(host.source_files().is_empty());
    };
    host.undo_killed_runs(&line, assert_clean);
    assert!(
        host.kill_at_each_step(&line)
            .text()
            .contains("db1/postgres is protected")
    );
    assert_eq!(
        fs::read_to_string(&hba)
            .unwrap()
            .matches("holdfast_db1_postgres")
            .count(),
        2
    );
    assert_eq!(server.number(LEFTOVERS), 3);
    let _ = host.kill_at_each_step(&format!("{line} --undo"));
    assert_clean();
}

#[test]
fn two_clusters_and_a_standby_share_a_host() {
    let host = Host::join("");
    let base = host.base.path();
    let [mut first, mut second] = ["first", "second"].map(|name| Server::init_small(base, name));
    first.start();
    second.start();
    let (line, name) = (selector(&first), "holdfast_db1_postgres");
    // Both servers have this port, so the command only lists them.
    host.assert_refused(
        "postgres --port 5432 --dry-run",
        INVALID,
        &format!("--data-dir {}", second.data().display()),
    );

    for (create, remove) in [
        (format!("CREATE ROLE {name}"), format!("DROP ROLE {name}")),
        (
            format!("SELECT pg_create_physical_replication_slot('{name}')"),
            format!("SELECT pg_drop_replication_slot('{name}')"),
        ),
    ] {
        first.execute(&create);
        host.assert_refused(&line, CONFLICT, "no record of creating it");
        let _ = host.protect(&format!("{line} --undo")).ok();
        first.execute(&remove);
    }
    // The setting counts although it has not been reloaded.
    first.execute(&format!("ALTER SYSTEM SET synchronous_standby_names = '{name}'"));
    host.assert_refused(&line, CONFLICT, "synchronous_standby_names");
    first.set("synchronous_standby_names", "");
    first.execute("SELECT pg_create_physical_replication_slot('other', true)");
    first.execute("CREATE TABLE t AS SELECT generate_series(1, 50000)");
    host.assert_refused(&format!("{line} --slot-limit 4MiB"), CONFLICT, "could invalidate");
    let _ = host.protect(&format!("{line} --slot-limit 200MiB")).ok();
    second.set("max_slot_wal_keep_size", "1000TB");
    assert!(
        host.protect(&selector(&second))
            .ok()
            .text()
            .contains("db1/postgres-5432 is protected")
    );
    assert_eq!(second.query("SELECT temporary FROM pg_replication_slots"), "t");
    first.set("synchronous_standby_names", name);
    host.assert_refused(&format!("{line} --undo"), CONFLICT, "could wait indefinitely");
    first.set("synchronous_standby_names", "");
    first.set("max_slot_wal_keep_size", "300MB");
    let _ = host.protect(&format!("{line} --undo")).ok();
    assert_eq!(
        first.query("SELECT slot_name, current_setting('max_slot_wal_keep_size') FROM pg_replication_slots"),
        "other|300MB"
    );
    let _ = host.cluster.backup("db1/postgres-5432").ok();
    first.execute("ALTER SYSTEM RESET max_slot_wal_keep_size");

    let mut standby = first.standby(base, "standby");
    fs::write(standby.data().join("pg_hba.conf"), local_rules()).unwrap();
    standby.start();
    for (option, changes) in [("", 1), ("--undo", 0)] {
        let line = format!("{} --name standby {option}", selector(&standby));
        let stopped = host.protect(&line).expect_code(PARTIAL).stderr;
        first.execute(&stopped[stopped.find("BEGIN;").unwrap()..]);
        wait::until("the standby to replay the change", || {
            (standby.number("SELECT count(*) FROM pg_roles WHERE rolname LIKE 'holdfast%'") == changes)
                .then_some(())
        });
        let _ = host.protect(&line).ok();
    }
    assert_eq!(standby.number(LEFTOVERS), 0);
    // The source has ended, so its snapshot must be named.
    let last = host.cluster.snapshots("db1/standby").remove(0);
    let mut restored = Server::at(&base.join("restored"), &base.join("restored.socket"));
    let _ = host
        .cluster
        .restore(&format!("db1/standby@{last}"), restored.data())
        .ok();
    restored.start();
    assert_eq!(restored.number("SELECT count(*) FROM t"), 50_000);
}
