//! `protect` after the host, its servers or their configuration have changed, and on servers that a plan has restored.

use super::{
    Host,
    postgres::{LEFTOVERS, local_rules, selector},
    redis::{COMMON, start, users},
};
use holdfast_integration::{
    harness::{
        Output, Server,
        exit_code::FINDINGS,
        free_port,
        redis::{Client, RestoredServer},
    },
    wait,
};
use std::fs;

/// The agents' roles that can log in, and their slots.
const LOGINS: &str = "SELECT (SELECT string_agg(rolname, ',' ORDER BY rolname) FROM pg_roles WHERE rolname LIKE 'holdfast%' \
    AND rolcanlogin), (SELECT string_agg(slot_name, ',') FROM pg_replication_slots \
    WHERE NOT temporary OR active_pid IN (SELECT pid FROM pg_stat_replication))";

/// The SHA-256 hash of "password".
const OLD_HASH: &str = "5e884898da28047151d0e56f8dc6292773603d0d6aabbdd62a11ef721d1542d8";

impl Host {
    /// Gives the host a new identity. `token` is the agent's name, followed by the options of its token.
    pub(super) fn rejoin(&mut self, token: &str) {
        self.agent.kill();
        fs::remove_dir_all(self.path("state")).unwrap();
        self.agent = Self::enrol(&self.cluster, token, "");
    }

    /// Runs the `protect` command with which a line of the output ends.
    fn follow_advice(&self, output: &Output) -> String {
        let text = output.text() + &output.stderr;
        let advice = text
            .lines()
            .find_map(|line| line.split_once("holdfast-agent protect "));
        let mut command = self.cluster.command(&self.cluster.binaries().agent());
        let arguments = advice.unwrap_or_else(|| panic!("{text}")).1;
        command.arg("protect").args(arguments.split(' ')).arg("--yes");
        Output::of(command).ok().text()
    }

    /// Removes the fields that the first released version did not write from a record.
    fn downgrade_record(&self, name: &str) {
        let file = self.path(&format!("agent.d/source-{name}.record"));
        let mut record: serde_json::Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        for field in ["agent", "logins", "admin", "origin", "is_inherited"] {
            record.as_object_mut().unwrap().remove(field).unwrap();
        }
        fs::write(file, record.to_string()).unwrap();
    }
}

#[test]
fn postgres_is_followed_through_changes_and_undone_after_retirement() {
    let mut host = Host::join("");
    let base = host.base.path().to_owned();
    let mut server = Server::init_small(&base, "main");
    fs::write(server.data().join("pg_hba.conf"), local_rules()).unwrap();
    server.start();
    server.execute("CREATE DATABASE \"my app\"");
    server.execute("REVOKE CONNECT ON DATABASE \"my app\" FROM PUBLIC");
    let query = |server: &Server, sql: &str| server.query_in("my app", sql);
    query(&server, "DROP DATABASE postgres");
    let _ = host
        .protect(&format!("{} --no-restore --slot-limit 4MiB", selector(&server)))
        .ok();

    // A database that the role may not enter is reported, and its rows are counted after the next run.
    query(&server, "CREATE DATABASE postgres");
    server.execute("REVOKE CONNECT ON DATABASE postgres FROM PUBLIC");
    let found = host.ctl("check db1/postgres").expect_code(FINDINGS).text();
    assert!(
        found.contains("GRANT CONNECT ON DATABASE \"postgres\""),
        "{found}"
    );
    fs::write(server.data().join("pg_hba.conf"), local_rules()).unwrap();
    server.execute("SELECT pg_reload_conf(); ALTER ROLE holdfast_db1_postgres PASSWORD 'other'");
    let rejected = wait::until("the login to be rejected", || {
        Some(host.ctl("check db1/postgres")).filter(|output| output.stderr.contains("pg_hba.conf lacks"))
    });
    assert!(
        host.follow_advice(&rejected)
            .contains("db1/postgres is protected")
    );
    let checked = host.ctl("check db1/postgres");
    assert!(
        !(checked.text() + &checked.stderr).contains("count the rows"),
        "{checked:?}"
    );

    server.stop();
    let former = server.data().to_owned();
    let _ = Output::of({
        let mut command = std::process::Command::new("mv");
        command.arg(&former).arg(base.join("moved"));
        command
    })
    .ok();
    let mut server = Server::at(&base.join("moved"), &base.join("moved.socket"));
    server.start();
    let line = selector(&server);
    assert!(
        host.protect(&line)
            .ok()
            .text()
            .contains("db1/postgres is protected")
    );
    let settings = fs::read_to_string(host.path("agent.d/source-postgres.toml")).unwrap();
    assert!(!settings.contains(former.to_str().unwrap()), "{settings}");

    host.downgrade_record("postgres");
    let _ = host.ctl("delete agent db1").ok();
    host.rejoin("renamed --vault db1");
    assert!(
        host.protect(&line)
            .ok()
            .text()
            .contains("renamed/postgres is protected")
    );
    assert_eq!(
        server.query(LOGINS),
        "holdfast_renamed_postgres|holdfast_renamed_postgres"
    );

    let deleted = host.ctl("delete agent renamed").ok();
    assert!(
        deleted.stderr.contains("protect postgres --name postgres --undo"),
        "{deleted:?}"
    );
    let undone = host.protect("postgres --name postgres --undo").ok().text();
    assert!(undone.contains("without the controllers"));
    assert_eq!(server.number(LEFTOVERS), 0);
    assert_eq!(
        fs::read_to_string(server.data().join("pg_hba.conf")).unwrap(),
        local_rules()
    );
    assert!(host.source_files().is_empty());
}

