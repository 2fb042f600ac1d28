//! Sources whose data moves, is upgraded, is paused or ends, and what their verdicts and restores say afterwards.

use super::{Host, postgres::selector};
use crate::sources::{
    redis::assert_reports,
    verdicts::{recover, state_of},
};
use holdfast_integration::harness::{
    Output, Server,
    exit_code::{CONFLICT, FINDINGS, INVALID, PARTIAL},
    redis, restored_root, stdout_of,
};
use holdfast_integration::wait;
use std::{fs, os::unix::fs::symlink, path::Path};

impl Host {
    fn state_of(&self, source: &str) -> String {
        state_of(&self.cluster, source)
    }
}

#[test]
fn a_link_is_followed_at_each_backup() {
    let host = Host::join("");
    let link = host.path("uploads");
    for (disk, content) in [("disk1", "old"), ("disk2", "new")] {
        fs::create_dir(host.path(disk)).unwrap();
        fs::write(host.path(disk).join("file"), content).unwrap();
    }
    symlink("disk1", &link).unwrap();
    let _ = host.protect("files uploads").ok();
    fs::remove_file(&link).unwrap();
    symlink("disk2", &link).unwrap();
    let _ = host.cluster.backup("db1/files").ok();
    let _ = host.ctl("restore db1/files --to back").ok();
    assert_eq!(
        fs::read(restored_root(&host.path("back"), &link).join("file")).unwrap(),
        b"new"
    );

    // A source that can no longer be read is at risk before its next backup is due.
    fs::remove_file(&link).unwrap();
    assert_ne!(host.cluster.backup("db1/files").code, 0);
    assert_eq!(host.state_of("db1/files"), "at-risk");
}

#[test]
fn a_paused_source_keeps_its_retention_and_an_ended_one_needs_a_time() {
    let host = Host::join("");
    fs::create_dir(host.path("srv")).unwrap();
    fs::write(host.path("srv/file"), "content").unwrap();
    let _ = host.protect("files srv").ok();
    let _ = host
        .ctl("policy set hourly --schedule @hourly --source db1/files")
        .ok();
    let policy = || {
        let name = host.ctl("get sources db1/files -o json").ok().rows()[0]["policy"].clone();
        let line = format!("get policies {} -o json", name.as_str().unwrap());
        host.ctl(&line).ok().rows()[0]["document"].clone()
    };
    let running = policy();
    assert_eq!(running["keep"]["within"], "2d");
    for _ in 0..2 {
        let _ = host.ctl("backup pause db1/files").ok();
        assert_eq!(policy()["keep"], running["keep"]);
        assert_eq!(host.state_of("db1/files"), "manual");
    }
    let _ = host.ctl("backup resume db1/files").ok();
    assert_eq!(policy(), running);

    let _ = host.protect("files srv --undo").ok();
    assert_eq!(host.state_of("db1/files"), "at-risk");
    let _ = host.ctl("backup pause db1/files").ok();
    assert_eq!(host.state_of("db1/files"), "retired");
    let refused = host.ctl("restore db1/files --to back").expect_code(CONFLICT);
    assert!(refused.stderr.contains("has ended"), "{refused:?}");
    let _ = host.ctl("check db1/files").expect_code(INVALID);
    let step = format!(
        "{{source: db1/files, agent: db1, to: {:?}}}",
        host.path("state-restore/plan")
    );
    (host.cluster).apply(&format!(
        "kind: RecoveryPlan\nname: p\nsteps: [{{name: r, restore: {step}}}]\n"
    ));
    let _ = host.ctl("plan check p").expect_code(FINDINGS);
    let _ = host.ctl("restore db1/files --at now --to back").ok();

    let offline = |arguments: &str| recover(&host.cluster, arguments);
    assert_reports(offline("db1/files --to by-time"), CONFLICT, "has ended");
    let _ = offline("db1/files --at now --to by-time").ok();
    let snapshot = host.cluster.snapshots("db1/files").remove(0);
    let _ = offline(&format!("{snapshot} --to by-id")).ok();
}

