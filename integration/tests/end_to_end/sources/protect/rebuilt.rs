//! A new host takes the place of a lost one.

#![allow(clippy::disallowed_methods, reason = "test files need not be durable")]

use super::{Host, postgres::selector};
use crate::sources::redis::assert_reports;
use holdfast_integration::{
    harness::{
        Options, Server,
        exit_code::{CONFLICT, DENIED, INVALID, NOT_FOUND},
        stdout_of,
    },
    wait,
};
use std::{fs, process::Command};

#[test]
fn changes_on_a_rebuilt_host_start_no_backup_until_it_is_protected_again() {
    let mut host = Host::join_cluster(Options::with_test_clock(), "--allow app --allow other");
    for dir in ["app", "other"] {
        fs::create_dir_all(host.path(dir)).unwrap();
        fs::write(host.path(dir).join("data"), "original").unwrap();
    }
    // A scheduled backup would end the pause.
    host.cluster.apply("kind: Policy\nname: unscheduled\n");
    let _ = (host.protect("files app --exclude *.tmp --on-change --policy unscheduled")).ok();
    let _ = host.protect("files --name files").ok();
    host.agent.kill();
    fs::write(host.path("app/data"), "packaged").unwrap();
    fs::remove_dir_all(host.path("agent.d")).unwrap();
    host.cluster.set_clock_ahead(61);
    host.rejoin("db1 --replace");

    // This new source has a longer delay, so its backup would follow one of the old source.
    let other = host.path("other");
    (host.cluster).apply(&format!(
        "kind: Source\nname: db1/other\nfiles: {{roots: [{other:?}], on_change: 6s}}\n"
    ));
    wait::until("a backup on change", || host.cluster.snapshots("db1/other").pop());
    let app = host.path("app").canonicalize().unwrap().display().to_string();
    let _ = host
        .ctl(&format!(
            "restore db1/files --in-place --to {app} --strip-prefix {app}"
        ))
        .ok();
    assert_eq!(fs::read_to_string(host.path("app/data")).unwrap(), "original");
    assert_reports(host.ctl("status"), 0, "Backups on change are paused");

    let refused = host.protect("files --name files").expect_code(INVALID);
    let advised = refused.stderr.rsplit_once("holdfast-agent").unwrap().1.trim();
    let mut shell = host.cluster.command("/bin/sh".as_ref());
    stdout_of(
        shell
            .args(["-c", &format!("\"$0\" {advised} --yes")])
            .arg(host.cluster.binaries().agent()),
    );
    assert!(!host.ctl("status").ok().text().contains("paused"));
}

#[test]
fn a_host_without_backups_can_move_to_the_vault_of_the_lost_one() {
    let mut host = Host::join("--restore-to back");
    fs::write(host.path("data"), "original").unwrap();
    let _ = host.protect("files data").ok();
    host.rejoin("new");
    let restore = format!(
        "restore db1/files --agent new --to {}",
        host.path("back/copy").display()
    );
    assert_reports(host.ctl(&restore), DENIED, "--vault db1");
    assert_reports(
        host.ctl("token create new --vault db1"),
        CONFLICT,
        "holdfastctl delete agent new",
    );
    let _ = host.ctl("delete agent new").ok();
    host.rejoin("new --vault db1");
    let _ = host.ctl(&restore).ok();

    let _ = host.ctl("delete agent db1").ok();
    assert_reports(
        host.ctl("token create db1 --vault new"),
        CONFLICT,
        "has backups in vault db1",
    );
    host.rejoin("third --vault db1");
    assert_reports(
        host.ctl("token create fourth --vault third"),
        NOT_FOUND,
        "--vault db1",
    );
}

#[test]
fn the_advised_command_returns_the_settings_to_the_directory_of_the_service() {
    let host = Host::join("");
    let mut server = Server::init_small(host.base.path(), "main");
    let (data, etc) = (server.data().to_owned(), host.base.path().join("etc"));
    Server::make_dir(&etc);
    for (setting, file) in [
        ("config_file", "postgresql.conf"),
        ("hba_file", "pg_hba.conf"),
        ("ident_file", "pg_ident.conf"),
    ] {
        fs::rename(data.join(file), etc.join(file)).unwrap();
        server.set_option(&format!("{setting}={}", etc.join(file).display()));
    }
    let main = etc.join("postgresql.conf");
    let packaged = format!(
        "{}\ndata_directory = '{}'\n",
        fs::read_to_string(&main).unwrap(),
        data.display()
    );
    fs::write(&main, format!("{packaged}work_mem = 77777\n")).unwrap();
    server.start();
    let _ = host.protect(&selector(&server)).ok();
    server.stop();
    fs::remove_dir_all(&data).unwrap();
    fs::write(&main, packaged).unwrap();

    let restored = host
        .ctl(&format!(
            "restore db1/postgres --production --to {}",
            data.display()
        ))
        .ok();
    let advised = restored
        .stderr
        .lines()
        .find_map(|line| line.split_once("the server and run: "));
    stdout_of(Command::new("sh").args(["-c", advised.expect(&restored.stderr).1]));
    // Like a service, this knows only the directory of the settings.
    let setting = |name| stdout_of(Server::tool("postgres").args(["-C", name, "-D"]).arg(&etc));
    assert_eq!(setting("data_directory").trim(), data.to_str().unwrap());
    server.start();
    assert_eq!(server.query("SHOW work_mem"), "77777kB");
}
