//! Tests continuous Redis sources with non-default server settings: modules, the number of databases and the ping
//! period.

use super::{
    BACKLOG, dry_run, format_time, new_dir, now, recoverable_time, replica_of, restore, start_following,
    wait_status, wait_stored,
};
use crate::sources::redis::{SOURCE, assert_reports, ctl};
use holdfast_integration::{
    harness::{Cluster, console::Console, exit_code::FINDINGS, redis::Server},
    wait,
};
use std::{fs, os::unix::fs::PermissionsExt as _, process::Command};

/// The C source of a Redis module that only registers its name.
const MODULE: &str = r#"
int RedisModule_OnLoad(void **context) {
    void (*set_attributes)(void *, const char *, int, int);
    ((int (*)(const char *, void *))context[0])("RedisModule_SetModuleAttribs", &set_attributes);
    set_attributes(context, "sample", 1, 1);
    return 0;
}"#;

#[test]
fn a_module_is_reported_until_the_server_program_loads_it() {
    let mut cluster = Cluster::start();
    let [source, module, program] = ["sample.c", "sample.so", "server"].map(|name| cluster.dir().join(name));
    fs::write(&source, MODULE).unwrap();
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .args([&module, &source])
        .status();
    assert!(compiled.unwrap().success());
    let load = format!("--loadmodule {}", module.display());
    let write_program = |options: &str| {
        fs::write(
            &program,
            format!("#!/bin/sh\nexec redis-server \"$@\" {options}\n"),
        )
        .unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    };
    write_program("");
    let server = Server::start(&cluster.dir().join("redis"), &format!("{BACKLOG} {load}"));
    cluster.add_redis_agent(&format!(
        "[redis.main]\nurl = '{}'\nserver_program = {program:?}",
        server.url
    ));
    cluster.apply_redis(SOURCE, "continuous: true");
    wait_status(&cluster, "does not load (sample)");
    assert_reports(cluster.ctl(["check", SOURCE]), FINDINGS, "does not load (sample)");
    write_program(&load);
    assert_reports(cluster.ctl(["check", SOURCE]), 0, "no problems found");
    let _ = cluster.backup(SOURCE).ok();
    assert_reports(dry_run(&cluster, ""), 0, "the source had modules (sample)");
    let mut unlimited = redis::cmd("CONFIG");
    unlimited
        .arg(&["SET", "client-output-buffer-limit", "replica 0 0 0"])
        .exec(&mut server.connect())
        .unwrap();
    assert_reports(
        cluster.ctl(["check", SOURCE]),
        FINDINGS,
        "client-output-buffer-limit",
    );
}

#[test]
fn a_first_write_to_a_high_database_is_restored_and_offered_by_the_console() {
    let mut cluster = Cluster::start();
    let options =
        format!("{BACKLOG} --databases 32 --rename-command CONFIG hidden --repl-ping-replica-period 3600");
    let server = Server::start(&cluster.dir().join("redis"), &options);
    start_following(&mut cluster, &server);
    wait_stored(&cluster);
    // The agent has no replication link before the server's first write, so it receives this write late.
    server.run("SELECT 20; SET key value");
    let target = now();
    server.run("SELECT 20; MOVE key 25");
    wait_stored(&cluster);
    assert!(
        recoverable_time(&cluster, target) < target,
        "{}",
        format_time(target)
    );
    let dir = new_dir(&cluster);
    let output = ctl(&cluster, &format!("restore {SOURCE} --to {}", dir.display()));
    assert_reports(output, 0, "--databases 26");
    assert_eq!(Server::start(&dir, "--databases 26").digest(), server.digest());

    let console = Console::start(&cluster);
    let to = cluster.dir().join("files");
    let fields = [
        ("source", SOURCE),
        ("as_files", "on"),
        ("to", to.to_str().unwrap()),
    ];
    let preview = console.follow(console.post("/restore/preview", &fields));
    let _ = preview.shows(&["lack the writes after the snapshot"]);
}

#[test]
fn an_idle_replica_with_a_long_ping_period_stays_confirmed() {
    let mut cluster = Cluster::start();
    let options = format!("{BACKLOG} --repl-ping-replica-period 3600");
    let primary = Server::start(&cluster.dir().join("primary"), &options);
    let replica = replica_of(&cluster, &primary);
    replica.run("CONFIG SET repl-ping-replica-period 3600");
    primary.run("SET key value; WAIT 1 0");
    start_following(&mut cluster, &replica);
    // Wait well beyond the default ping period of 10 seconds.
    wait::until("a long silence", || {
        let silence = replica.info("master_last_io_seconds_ago").parse::<u32>();
        silence.is_ok_and(|seconds| seconds > 13).then_some(())
    });
    wait_stored(&cluster);
    assert_eq!(restore(&cluster, "").1.digest(), primary.digest());
}