#[test]
fn unlogged_tables_are_a_gap_until_that_is_accepted() {
    let host = Host::join("");
    let mut server = Server::init_small(host.base.path(), "main");
    server.start();
    server.execute("CREATE UNLOGGED TABLE products AS SELECT 1 AS i");
    let line = selector(&server);
    assert!(
        host.protect(&line)
            .ok()
            .text()
            .contains("postgres.public.products")
    );
    assert_eq!(host.state_of("db1/postgres"), "at-risk");
    let restore = |name: &str| {
        host.ctl(&format!(
            "restore db1/postgres --to {}",
            host.base.path().join(name).display()
        ))
    };
    assert!(
        restore("first")
            .expect_code(PARTIAL)
            .stderr
            .contains("public.products")
    );

    let _ = host.protect(&format!("{line} --omit-unlogged")).ok();
    assert_eq!(host.state_of("db1/postgres"), "protected");
    let _ = restore("second").ok();
}

#[test]
fn a_table_that_becomes_unlogged_after_the_backup_is_a_risk_and_makes_restores_partial() {
    let host = Host::join("");
    let mut server = Server::init_small(host.base.path(), "main");
    server.start();
    server.execute("CREATE TABLE products AS SELECT 1 AS i");
    let _ = host.protect(&selector(&server)).ok();
    let steps = [
        (
            "CREATE UNLOGGED TABLE staging (i int PRIMARY KEY); DROP TABLE staging",
            0,
        ),
        (
            "BEGIN; CREATE UNLOGGED TABLE undone (); ROLLBACK; CREATE TABLE logged ()",
            0,
        ),
        ("ALTER TABLE products SET UNLOGGED", PARTIAL),
        ("ALTER TABLE products SET LOGGED", 0),
    ];
    for (number, (statements, code)) in steps.into_iter().enumerate() {
        server.execute(statements);
        let end = server.query("SELECT pg_current_wal_flush_lsn()");
        let is_stored = format!("SELECT count(*) FROM pg_stat_replication WHERE replay_lsn >= '{end}'");
        wait::until("the WAL", || (server.number(&is_stored) > 0).then_some(()));
        let to = host.base.path().join(format!("copy{number}"));
        let _ = (host.ctl(&format!("restore db1/postgres --to {}", to.display()))).expect_code(code);
        let state = if code == 0 { "protected" } else { "at-risk" };
        wait::until(state, || (host.state_of("db1/postgres") == state).then_some(()));
    }
}

#[test]
fn a_new_unlogged_table_remains_a_risk_after_a_restart_of_the_agent() {
    let mut host = Host::join("");
    let mut server = Server::init_small(host.base.path(), "main");
    server.start();
    let _ = host.protect(&selector(&server)).ok();
    server.execute("CREATE UNLOGGED TABLE cache AS SELECT 1 AS i");
    // The agent reads only its last segment again.
    for number in 0..2 {
        server.execute("SELECT pg_switch_wal()");
        server.execute(&format!("CREATE TABLE later{number} ()"));
    }
    server.wait_streamed();
    host.agent.kill();
    wait::until("the agent to disconnect", || {
        (!host.cluster.is_connected("db1")).then_some(())
    });
    host.agent = Host::start_agent(&host.cluster, "db1");
    let is_reported = || {
        host.ctl("status")
            .text()
            .contains("unlogged tables of database postgres")
    };
    wait::until("the report", || is_reported().then_some(()));
    assert_eq!(host.state_of("db1/postgres"), "at-risk");
    assert_eq!(host.cluster.snapshots("db1/postgres").len(), 1);
    server.execute("DROP TABLE cache");
    wait::until("protection", || {
        (host.state_of("db1/postgres") == "protected").then_some(())
    });
}

#[test]
fn new_unlogged_tables_are_followed_through_moves_and_copies_of_their_database() {
    let host = Host::join("");
    let mut server = Server::init_small(host.base.path(), "main");
    server.set_option("allow_in_place_tablespaces=on");
    server.start();
    let _ = host.protect(&selector(&server)).ok();
    server.execute("CREATE TABLESPACE space LOCATION ''");
    server.execute("CREATE DATABASE first");
    server.query_in("first", "CREATE UNLOGGED TABLE cache AS SELECT 1 AS i");
    server.execute("ALTER DATABASE first SET TABLESPACE space");
    server.execute("CREATE DATABASE second TEMPLATE first STRATEGY file_copy");
    server.execute("DROP DATABASE first");
    let is_reported = || {
        host.ctl("status")
            .text()
            .contains("unlogged tables of database second")
    };
    wait::until("the report", || is_reported().then_some(()));
    server.execute("DROP DATABASE second");
    wait::until("the end of the report", || (!is_reported()).then_some(()));
}