#[test]
fn redis_is_followed_through_changes_and_undone_without_a_controller() {
    let mut host = Host::join("");
    let serve = |host: &Host, port: u16, users: &str| {
        fs::write(host.path("redis.conf"), format!("{COMMON}\nport {port}\n{users}")).unwrap();
        let client = Client {
            url: format!("redis://127.0.0.1:{port}"),
        };
        (start(host, &client), client)
    };
    let saved_users = |host: &Host| {
        let settings = fs::read_to_string(host.path("redis.conf")).unwrap();
        let lines = settings
            .split_inclusive('\n')
            .filter(|line| line.starts_with("user "));
        lines.collect::<String>()
    };
    let port = free_port();
    let (server, _) = serve(&host, port, "");
    let _ = host.protect(&format!("redis --port {port} --no-restore")).ok();

    drop(server);
    let (server, _) = serve(&host, port, "");
    let rejected = host.ctl("check db1/redis");
    assert!(host.follow_advice(&rejected).contains("db1/redis is protected"));

    drop(server);
    let port = free_port();
    let (_server, client) = serve(&host, port, &saved_users(&host));
    host.downgrade_record("redis");
    host.rejoin("renamed --vault db1");
    let line = format!("redis --port {port}");
    assert!(
        host.protect(&line)
            .ok()
            .text()
            .contains("renamed/redis is protected")
    );
    assert_eq!(users(&client), ["default", "holdfast_renamed_redis"]);
    assert_eq!(saved_users(&host).lines().count(), 1);

    // A user that came with a backup is removed, but not while it is connected.
    let inherited =
        format!("holdfast_old_redis on #{OLD_HASH} -@all +info +psync +replconf +acl|list +config|get");
    client.run(&format!("ACL SETUSER {inherited}"));
    fs::write(host.path("holdfast-users.acl"), format!("user {inherited}\n")).unwrap();
    let old_agent = Client {
        url: format!("redis://holdfast_old_redis:password@127.0.0.1:{port}"),
    };
    let connection = old_agent.connect();
    assert!(host.protect(&line).ok().text().contains("because it is in use"));
    assert_eq!(users(&client).len(), 3);
    drop(connection);
    let _ = host.protect(&line).ok();
    assert_eq!(users(&client), ["default", "holdfast_renamed_redis"]);

    host.cluster.stop_controller();
    let undone = host.protect(&format!("{line} --undo")).ok();
    assert_eq!(users(&client), ["default"]);
    assert!(saved_users(&host).is_empty() && host.source_files().is_empty());
    host.cluster.start_controller(None);
    host.cluster.wait_ready();
    assert!(host.follow_advice(&undone).contains("Withdraw renamed/redis"));
    assert!(
        host.protect("redis --name redis --undo")
            .ok()
            .text()
            .contains("Nothing to undo")
    );
}

