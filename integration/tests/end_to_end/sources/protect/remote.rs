//! `protect postgres --url`: the three methods, repeated runs and `--undo`.

use super::Host;
use holdfast_integration::harness::{
    Options,
    exit_code::{CONFLICT, DENIED, FINDINGS, INVALID},
    managed::{BACKUP, DATABASE, Flavor, Managed, PASSWORD},
};
use std::{fs, os::unix::fs::MetadataExt as _};

/// Counts what `protect` must not create in the application's database.
const OBJECTS: &str = "SELECT (SELECT count(*) FROM pg_class) + (SELECT count(*) FROM pg_publication) \
    + (SELECT count(*) FROM pg_trigger) + (SELECT count(*) FROM pg_event_trigger) + (SELECT count(*) FROM pg_roles)";
const SLOTS: &str = "SELECT string_agg(concat_ws(' ', slot_type, database, temporary), ', ' ORDER BY database) \
    FROM pg_replication_slots WHERE slot_type = 'logical' OR NOT temporary";

fn host() -> Host {
    let options = Options {
        env: vec![("HOLDFAST_TEST_MARKER_MS".into(), "300".into())],
        ..Options::default()
    };
    Host::join_cluster(options, "")
}

fn command(db: &Managed) -> String {
    format!(
        "postgres --no-restore --url {} --tls-ca-file {} --password-file {}",
        db.url(BACKUP, "postgres"),
        db.ca_file().display(),
        db.password_file().display()
    )
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing from:\n{text}");
    }
}

/// The databases in a new backup of a source.
fn dumped(host: &Host, source: &str) -> Vec<String> {
    let _ = host.cluster.backup(source).ok();
    let dir = tempfile::tempdir().unwrap();
    let _ = host
        .ctl(&format!("restore {source} --to {}/dump", dir.path().display()))
        .ok();
    let names = fs::read_dir(dir.path().join("dump/postgres-dump")).unwrap();
    let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names = Vec::from_iter(names.filter_map(|name| Some(name.strip_suffix(".dump")?.to_owned())));
    names.sort();
    names
}

#[test]
fn a_managed_server_gets_a_stream_for_each_database() {
    let (host, db) = (host(), Managed::new(Flavor::Rds, 15, ""));
    db.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)");
    let (line, objects) = (command(&db), db.sql(OBJECTS));

    let output = host
        .protect(&line.replace('@', &format!(":{PASSWORD}@")))
        .expect_code(INVALID);
    assert!(!(output.text() + &output.stderr).contains(PASSWORD));
    host.assert_refused(
        line.split(" --password-file").next().unwrap(),
        DENIED,
        "--password-file",
    );
    host.assert_refused(&format!("{line} --method physical"), CONFLICT, "pg_hba.conf");
    db.execute("CREATE DATABASE private");
    db.execute("REVOKE ALL ON DATABASE private FROM PUBLIC");
    host.assert_refused(&line, CONFLICT, "--exclude-database");
    let line = format!("{line} --exclude-database private");

    let preview = host.run(&format!("{line} --dry-run"), 0).ok().text();
    assert_contains(
        &preview,
        &[
            "with dumps and logical streams",
            "Amazon RDS does not offer it",
            "rdsadmin is skipped",
        ],
    );
    assert!(host.source_files().is_empty() && db.query(SLOTS).is_empty());
    let done = host.protect(&line).ok().text();
    assert!(done.starts_with(preview.split("\nDry run").next().unwrap()) && !done.contains(PASSWORD));
    assert_contains(
        &done,
        &["db1/postgres is protected", "db1/postgres-shop is protected"],
    );
    assert_eq!(db.query(SLOTS), "logical shop f");
    assert_eq!(
        host.path("agent.d/source-postgres.password")
            .metadata()
            .unwrap()
            .mode()
            & 0o777,
        0o600
    );

    // An interrupted run must leave no database without a source.
    assert!(
        done.rfind("Register db1/") < done.rfind("db1/postgres is protected"),
        "{done}"
    );

    // A later database is dumped at once, and streamed after the advised command.
    db.execute("CREATE DATABASE \"New one\"");
    assert_eq!(
        dumped(&host, "db1/postgres"),
        ["New%20one", "postgres", "template1"]
    );
    assert_contains(
        &done,
        &["run: holdfast-agent protect postgres --name postgres --config"],
    );
    let repeated = host.protect("postgres --name postgres").ok().text();
    assert_contains(
        &repeated,
        &["Register db1/postgres-new-one-", "still dumps New one"],
    );
    assert_eq!(db.query(SLOTS), "logical New one f, logical shop f");
    assert_eq!(host.cluster.snapshots("db1/postgres-shop").len(), 1);

    // The first source excludes the streamed database, so its stream cannot simply be removed.
    host.assert_refused(
        &format!("{line} --method dump"),
        CONFLICT,
        "no source backs up shop",
    );
    assert_eq!(db.sql(OBJECTS), objects);

    // An excluded database is released even if another source is not protected.
    let _ = host.ctl("policy set none --source db1/postgres").ok();
    let excluded = host
        .protect(&format!("{line} --exclude-database {DATABASE}"))
        .expect_code(FINDINGS)
        .text();
    assert_contains(&excluded, &["Withdraw db1/postgres-shop"]);
    db.execute(&format!("DROP DATABASE {DATABASE}"));

    // The slots are dropped even without the agent.
    host.agent.kill();
    let _ = host.protect("postgres --undo").ok();
    assert!(host.source_files().is_empty() && db.query(SLOTS).is_empty());
}

