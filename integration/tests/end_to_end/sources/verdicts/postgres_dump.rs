//! The verdicts for dumps of a PostgreSQL standby.

use super::{
    Effect, Subject,
    postgres::{ALL_ROWS, new_tables},
};
use crate::postgres::{NO_FSYNC, dump::SOURCE};
use holdfast_integration::harness::{Cluster, Server};
use std::path::Path;

const DATABASES: [&str; 2] = ["shop", "attic"];

#[test]
fn success_means_complete_dumps() {
    super::run::<Dumps>();
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mishap {
    ClosedDatabase,
    DroppedDatabase,
    UnloggedTable,
    PausedStandby,
}

struct Dumps {
    cluster: Cluster,
    standby: Server,
    primary: Server,
    _base: tempfile::TempDir,
}

impl Dumps {
    fn has_database(&self, name: &str) -> bool {
        let query = format!("SELECT count(*) FROM pg_database WHERE datname = '{name}'");
        self.primary.number(&query) == 1
    }
}

impl Subject for Dumps {
    /// The rows of each database that exists.
    type State = [Option<String>; 2];
    type Mishap = Mishap;

    const SOURCE: &str = SOURCE;
    const MISHAPS: &[(Mishap, Effect)] = &[
        (Mishap::ClosedDatabase, Effect::Gap),
        (Mishap::DroppedDatabase, Effect::Loss),
        (Mishap::UnloggedTable, Effect::Gap),
        (Mishap::PausedStandby, Effect::Gap),
    ];

    fn start() -> Self {
        let mut cluster = Cluster::start();
        let base = Server::base();
        let mut primary = Server::init(base.path(), "main");
        primary.configure(&format!("{NO_FSYNC}\nwal_keep_size = 1GB"));
        primary.start();
        let mut standby = primary.standby(base.path(), "standby");
        standby.start();
        let section = format!("[postgres_dump.main]\nconnection = '{}'", standby.connection());
        cluster.add_dump_agent("db1", &section);
        cluster.apply(&format!(
            "kind: Source\nname: {SOURCE}\npostgres_dump: {{exclude_databases: [postgres]}}\n"
        ));
        Self {
            cluster,
            standby,
            primary,
            _base: base,
        }
    }

    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn write(&mut self, round: usize, mishap: Option<Mishap>) -> Self::State {
        let primary = &self.primary;
        self.standby.execute("SELECT pg_wal_replay_resume()");
        for name in DATABASES {
            if !self.has_database(name) {
                primary.execute(&format!("CREATE DATABASE {name}"));
            }
            primary.execute(&format!("ALTER DATABASE {name} ALLOW_CONNECTIONS true"));
            primary.query_in(name, &new_tables(round, mishap == Some(Mishap::UnloggedTable)));
        }
        if mishap == Some(Mishap::DroppedDatabase) {
            primary.execute("DROP DATABASE shop");
        }
        if mishap == Some(Mishap::PausedStandby) {
            self.standby.wait_for_replay_of(primary);
            self.standby.execute("SELECT pg_wal_replay_pause()");
            primary.query_in("shop", "INSERT INTO orders VALUES (0)");
        }
        let state = DATABASES.map(|name| self.has_database(name).then(|| primary.query_in(name, ALL_ROWS)));
        if mishap == Some(Mishap::ClosedDatabase) {
            primary.execute("ALTER DATABASE attic ALLOW_CONNECTIONS false");
        }
        if mishap != Some(Mishap::PausedStandby) {
            self.standby.wait_for_replay_of(primary);
        }
        state
    }

    fn read(&self, dir: &Path) -> Self::State {
        DATABASES.map(|name| {
            let archive = dir.join(format!("postgres-dump/{name}.dump"));
            archive
                .exists()
                .then(|| self.primary.query_archive(&archive, ALL_ROWS))
        })
    }
}