#[test]
fn unlogged_tables_are_a_gap_even_if_the_agent_may_not_connect() {
    let host = Host::join("");
    let mut server = Server::init_small(host.base.path(), "main");
    server.start();
    let _ = host.protect(&selector(&server)).ok();
    // `protect` grants access only to the databases that exist.
    server.execute("CREATE DATABASE private");
    server.execute("REVOKE CONNECT ON DATABASE private FROM PUBLIC");
    for method in ["local", "replication"] {
        host.cluster.apply(&format!(
            "kind: Source\nname: db1/postgres\n\
             postgres: {{fast_checkpoint: true, streaming: async, method: {method}}}\n"
        ));
        server.query_in("private", "CREATE UNLOGGED TABLE cache AS SELECT 1 AS i");
        assert_reports(
            host.cluster.backup("db1/postgres"),
            FINDINGS,
            "unlogged tables of database private are not backed up (they cannot be listed",
        );
        server.query_in("private", "DROP TABLE cache");
        let _ = host.cluster.backup("db1/postgres").ok();
    }
}

#[test]
fn a_source_continues_after_a_major_upgrade() {
    let host = Host::join("");
    let base = host.base.path();
    let mut old = Server::init_small(base, "old");
    old.start();
    old.execute("CREATE TABLE t AS SELECT 1 AS i");
    let _ = host.protect(&selector(&old)).ok();
    let time = old.query("SELECT to_json(clock_timestamp()) #>> '{}'");
    old.execute("INSERT INTO t VALUES (2)");
    let _ = host.cluster.backup("db1/postgres").ok();
    old.stop();

    // Another spelling of the programs' directory runs `initdb`, so that each cluster has its own identifier.
    let programs = stdout_of(Server::tool("pg_config").arg("--bindir"));
    let programs = Path::new(programs.trim()).join("../bin");
    let new_cluster = |name: &str| Server::init_with(base, name, &programs, &["--wal-segsize=1"]);

    // An unrelated cluster on the same port is not its successor.
    let mut empty = new_cluster("empty");
    empty.start();
    let _ = host.protect(&selector(&empty)).expect_code(CONFLICT);
    empty.stop();

    let mut new = new_cluster("new");
    let mut upgrade = Server::tool("pg_upgrade");
    upgrade
        .current_dir(new.socket_dir())
        .args(["-N", "-U", "postgres", "-b"])
        .arg(&programs)
        .arg("-d");
    upgrade.arg(old.data()).arg("-D").arg(new.data());
    let _ = Output::of(upgrade).ok();
    new.start();
    let output = host.protect(&selector(&new)).ok().text();
    assert!(output.contains("db1/postgres is protected"), "{output}");

    for (name, target, rows) in [("before", format!("--at {time}"), 1), ("after", String::new(), 2)] {
        let to = base.join(name);
        let _ = host
            .ctl(&format!(
                "restore db1/postgres {target} --production --to {}",
                to.display()
            ))
            .ok();
        let mut copy = Server::at(&to, &base.join(format!("{name}-socket")));
        copy.start();
        holdfast_integration::wait::until("the recovery", || {
            (copy.query("SELECT pg_is_in_recovery()") == "f").then_some(())
        });
        assert_eq!(copy.number("SELECT count(*) FROM t"), rows, "{name}");
    }
}

#[test]
fn files_are_not_restored_over_a_running_server() {
    let host = Host::join("");
    let mut server = Server::init_small(host.base.path(), "main");
    server.start();
    let _ = host.protect(&selector(&server)).ok();
    let data = server.data().display().to_string();
    let _ = host.protect(&format!("files {data}")).ok();
    server.execute("CREATE TABLE t AS SELECT 1 AS i; CHECKPOINT");
    let refused = host.ctl(&format!(
        "restore db1/files --in-place --yes --to {data} --strip-prefix {data}"
    ));
    assert!(
        refused.code != 0 && refused.stderr.contains("running database server"),
        "{refused:?}"
    );
    server.stop();
    server.start();
    assert_eq!(server.number("SELECT count(*) FROM t"), 1);
}

/// Restores the source `db1/files` over its root.
fn restore_in_place(host: &Host, root: &Path) -> Output {
    let root = root.display();
    host.ctl(&format!(
        "restore db1/files --in-place --yes --to {root} --strip-prefix {root}"
    ))
}

