//! The agent reaches the right server by a session of its own, or says what helps.

use holdfast_integration::{
    harness::{Archiving, Output, Process, Server, archiving::SOURCE, as_server},
    wait,
};
use std::{env, fs};

#[test]
fn a_pooler_is_refused_before_anything_is_set_in_its_pool() {
    let mut world = Archiving::start("");
    let (own, pool) = (world.path("main.socket"), world.path("pool"));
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
        own.display(),
        pool.display()
    );
    fs::write(pool.join("ini"), settings).unwrap();
    let mut command = as_server(&world.server, &pool.join("pgbouncer"));
    command.arg(pool.join("ini"));
    let _pooler = Process::start("pgbouncer", command, None);
    wait::until("the pooler's socket", || {
        pool.join(".s.PGSQL.5432").exists().then_some(())
    });
    let _ = world.cluster.backup(SOURCE).ok();
    world.reconfigure(|text| text.replace(own.to_str().unwrap(), pool.to_str().unwrap()));

    let refused = world.cluster.backup(SOURCE);
    assert!(refused.stderr.contains("connection pooler"), "{}", refused.stderr);
    let application = Server::at(world.server.data(), &pool);
    // Dumps, their restores and SQL checks connect with the same code.
    let pooled = application.connection();
    let table = world
        .cluster
        .ctl(["restore", SOURCE, "--table", "t", "--dry-run", "--into", &pooled]);
    assert!(table.stderr.contains("connection pooler"), "{table:?}");
    assert_eq!(
        application.query("SHOW search_path"),
        world.server.query("SHOW search_path")
    );
}

#[test]
fn a_source_takes_wal_only_of_the_server_that_its_document_names() {
    let mut world = Archiving::start("");
    let other = Server::init(world.base.path(), "other");
    world.reconfigure(|text| {
        let text = text.replace("allow = [", &format!("allow = [\"{}\", ", other.data().display()));
        text.replace("[postgres.main]", "[postgres.unused]\n[postgres.first]")
    });
    world.cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres: {{cluster: first}}\n"
    ));

    let mut copied = world.agent_command(&["wal", "push", "pg_wal/000000010000000000000001"]);
    copied.current_dir(other.data());
    let refused = Output::of(copied).expect_code(1);
    assert!(refused.stderr.contains("correct --source"), "{}", refused.stderr);
    world.archive_all();
    assert_eq!(world.kept(), ["000000010000000000000001"]);
}
