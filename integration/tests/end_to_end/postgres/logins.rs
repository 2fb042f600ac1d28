//! Tests that the agent connects to the right PostgreSQL server with a dedicated session, or reports how to fix the
//! configuration.

use holdfast_integration::{
    harness::{Archiving, Output, Process, Server, archiving::SOURCE, as_server, exit_code::FAILURE},
    wait,
};
use std::{env, fs};

#[test]
fn a_pooler_is_refused_before_anything_is_set_in_its_pool() {
    let mut fixture = Archiving::start("");
    let (server_socket, pool) = (fixture.path("main.socket"), fixture.path("pool"));
    Server::make_dir(&pool);
    let path = env::var_os("PATH").unwrap();
    let program = env::split_paths(&path)
        .map(|dir| dir.join("pgbouncer"))
        .find(|path| path.exists());
    fs::copy(
        program.expect("pgbouncer, which integration/run.sh installs"),
        pool.join("pgbouncer"),
    )
    .unwrap();
    let settings = format!(
        "[databases]\npostgres = host={} user=postgres\n[pgbouncer]\nlisten_port = 5432\nunix_socket_dir = {}\nauth_type = any\n\
         pool_mode = transaction\ndefault_pool_size = 1\n",
        server_socket.display(),
        pool.display()
    );
    fs::write(pool.join("ini"), settings).unwrap();
    let mut command = as_server(&fixture.server, &pool.join("pgbouncer"));
    command.arg(pool.join("ini"));
    let _pooler = Process::start("pgbouncer", command, None);
    wait::until("the pooler's socket", || {
        pool.join(".s.PGSQL.5432").exists().then_some(())
    });
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.reconfigure(|text| text.replace(server_socket.to_str().unwrap(), pool.to_str().unwrap()));

    let refused = fixture.cluster.backup(SOURCE);
    assert!(refused.stderr.contains("connection pooler"), "{}", refused.stderr);
    // A client of the pooler. Its session must not inherit any setting from the agent.
    let application = Server::at(fixture.server.data(), &pool);
    // Dumps, their restores and SQL checks connect with the same code.
    let pooled = application.connection();
    let table = fixture
        .cluster
        .ctl(["restore", SOURCE, "--table", "t", "--dry-run", "--into", &pooled]);
    assert!(table.stderr.contains("connection pooler"), "{table:?}");
    assert_eq!(
        application.query("SHOW search_path"),
        fixture.server.query("SHOW search_path")
    );
}

#[test]
fn source_accepts_wal_only_from_its_configured_server() {
    let mut fixture = Archiving::start("");
    let other = Server::init(fixture.base.path(), "other");
    fixture.reconfigure(|text| {
        let text = text.replace("allow = [", &format!("allow = [\"{}\", ", other.data().display()));
        text.replace("[postgres.main]", "[postgres.unused]\n[postgres.first]")
    });
    fixture.cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres: {{cluster: first}}\n"
    ));

    let mut push = fixture.agent_command(&["wal", "push", "pg_wal/000000010000000000000001"]);
    push.current_dir(other.data());
    let refused = Output::of(push).expect_code(FAILURE);
    assert!(refused.stderr.contains("correct --source"), "{}", refused.stderr);
    fixture.archive_all();
    assert_eq!(fixture.archived_names(), ["000000010000000000000001"]);
}