#[test]
fn recovered_servers_are_protected_on_a_rebuilt_host_and_on_new_ones() {
    let mut host = Host::join("");
    let mut server = Server::init_small(host.base.path(), "main");
    let socket = server.socket_dir().to_owned();
    fs::write(server.data().join("pg_hba.conf"), local_rules()).unwrap();
    server.configure(&format!(
        "listen_addresses = ''\nport = 5432\nunix_socket_directories = '{}'",
        socket.display()
    ));
    server.start();
    // The first role is like that of a standby's host, and the second is not from `protect`. Neither may be touched.
    server.execute(
        "CREATE TABLE t (host text); CREATE ROLE holdfast_a LOGIN; CREATE ROLE holdfast_b LOGIN; \
         COMMENT ON ROLE holdfast_a IS 'Added by holdfast-agent protect (0)'",
    );
    let port = free_port();
    fs::write(host.path("redis.conf"), format!("{COMMON}\nport {port}\n")).unwrap();
    let client = Client {
        url: format!("redis://127.0.0.1:{port}"),
    };
    let (mut original_cache, mut cache) = (Some(start(&host, &client)), None);
    client.run("SET key value");
    let _ = host.protect(&format!("{} --name main", selector(&server))).ok();
    let _ = host.protect(&format!("redis --port {port} --name cache")).ok();

    let mut sources = ["db1/main".to_owned(), "db1/cache".to_owned()];
    let generations = [
        ("db1 --replace", "db1/main", "db1/cache"),
        ("db2 --vault db1", "db2/postgres", "db2/redis"),
        ("db3 --vault db1", "db3/postgres", "db3/redis"),
    ];
    for (count, (token, database, redis)) in generations.into_iter().enumerate() {
        server.execute("INSERT INTO t VALUES ('x')");
        let _ = host.cluster.backup(&sources[0]).ok();
        host.agent.kill();
        drop((server, original_cache.take(), cache.take()));
        fs::remove_dir_all(host.path("agent.d")).unwrap();
        fs::create_dir(host.path("agent.d")).unwrap();
        let back = host.base.path().join(format!("back{count}"));
        fs::create_dir(&back).unwrap();
        fs::write(
            host.path("agent.d/restores.toml"),
            format!("restore_targets = [{back:?}]"),
        )
        .unwrap();
        host.rejoin(token);

        let (agent, data, dir) = (
            token.split(' ').next().unwrap(),
            back.join("pg"),
            back.join("redis"),
        );
        let [from_database, from_redis] = &sources;
        host.cluster.apply(&format!(
            "kind: RecoveryPlan\nname: app{count}\nsteps:\n\
             - {{name: db, restore: {{source: {from_database}, agent: {agent}, to: {data:?}, start: true, accept_loss: true}}}}\n\
             - {{name: cache, restore: {{source: {from_redis}, agent: {agent}, to: {dir:?}, start: true, accept_loss: true}}}}\n"
        ));
        server = Server::at(&data, &socket).adopt();
        let restored = cache.insert(RestoredServer::at(&dir));
        let _ = host.ctl(&format!("plan run app{count}")).ok();
        let started = server.query("SELECT pg_postmaster_start_time()");

        for (line, source) in [
            (selector(&server), database),
            (format!("redis --socket {}/redis.sock", dir.display()), redis),
        ] {
            let output = host.protect(&format!("{line} --no-restore")).ok().text();
            assert!(output.contains(&format!("{source} is protected")));
        }
        let role = format!("holdfast_{}", database.replace('/', "_"));
        assert_eq!(
            server.query(LOGINS),
            format!("holdfast_a,holdfast_b,{role}|{role}")
        );
        let rules = fs::read_to_string(data.join("pg_hba.conf")).unwrap();
        assert_eq!(
            (rules.matches("holdfast_").count(), rules.matches(&role).count()),
            (2, 2)
        );
        wait::until("the stream of WAL", || {
            (server.number("SELECT count(replay_lsn) FROM pg_stat_replication") > 0).then_some(())
        });
        assert_eq!(
            server.query("SELECT count(*), pg_postmaster_start_time() FROM t"),
            format!("{}|{started}", count + 1)
        );
        assert_eq!(restored.0.query::<String>("GET key"), "value");
        let status = host.ctl("status -o wide").text();
        assert!(status.contains(&format!("{redis}: streaming")), "{status}");
        sources = [database, redis].map(str::to_owned);
    }
}
