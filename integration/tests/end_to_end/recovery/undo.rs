//! Tests `undo` with real servers.

mod agent;
mod benchmark;
mod columns;
mod command;
mod console;
mod decisions;
mod files;
mod kills;
mod redis;
mod rows;
mod schema;
mod twin;

use holdfast_core::ErrorKind;
use holdfast_integration::harness::{Archiving, Cluster, Options, Output, Server, archiving::SOURCE};
use std::{env, path::PathBuf};

/// The database of the accidents.
const DATABASE: &str = "shop";

/// The exit code of an error kind.
fn code(kind: ErrorKind) -> i32 {
    kind.exit_code().into()
}

/// Runs `holdfast-agent allow-undo` on the host of a source.
fn allow_undo(cluster: &Cluster, source: &str, options: &[&str]) {
    let mut command = cluster.command(&cluster.binaries().agent());
    command
        .args(["allow-undo", source, "--config"])
        .arg(&cluster.agent(source.split('/').next().unwrap()).config)
        .args(options);
    let _ = Output::of(command).ok();
}

/// A server with the database [`DATABASE`], which archives its WAL.
struct Shop {
    world: Archiving,
}

impl Shop {
    /// Starts PostgreSQL 15, runs `setup` in the database, and takes a backup.
    fn start(setup: &str) -> Self {
        Self::start_version(15, "", setup)
    }

    /// Versions other than 15 are in `HOLDFAST_POSTGRES_DIR`. `settings` are appended to `postgresql.conf`.
    fn start_version(major: u32, settings: &str, setup: &str) -> Self {
        let packaged = PathBuf::from(format!("/usr/lib/postgresql/{major}/bin"));
        let programs = match env::var("HOLDFAST_POSTGRES_DIR") {
            Ok(dir) if !packaged.join("initdb").exists() => format!("{dir}/{major}/bin").into(),
            _ => packaged,
        };
        let path = format!("{}:{}", programs.display(), env::var("PATH").unwrap());
        let cluster = Cluster::start_with(Options {
            env: vec![("PATH".into(), path)],
            ..Options::default()
        });
        let base = Server::base();
        let server = Server::init_with(base.path(), "main", &programs, &["--wal-segsize=1"]);
        let settings = format!("fsync = off\n{settings}");
        Self::on(Archiving::start_on(cluster, base, server, &settings, ""), setup)
    }

    /// Creates the database on a running server, runs `setup` in it, and takes a backup.
    fn on(world: Archiving, setup: &str) -> Self {
        let shop = Self { world };
        shop.world.server.execute(&format!("CREATE DATABASE {DATABASE}"));
        shop.sql(setup);
        shop.backup();
        shop
    }

    fn backup(&self) {
        let _ = self.world.cluster.backup(SOURCE).ok();
    }

    /// Runs statements in one transaction, and returns their output.
    fn sql(&self, statements: &str) -> String {
        self.world.server.query_in(DATABASE, statements)
    }

    /// The value for `--into`.
    fn url(&self) -> String {
        url_of(&self.world.server, DATABASE)
    }

    /// Archives all WAL, and returns the listed events, oldest first.
    fn events(&self, options: &[&str]) -> Vec<serde_json::Value> {
        self.world.archive_all();
        let command = [&["events", SOURCE, "-o", "json"], options].concat();
        self.world.cluster.ctl(command).ok().rows()
    }

    /// Runs statements in one transaction, and returns the ID of the newest event, however few rows it changed.
    fn accident(&self, statements: &str) -> String {
        self.sql(statements);
        let events = self.events(&["--threshold", "1"]);
        events.last().expect("an event")["id"]
            .as_str()
            .unwrap()
            .to_owned()
    }

    /// Runs `undo` on the database. The options usually include `--yes` or `--dry-run`.
    fn undo(&self, event: &str, options: &[&str]) -> Output {
        let url = self.url();
        let command = [&["undo", SOURCE, event, "--into", &url], options].concat();
        self.world.cluster.ctl(command)
    }

    /// The rows of these tables, sorted.
    fn rows(&self, tables: &[&str]) -> String {
        let select = |table: &&str| format!("SELECT t::text FROM {table} t ORDER BY 1");
        let rows = tables
            .iter()
            .map(|table| format!("{table}:\n{}\n", self.sql(&select(table))));
        rows.collect()
    }
}

/// The value for `--into` that selects a database of `server`.
fn url_of(server: &Server, database: &str) -> String {
    server
        .connection()
        .replace("dbname=postgres", &format!("dbname={database}"))
}
