//! A server with base backups and archived WAL, and its twin.

use super::{DATABASE, Shop, Stage};
use holdfast_integration::harness::{Cluster, Output, Server};
use std::path::{Path, PathBuf};

const SETTINGS: &str = "max_prepared_transactions = 1\nautovacuum = off\nshared_buffers = 16MB";
const ROLES: &str = "CREATE ROLE reader; CREATE ROLE keeper";

/// The server that has the accidents, and one that does not.
pub(super) struct Servers {
    // Declared before `shop`, so that it exits before its files are removed.
    pub(super) twin: Server,
    pub(super) shop: Shop,
    major: u32,
}

impl Servers {
    pub(super) fn start(major: u32) -> Self {
        let shop = Shop::start_version(major, SETTINGS, ROLES);
        // Every database makes each recovery slower.
        shop.world
            .server
            .execute("ALTER DATABASE template1 IS_TEMPLATE false");
        shop.world.server.execute("DROP DATABASE template1");
        let programs = shop
            .world
            .server
            .query("SELECT setting FROM pg_config WHERE name = 'BINDIR'");
        let mut twin = Server::init_with(shop.world.base.path(), "twin", Path::new(&programs), &[]);
        twin.configure(&format!("{SETTINGS}\nfsync = off"));
        twin.start();
        twin.execute(ROLES);
        Self { twin, shop, major }
    }

    /// Creates the database again on both servers, takes a backup, and returns the time.
    pub(super) fn reset(&self, setup: &str) -> String {
        // The default strategy writes the whole template to the WAL.
        let strategy = if self.major >= 15 {
            "STRATEGY file_copy"
        } else {
            ""
        };
        let mut script = format!(
            "DROP DATABASE IF EXISTS {DATABASE} WITH (FORCE);\nCREATE DATABASE {DATABASE} TEMPLATE template0 {strategy};\n\\c {DATABASE}\n"
        );
        script += setup;
        self.run(self.live(), "postgres", &script);
        self.run(&self.twin, "postgres", &script);
        self.shop.backup();
        self.live().query("SELECT to_json(now()) #>> '{}'")
    }
}

impl Stage for Servers {
    fn protect(setup: &str) -> (Self, String) {
        let servers = Self::start(15);
        let since = servers.reset(setup);
        (servers, since)
    }

    fn cluster(&self) -> &Cluster {
        &self.shop.world.cluster
    }

    fn live(&self) -> &Server {
        &self.shop.world.server
    }

    fn twin(&self) -> &Server {
        &self.twin
    }

    fn script_file(&self) -> PathBuf {
        self.shop.world.path("script.sql")
    }

    fn undo(&self, event: &str, options: &[&str]) -> Output {
        self.shop.undo(event, options)
    }

    fn wait_stored(&self) {
        self.shop.world.archive_all();
    }

    fn end_incident(&self, schema: &str) {
        self.shop.sql(&format!("CREATE SCHEMA after_{schema}"));
    }
}
