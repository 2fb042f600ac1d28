//! `protect postgres --url` for a replicated cluster, through a list of hosts or an address that follows the primary.

use super::Host;
use holdfast_integration::{
    harness::{Output, Server},
    wait,
};
use std::{fs, net::TcpListener, os::unix::fs::symlink, process::Command};

const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots WHERE NOT temporary";

/// A running primary and its standby.
fn pair(host: &Host) -> (Server, Server) {
    let mut primary = Server::init_small(host.base.path(), "one");
    primary.configure("wal_level = logical\nwal_keep_size = 64MB\nmax_slot_wal_keep_size = 1GB");
    primary.start();
    primary.execute("CREATE TABLE t (id int PRIMARY KEY)");
    let mut standby = primary.standby(host.base.path(), "two");
    standby.start();
    (primary, standby)
}

/// The command for these servers. `rest` continues the list of hosts.
fn command(servers: [&Server; 2], rest: &str) -> String {
    let hosts = servers.map(|server| server.socket_dir().to_str().unwrap().replace('/', "%2F"));
    format!(
        "postgres --no-restore --url postgresql://postgres@{}{rest}",
        hosts.join(",")
    )
}

fn promote(server: &Server) {
    server.execute("SELECT pg_promote()");
    server.execute("INSERT INTO t VALUES (1)");
}

fn start_as_standby(server: &mut Server, primary: &Server) {
    fs::write(server.data().join("standby.signal"), "").unwrap();
    Server::chown_all(server.data());
    server.configure(&format!("primary_conninfo = '{}'", primary.connection()));
    server.start();
}

fn wait_for_slots(server: &Server, count: i64) {
    wait::until("the number of slots to change", || {
        (server.number(SLOTS) == count).then_some(())
    });
}

fn wait_for_status(host: &Host, text: &str, is_shown: bool) {
    wait::until(text, || {
        (host.ctl("status -o json").text().contains(text) == is_shown).then_some(())
    });
}

fn check(host: &Host, source: &str) -> String {
    let output = host.ctl(&format!("check {source}"));
    output.text() + &output.stderr
}

#[test]
fn physical_backups_follow_the_primary_and_ignore_a_former_one() {
    let host = Host::join("");
    let (mut one, mut two) = pair(&host);
    let _ = host
        .protect(&command([&two, &one], "?target_session_attrs=primary"))
        .ok();
    two.set("max_slot_wal_keep_size", "-1");
    two.set("wal_keep_size", "0");
    let report = check(&host, "db1/postgres");
    assert!(report.contains("wal_keep_size at"), "{report}");
    // Only a limited slot is permanent.
    two.set("max_slot_wal_keep_size", "1GB");

    one.stop_with("fast");
    promote(&two);
    wait_for_slots(&two, 1);
    wait_for_status(&host, "may still retain WAL", true);
    one.start();
    wait_for_slots(&one, 0);
    wait_for_status(&host, "may still retain WAL", false);
    assert!(check(&host, "db1/postgres").contains("superseded"));
    wait_for_status(&host, "two primaries", true);

    let _ = host.cluster.backup("db1/postgres").ok();
    let mut copy = Server::at(
        &host.base.path().join("copy"),
        &host.base.path().join("copy.socket"),
    );
    let _ = host
        .ctl(&format!(
            "restore db1/postgres --immediate --to {}",
            copy.data().display()
        ))
        .ok();
    copy.start();
    assert_eq!(copy.number("SELECT count(*) FROM t"), 1);

    two.stop();
    assert!(check(&host, "db1/postgres").contains("cannot determine the primary"));
    assert!(
        host.protect("postgres --undo")
            .stderr
            .contains("may still retain WAL")
    );
    two.start();
    let _ = host.protect("postgres --undo").ok();
    assert_eq!((one.number(SLOTS), two.number(SLOTS)), (0, 0));
}

#[test]
fn a_silent_host_and_a_test_promotion_do_not_move_the_stream() {
    let host = Host::join("");
    let (mut one, two) = pair(&host);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let rest = format!(",{}?connect_timeout=4", silent.local_addr().unwrap());
    let done = host.protect(&command([&two, &one], &rest)).ok().text();
    assert!(done.contains("did not respond in time"), "{done}");
    promote(&two);
    wait_for_status(&host, "two primaries", true);
    assert_eq!((one.number(SLOTS), two.number(SLOTS)), (1, 0));
    wait::until("the copy to be recorded", || {
        host.path("state/holdfast_db1_postgres.copies")
            .exists()
            .then_some(())
    });
    one.stop_with("fast");
    let refusal = check(&host, "db1/postgres");
    assert_eq!(two.number(SLOTS), 0);
    let advice = refusal
        .split('`')
        .find(|part| part.starts_with("rm "))
        .expect(&refusal);
    assert!(
        Command::new("sh")
            .args(["-c", advice])
            .status()
            .unwrap()
            .success()
    );
    wait_for_slots(&two, 1);
}

#[test]
fn dumps_and_logical_streams_follow_the_primary() {
    let host = Host::join("");
    let (mut one, two) = pair(&host);
    let _ = host.protect(&command([&two, &one], " --method logical")).ok();
    assert_eq!(one.number(SLOTS), 1);
    one.stop_with("fast");
    promote(&two);
    for source in ["db1/postgres", "db1/postgres-postgres"] {
        let _ = host.cluster.backup(source).ok();
    }
    wait_for_slots(&two, 1);
    start_as_standby(&mut one, &two);
    wait_for_slots(&one, 0);
    one.set("max_slot_wal_keep_size", "-1");
    assert!(check(&host, "db1/postgres-postgres").contains("max_slot_wal_keep_size at"));
    let _ = host.protect("postgres --undo").ok();
    assert_eq!(two.number(SLOTS), 0);
}

#[test]
fn a_slot_behind_a_moving_address_is_reported_until_the_advice_is_followed() {
    let host = Host::join("");
    let (mut one, two) = pair(&host);
    let front = host.base.path().join("front");
    symlink(one.socket_dir(), &front).unwrap();
    let _ = host
        .protect(&format!("postgres --no-restore --url host={}", front.display()))
        .ok();
    one.stop_with("fast");
    promote(&two);
    fs::remove_file(&front).unwrap();
    symlink(two.socket_dir(), &front).unwrap();
    start_as_standby(&mut one, &two);
    wait_for_status(&host, "may still retain WAL", true);
    wait_for_slots(&two, 1);

    let advice = check(&host, "db1/postgres");
    let advised = |start| {
        advice
            .lines()
            .map(str::trim)
            .find(|line| line.starts_with(start))
            .expect(&advice)
    };
    for server in [&one, &two] {
        server.execute(advised("SELECT pg_drop"));
    }
    assert_eq!((one.number(SLOTS), two.number(SLOTS)), (0, 1));
    let mut shell = Command::new("sh");
    shell.args(["-c", advised("rm ")]);
    let _ = Output::of(shell).ok();
    wait_for_status(&host, "may still retain WAL", false);
}
