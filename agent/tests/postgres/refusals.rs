//! Tests that a refused backup reports the cause and the remedy.

use crate::{backup::Backups, server::Server};
use holdfast_agent::kinds::load_config;
use holdfast_core::{ErrorKind, Fault};
use holdfast_driver_postgres::config::cluster_of;
use std::fs;

fn refusal(backups: &Backups) -> Fault {
    match backups.try_back_up() {
        Ok(_) => panic!("the backup succeeded"),
        Err(error) => error,
    }
}

fn assert_error(error: &Fault, kind: ErrorKind, words: &[&str]) {
    let text = error.to_string();
    assert_eq!(error.kind, kind, "{text}");
    words
        .iter()
        .for_each(|word| assert!(text.contains(word), "{word:?} is not in {text:?}"));
}

#[test]
fn a_cluster_that_is_not_in_the_configuration_is_refused_with_the_lines_to_add() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(
        file.path(),
        "state_dir = '/x'\n[postgres.main]\nconnection = 'host=/tmp'",
    )
    .unwrap();
    let config = load_config(file.path()).unwrap();
    let (own, source) = ("db1".parse().unwrap(), "db1/main".parse().unwrap());
    let cluster = |config, name| cluster_of(config, &own, &source, name);
    assert!(cluster(&config, "main").is_ok());
    let error = cluster(&config, "other").unwrap_err();
    assert_error(
        &error,
        ErrorKind::Denied,
        &["[postgres.other]\nconnection = ", "reload the agent"],
    );
    let error = cluster(&config, "a.b").unwrap_err();
    assert_error(&error, ErrorKind::Denied, &["[postgres.\"a.b\"]"]);
    assert_eq!(cluster(&config, "../x").unwrap_err().kind, ErrorKind::Invalid);
}

#[test]
fn directories_outside_the_allow_list_are_refused() {
    let server = Server::new();
    let location = server.make_dir("ts");
    let mut backups = Backups::of(&server);
    backups.allow.clear();
    assert_error(
        &refusal(&backups),
        ErrorKind::Denied,
        &[server.data().to_str().unwrap(), "`allow`"],
    );
    backups.allow = vec![server.data().to_owned()];
    assert!(backups.try_back_up().is_ok());
    server.execute(&format!(
        "CREATE TABLESPACE other LOCATION '{}'",
        location.display()
    ));
    assert_error(
        &refusal(&backups),
        ErrorKind::Denied,
        &[location.to_str().unwrap(), "`allow`"],
    );
    backups.allow.push(location);
    assert!(backups.try_back_up().is_ok());
}

#[test]
fn servers_that_cannot_be_backed_up_are_refused() {
    let mut server = Server::new();
    let backups = Backups::of(&server);
    server.stop_with("fast");
    assert_error(
        &refusal(&backups),
        ErrorKind::Unavailable,
        &["connect to the PostgreSQL server"],
    );

    server.configure("wal_level = minimal\nmax_wal_senders = 0");
    server.start();
    assert_error(
        &refusal(&backups),
        ErrorKind::Invalid,
        &["wal_level = replica", "restart"],
    );

    server.stop_with("fast");
    server.configure("wal_level = replica\nmax_wal_senders = 1\nmax_replication_slots = 1");
    server.start();
    server.execute("SELECT pg_create_physical_replication_slot('mine')");
    assert_error(
        &refusal(&backups),
        ErrorKind::Unavailable,
        &["max_replication_slots", "all replication slots are in use"],
    );
}

#[test]
fn the_error_for_an_unprivileged_role_names_the_missing_grant() {
    let server = Server::new();
    server.execute("CREATE ROLE \"Backup\" LOGIN");
    let mut backups = Backups::of(&server);
    backups.connection = format!(
        "host={} user=Backup dbname=postgres",
        server.socket_dir().display()
    );
    let error = refusal(&backups);
    assert_error(&error, ErrorKind::Denied, &["ALTER ROLE \"Backup\" REPLICATION"]);
    let text = error.to_string();
    // Run the statement that the error suggests; the backup must then succeed.
    server.execute(&text[text.find("ALTER ROLE").unwrap()..]);
    backups.back_up();

    server.execute("REVOKE pg_read_all_settings FROM \"Backup\"");
    let text = refusal(&backups).to_string();
    assert!(
        text.contains("GRANT pg_read_all_settings") && !text.contains("ALTER ROLE"),
        "{text}"
    );
}

#[test]
fn a_role_with_a_password_and_minimal_privileges_is_enough() {
    let mut server = Server::new();
    server.execute(
        "CREATE ROLE holdfast LOGIN REPLICATION PASSWORD 'correct horse';
         GRANT pg_read_all_settings TO holdfast;
         GRANT EXECUTE ON FUNCTION pg_backup_start(text, boolean), pg_backup_stop(boolean) TO holdfast;",
    );
    server.stop_with("fast");
    let rules = server.data().join("pg_hba.conf");
    fs::write(
        &rules,
        "local all holdfast scram-sha-256\nlocal all postgres trust\n",
    )
    .unwrap();
    server.start();
    let password = tempfile::NamedTempFile::new().unwrap();
    let mut backups = Backups::of(&server);
    backups.connection = format!("host={} user=holdfast", server.socket_dir().display());
    backups.password_file = Some(password.path().to_owned());
    fs::write(password.path(), "wrong horse\n").unwrap();
    let error = refusal(&backups);
    assert_error(&error, ErrorKind::Denied, &["password authentication failed"]);
    assert!(!error.to_string().contains("horse"), "{error}");
    fs::write(password.path(), "correct horse\n").unwrap();
    backups.back_up();
}

#[test]
fn functions_in_a_databases_search_path_are_not_called() {
    let server = Server::new();
    server.execute(
        "CREATE FUNCTION public.set_config(text, text, boolean) RETURNS text LANGUAGE plpgsql \
         AS 'BEGIN RAISE ''called''; END'; ALTER DATABASE postgres SET search_path = public, pg_catalog",
    );
    if let Err(error) = Backups::of(&server).try_back_up() {
        panic!("{error}");
    }
}
