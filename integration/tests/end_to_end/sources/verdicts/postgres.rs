//! The verdicts for physical PostgreSQL backups with archived WAL.

use super::{Effect, Subject};
use crate::postgres::NO_FSYNC;
use holdfast_integration::harness::{Archiving, Cluster, Server, archiving::SOURCE};
use std::{
    fs,
    os::unix::fs::{FileExt as _, PermissionsExt as _},
    path::Path,
};

/// Returns the rows of all tables of a database.
pub(super) const ALL_ROWS: &str = "SELECT md5(string_agg(query_to_xml(format('TABLE %I ORDER BY 1', tablename), false, false, '')::text, '' \
    ORDER BY tablename)) FROM pg_tables WHERE schemaname = 'public'";

/// Statements that replace the tables of a database. The table `cache` exists only if it is to be unlogged.
pub(super) fn new_tables(round: usize, has_unlogged: bool) -> String {
    let unlogged = match has_unlogged {
        true => "CREATE UNLOGGED TABLE cache AS TABLE orders",
        false => "",
    };
    format!(
        "DROP TABLE IF EXISTS orders, cache; \
         CREATE TABLE orders AS SELECT id, {round} AS round FROM generate_series(1, 500) id; {unlogged}"
    )
}

#[test]
fn success_means_a_complete_cluster() {
    super::run::<Physical>();
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mishap {
    UnloggedTable,
    DamagedPage,
}

struct Physical(Archiving);

impl Subject for Physical {
    type State = String;
    type Mishap = Mishap;

    const SOURCE: &str = SOURCE;
    const MISHAPS: &[(Mishap, Effect)] = &[
        (Mishap::UnloggedTable, Effect::Gap),
        (Mishap::DamagedPage, Effect::Unusable),
    ];
    const HAS_JOURNAL: bool = true;

    fn start() -> Self {
        let cluster = Cluster::start();
        // The database's account must be able to reach the restored directories.
        fs::set_permissions(cluster.dir(), fs::Permissions::from_mode(0o711)).unwrap();
        fs::create_dir_all(cluster.dir().join("agent-restores")).unwrap();
        let base = Server::base();
        let server = Server::init_small(base.path(), "main");
        let settings = format!("{NO_FSYNC}\nautovacuum = off");
        let mut world = Archiving::start_on(cluster, base, server, &settings, "");
        world.reconfigure(|text| text.replace("omit_unlogged = true", ""));
        world.server.execute("CREATE TABLE later (id serial)");
        Self(world)
    }

    fn cluster(&self) -> &Cluster {
        &self.0.cluster
    }

    fn write(&mut self, round: usize, mishap: Option<Mishap>) -> String {
        let server = &self.0.server;
        server.execute(&new_tables(round, mishap == Some(Mishap::UnloggedTable)));
        if mishap == Some(Mishap::DamagedPage) {
            // The server retains the intact page in memory, and has no reason to write it again.
            server.execute("VACUUM FREEZE orders");
            server.execute("CHECKPOINT");
            let path = server
                .data()
                .join(server.query("SELECT pg_relation_filepath('orders')"));
            let file = fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(b"damage", 5000).unwrap();
        }
        server.query(ALL_ROWS)
    }

    fn write_to_journal(&mut self, _: Option<Mishap>) -> String {
        self.0.server.execute("INSERT INTO later DEFAULT VALUES");
        self.0.archive_all();
        self.0.server.query(ALL_ROWS)
    }

    fn read(&self, dir: &Path) -> String {
        let mut copy = Server::at(dir, &self.0.path("copy.socket"));
        // A plan does not isolate the copy.
        copy.set_option("archive_mode=off");
        copy.start();
        let rows = copy.query(ALL_ROWS);
        copy.stop_with("immediate");
        rows
    }
}