#[test]
fn files_are_not_restored_over_a_server_in_a_container() {
    let host = Host::join("");
    let base = host.base.path();
    let mut server = Server::init_small(base, "main");
    // Only the server can follow this link.
    let mount_point = base.join("container");
    let wal = server.data().join("logs/wal");
    Server::make_dir(&server.data().join("logs"));
    rustix::fs::rename(server.data().join("pg_wal"), &wal).unwrap();
    symlink(mount_point.join("logs/wal"), server.data().join("pg_wal")).unwrap();
    let data = server.data().to_owned();
    let _ = host.protect(&format!("files {}", data.display())).ok();
    server.isolate(&mount_point, None);
    server.start();
    server.execute("CREATE TABLE t AS SELECT 1 AS i; CHECKPOINT");
    for path in [data.join("global"), wal] {
        let (root, path) = (data.display(), path.display());
        let refused = host.ctl(&format!(
            "restore db1/files --in-place --yes --to {root} --strip-prefix {root} --path {path}"
        ));
        assert_reports(refused, CONFLICT, "running database server");
    }
    server.stop();
    server.start();
    assert_eq!(server.number("SELECT count(*) FROM t"), 1);
}

#[test]
fn a_tablespace_and_a_wal_directory_belong_to_their_running_server() {
    for (part, item) in [("space", "space/PG_"), ("wal", "wal")] {
        let host = Host::join("");
        let base = host.base.path();
        let (space, wal, root) = (base.join("space"), base.join("wal"), base.join(part));
        let mut server = Server::init_small(base, "main");
        let mut command = std::process::Command::new("mv");
        command.arg(server.data().join("pg_wal")).arg(&wal);
        let _ = Output::of(command).ok();
        symlink(&wal, server.data().join("pg_wal")).unwrap();
        Server::make_dir(&space);
        server.start();
        server.execute(&format!("CREATE TABLESPACE space LOCATION '{}'", space.display()));
        server.execute("CREATE TABLE t TABLESPACE space AS SELECT 1 AS i; CHECKPOINT");

        let _ = host.protect(&format!("files {} --no-restore", root.display()));
        let backup = host.cluster.backup("db1/files").expect_code(FINDINGS);
        let report = backup.text() + &backup.stderr;
        assert!(
            report.contains(item) && report.contains("server that is running in"),
            "{report}"
        );

        server.execute("INSERT INTO t VALUES (2); CHECKPOINT");
        let refused = restore_in_place(&host, &root).expect_code(CONFLICT);
        assert!(refused.stderr.contains("running database server"), "{refused:?}");

        let _ = host.protect(&selector(&server)).ok();
        let _ = host.cluster.backup("db1/files").ok();
    }
}

#[test]
fn an_append_only_file_is_not_restored_under_its_running_server() {
    let host = Host::join("");
    let dir = host.path("cache");
    let server = redis::Server::start(&dir, "--appendonly yes --appendfsync always");
    fs::write(dir.join("notes"), "old").unwrap();
    let _ = host.protect("files cache").ok();
    fs::write(dir.join("notes"), "newer").unwrap();
    let notes = dir.join("notes");
    let (root, path) = (dir.display(), notes.display());
    let line = format!("restore db1/files --in-place --yes --to {root} --strip-prefix {root} --path {path}");
    let _ = host.ctl(&line).ok();
    assert_eq!(fs::read(&notes).unwrap(), b"old");

    server.run("SET key value");
    let refused = restore_in_place(&host, &dir).expect_code(CONFLICT);
    assert!(refused.stderr.contains("running database server"), "{refused:?}");
}

#[test]
fn a_tablespace_that_is_newer_than_the_backup_is_not_deleted() {
    let host = Host::join("");
    let srv = host.base.path().join("srv");
    Server::make_dir(&srv);
    fs::write(srv.join("file"), "content").unwrap();
    let root = srv.display();
    let _ = host.protect(&format!("files {root}")).ok();
    let mut server = Server::init_small(host.base.path(), "main");
    server.start();
    Server::make_dir(&srv.join("space"));
    server.execute(&format!("CREATE TABLESPACE space LOCATION '{root}/space'"));
    server.execute("CREATE TABLE t TABLESPACE space AS SELECT 1 AS i");
    let refused = host.ctl(&format!(
        "restore db1/files --in-place --delete --yes --to {root} --strip-prefix {root}"
    ));
    let report = refused.text() + &refused.stderr;
    assert!(
        refused.code != 0 && report.contains("running database server"),
        "{refused:?}"
    );
    server.stop();
    server.start();
    assert_eq!(server.number("SELECT count(*) FROM t"), 1);
}
