//! `protect redis` with a password, a socket, an ACL file, kills and `--undo`.

use super::Host;
use holdfast_integration::{
    harness::{
        Process,
        exit_code::{CONFLICT, DENIED},
        free_port,
        redis::{Client, RestoredServer, Server},
        stdout_of,
    },
    wait,
};
use std::{fs, path::Path, process::Command};

pub(super) const COMMON: &str = "save \"\"\nrepl-diskless-sync-delay 0\nbind 127.0.0.1";

/// Starts a server with the `redis.conf` in the cluster's directory.
pub(super) fn start(host: &Host, client: &Client) -> Process {
    let mut command = host.cluster.command(Path::new("redis-server"));
    command.arg(host.path("redis.conf")).env("LC_ALL", "C");
    let process = Process::start("redis", command, None);
    wait::until("Redis to start", || {
        assert!(process.exited().is_none(), "{}", process.tail(40));
        client.try_query::<()>("PING").ok()
    });
    process
}

pub(super) fn users(client: &Client) -> Vec<String> {
    client.query("ACL USERS")
}

#[test]
fn server_with_a_password_survives_a_kill_at_each_step() {
    let (host, port) = (Host::join(""), free_port());
    let settings = format!(
        "{COMMON}\nport {port}\ninclude {}\n",
        host.path("secret.conf").display()
    );
    fs::write(host.path("redis.conf"), &settings).unwrap();
    fs::write(host.path("secret.conf"), r#"requirepass "hunter\x32""#).unwrap();
    let client = Client {
        url: format!("redis://:hunter2@127.0.0.1:{port}"),
    };
    let server = start(&host, &client);
    let line = format!("redis --port {port}");
    let default_backlog = client.info("repl_backlog_size");
    let assert_clean = || {
        assert_eq!(users(&client), ["default"]);
        assert_eq!(client.info("repl_backlog_size"), default_backlog);
        assert_eq!(fs::read_to_string(host.path("redis.conf")).unwrap(), settings);
        assert!(host.source_files().is_empty());
    };
    client.run("SET key first; ACL SETUSER holdfast_db1_redis");
    host.assert_refused(&line, CONFLICT, "no record of creating it");
    client.run("ACL DELUSER holdfast_db1_redis");
    fs::write(
        host.path("other.conf"),
        format!("include {}\n", host.path("redis.conf").display()),
    )
    .unwrap();
    let plan = host.protect(&format!("{line} --dry-run")).ok().text();
    assert!(plan.contains("includes this one") && !plan.contains("redis.conf"));
    fs::remove_file(host.path("other.conf")).unwrap();
    host.undo_killed_runs(&line, assert_clean);
    let output = host.kill_at_each_step(&line).text();
    assert!(output.contains("db1/redis is protected") && !output.contains("warning"));

    client.run("SET key second");
    let to = host.path("state-restore/redis");
    let restore = |options: &str| {
        host.ctl(&format!(
            "restore db1/redis --agent db1 --to {} {options}",
            to.display()
        ))
    };
    // Commands are stamped on arrival, so the target must follow a time that the stream has reached.
    let recoverable_time = || {
        wait::until("a recoverable time", || {
            let time = stdout_of(Command::new("date").args(["-u", "+--at %FT%T.%3NZ"]));
            let is_reached = || (restore(&format!("{time} --dry-run")).code == 0).then_some(());
            wait::poll(wait::TIMEOUT / 10, is_reached).map(|()| time)
        })
    };
    recoverable_time();
    let time = recoverable_time();
    client.run("FLUSHALL");
    let restored = RestoredServer::at(&to);
    let _ = restore(&format!("{time} --start")).ok();
    assert_eq!(restored.0.query::<String>("GET key"), "second");
    let _ = host.ctl("verify db1/redis --test-restore --wait").ok();

    drop(server);
    let _server = start(&host, &client);
    let _ = host.ctl("check db1/redis").ok();
    let password = fs::read_to_string(host.path("agent.d/source-redis.password")).unwrap();
    let denied = client.try_query::<()>(&format!("AUTH holdfast_db1_redis {password}; FLUSHALL"));
    assert_eq!(denied.unwrap_err().code(), Some("NOPERM"));
    let _ = host.kill_at_each_step(&format!("{line} --undo"));
    assert_clean();
}

#[test]
fn servers_with_a_socket_or_without_a_configuration_file() {
    let host = Host::join("");
    let (socket, acl) = (host.path("server.sock"), host.path("users.acl"));
    let settings = format!(
        "{COMMON}\nport 0\nunixsocket {}\naclfile {}",
        socket.display(),
        acl.display()
    );
    fs::write(host.path("redis.conf"), settings).unwrap();
    fs::write(&acl, "user default on >hunter2 ~* &* +@all").unwrap();
    let client = Client {
        url: format!("unix://{}?pass=hunter2", socket.display()),
    };
    let server = start(&host, &client);
    host.assert_refused("redis --socket server.sock", DENIED, "--password-file");
    fs::write(host.path("password"), "hunter2\n").unwrap();
    let line = "redis --socket server.sock --password-file password";
    assert!(
        host.protect(&format!("{line} --no-restore"))
            .ok()
            .text()
            .contains("db1/redis is protected")
    );
    let _ = host.protect(line).ok();
    assert!(!host.path("agent.d/restores.toml").exists());
    // The user is still recognised after the server has rewritten its files.
    client.run("ACL LOAD; ACL SAVE; CONFIG REWRITE");
    assert_eq!(users(&client).len(), 2);

    let plain = Server::start(&host.path("plain"), "--min-replicas-to-write 1");
    let output = host.protect(&format!("redis --port {}", plain.port)).ok().text();
    assert!(output.contains("no configuration file") && output.contains("Only snapshots"));
    assert_eq!(users(&plain), ["default"]);

    let _ = host.protect(&format!("{line} --undo")).ok();
    drop(server);
    let _server = start(&host, &client);
    assert_eq!(users(&client), ["default"]);
}