#[test]
fn a_repeated_run_dumps_new_databases_and_reports_a_failing_dump() {
    let (host, db) = (host(), Managed::new(Flavor::Rds, 15, ""));
    let line = format!("{} --method dump", command(&db));
    let _ = host.protect(&line).ok();
    db.execute("CREATE DATABASE billing");
    // Only the first repetition finds a new database.
    for _ in 0..2 {
        assert_contains(&host.protect(&line).ok().text(), &["db1/postgres is protected"]);
        assert_eq!(host.cluster.snapshots("db1/postgres").len(), 2);
    }

    db.sql("SELECT lo_from_bytea(0, 'x')");
    let failing = host.protect(&line).expect_code(FINDINGS);
    assert_contains(&failing.stderr, &["next backup would fail", "large object"]);
    assert!(!failing.text().contains("is protected"));
}

#[test]
fn each_run_uses_the_best_method_that_the_server_permits() {
    // Without its own databases, this is an ordinary server whose slots are unlimited.
    let (host, mut db) = (host(), Managed::new(Flavor::Azure, 15, "wal_level = replica"));
    for name in ["azure_maintenance", "azure_sys"] {
        db.execute(&format!("DROP DATABASE {name}"));
    }
    db.sql("CREATE TABLE t (id int PRIMARY KEY)");
    let line = command(&db);
    host.assert_refused(&format!("{line} --method logical"), CONFLICT, "wal_level");
    let dumps = host.protect(&line).ok().text();
    assert_contains(
        &dumps,
        &[
            "with dumps alone",
            "wal_level",
            "pg_hba.conf",
            "db1/postgres is protected",
        ],
    );
    assert_eq!(db.query(SLOTS), "");

    db.stop();
    db.configure("wal_level = logical");
    db.start();
    assert_contains(
        &host.protect(&line).ok().text(),
        &["db1/postgres-shop is protected"],
    );
    assert_eq!(db.query(SLOTS), "logical shop t");

    // Follow the advice for physical replication.
    let rules = db.data().join("pg_hba.conf");
    let rule = format!("hostssl replication {BACKUP} 127.0.0.1/32 scram-sha-256\n");
    fs::write(&rules, fs::read_to_string(&rules).unwrap() + &rule).unwrap();
    let advised = |start: &str| {
        let text = &dumps[dumps.find(start).unwrap()..];
        text[..=text.find(';').unwrap()].to_owned()
    };
    db.execute(&advised("GRANT pg_read_all_settings"));
    host.assert_refused(
        &format!("{line} --method physical"),
        CONFLICT,
        "max_slot_wal_keep_size",
    );
    db.execute(&advised("ALTER SYSTEM SET max_slot_wal_keep_size"));
    db.set("max_slot_wal_keep_size", "10GB");
    let physical = host.protect(&line).ok().text();
    assert_contains(
        &physical,
        &["db1/postgres.physical is protected", "Withdraw db1/postgres-shop"],
    );
    assert_eq!(db.query(SLOTS), "physical f");
    let repeated = host.protect("postgres --name postgres").ok().text();
    assert!(!repeated.contains("Withdraw") && !repeated.contains("Write") && !repeated.contains("Record"));

    // A set-up does not fall back to a weaker method.
    db.set("max_slot_wal_keep_size", "-1");
    host.assert_refused(&line, CONFLICT, "max_slot_wal_keep_size");
    let _ = host
        .protect(&format!("postgres --undo --url {}", db.url(BACKUP, "postgres")))
        .ok();
    assert!(host.source_files().is_empty() && db.query(SLOTS).is_empty());
}
