//! Tests backups and restores that involve more than one node of a replicated cluster.

use super::NO_FSYNC;
use holdfast_integration::{
    harness::{Archiving, Cluster, Output, Server, archiving::SOURCE, free_port},
    wait,
};
use std::fs;

/// Makes the server's files look like those that Patroni writes on a node with another address.
fn configure_as_patroni(server: &Server) {
    let main = server.data().join("postgresql.conf");
    fs::copy(&main, server.data().join("postgresql.base.conf")).unwrap();
    // The address is reserved for documentation.
    let text = format!(
        "# It will be overwritten by Patroni!\ninclude 'postgresql.base.conf'\nlisten_addresses = '192.0.2.1'\n\
         port = {}\nunix_socket_directories = '/nonexistent'\nsynchronous_standby_names = 'db2'\n\
         hba_file = '{data}/pg_hba.conf'\nident_file = '{data}/pg_ident.conf'\n",
        free_port(),
        data = server.data().display()
    );
    fs::write(main, text).unwrap();
    Server::chown_all(server.data());
}

fn restore_for_production(world: &Archiving, node: &Server, options: &[&str]) {
    let to = node.data().to_str().unwrap();
    let command = ["restore", SOURCE, "--to", to, "--start", "--production"];
    for mode in [&["--dry-run"][..], &[]] {
        let _ = world.cluster.ctl([&command, options, mode].concat()).ok();
    }
    let auto = fs::read_to_string(node.data().join("postgresql.auto.conf")).unwrap();
    for name in [
        "listen_addresses",
        "port",
        "unix_socket",
        "archive_mode",
        "synchronous",
    ] {
        assert!(!auto.contains(name), "{auto}");
    }
}

#[test]
fn an_in_place_restore_keeps_the_addresses_of_its_node() {
    let world = Archiving::start(NO_FSYNC);
    let node = world.server.standby(world.base.path(), "db2").adopt();
    node.configure(&format!(
        "listen_addresses = ''\nunix_socket_directories = '{}'",
        node.socket_dir().display()
    ));
    configure_as_patroni(&world.server);
    let _ = world.cluster.backup(SOURCE).ok();
    world.server.execute("CREATE TABLE later ()");
    world.archive_all();

    restore_for_production(&world, &node, &["--in-place", "--yes"]);
    assert_eq!(node.query("SHOW listen_addresses"), "");
    assert_eq!(node.query("SHOW archive_mode"), "off");
    node.execute("DROP TABLE later");
    assert!(!node.data().join(".holdfast-node").exists());
}

#[test]
fn a_new_node_starts_without_the_addresses_and_files_of_the_original() {
    let world = Archiving::start(NO_FSYNC);
    configure_as_patroni(&world.server);
    for method in ["local", "replication"] {
        world.cluster.apply(&format!(
            "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true, method: {method}}}\n"
        ));
        let _ = world.cluster.backup(SOURCE).ok();
        world.archive_all();
        let dir = world.path(method);
        let node = Server::at(&dir, &dir).adopt();
        restore_for_production(&world, &node, &[]);
        let pid_file = fs::read_to_string(dir.join("postmaster.pid")).unwrap();
        let mut psql = node.client("psql");
        psql.args(["-p", pid_file.lines().nth(3).unwrap(), "-Atc", "SHOW hba_file"]);
        let hba_file = Output::of(psql).ok().text();
        assert_eq!(hba_file.trim(), dir.join("pg_hba.conf").to_str().unwrap());
    }
}

/// Stops the primary of a streamed source, and makes the agent use its standby instead.
fn idle_standby(world: &mut Archiving) -> Server {
    world
        .server
        .execute("CREATE TABLE orders AS SELECT generate_series(1, 2000) AS id");
    world.server.execute("VACUUM ANALYZE orders");
    let mut standby = world.server.standby(world.base.path(), "db2");
    standby.start();
    let _ = world.cluster.backup(SOURCE).ok();
    world.server.execute("INSERT INTO orders VALUES (0)");
    wait::until("the standby to replay", || {
        (standby.number("SELECT min(id) FROM orders") == 0).then_some(())
    });
    world.server.stop();
    let [old, new] = [&world.server, &standby].map(|server| server.data().display().to_string());
    world.reconfigure(|text| text.replace(&old, &new));
    standby
}

fn streamed() -> Archiving {
    let cluster = Cluster::start();
    Archiving::start_streaming(
        cluster,
        "async",
        "fsync = off\nautovacuum = off\nwal_keep_size = 128MB",
    )
}

#[test]
fn the_snapshot_of_an_idle_standby_starts() {
    let mut world = streamed();
    let _standby = idle_standby(&mut world);
    let _ = world.cluster.backup(SOURCE).ok();
    let (copy, _) = world.restore_and_start("copy", &["restore", SOURCE, "--immediate"]);
    assert_eq!(copy.number("SELECT count(*) FROM orders"), 2001);
}

#[test]
fn a_table_that_is_reloaded_after_a_failover_is_not_empty() {
    let mut world = streamed();
    let promoted = idle_standby(&mut world);
    promoted.execute("SELECT pg_promote()");
    let is_suspect_after = |statements: &str, deleted: i64| {
        promoted.execute(statements);
        wait::until("the statistics", || {
            (promoted.number("SELECT pg_stat_get_tuples_deleted('orders'::regclass)") == deleted)
                .then_some(())
        });
        let output = world.cluster.backup(SOURCE);
        (output.text() + &output.stderr).contains("fell from")
    };
    let reload = "BEGIN; DELETE FROM orders; INSERT INTO orders SELECT generate_series(1, 2000); COMMIT";
    assert!(!is_suspect_after(reload, 2001));
    assert!(is_suspect_after("DELETE FROM orders", 4001));
}
