//! The twin test on a managed server: the backups are a dump and a logical stream, and no superuser runs the undo.

use super::{Stage, check_histories};
use crate::postgres::continuous::{ALLOW_UNDO, Protected, options};
use holdfast_integration::harness::{
    Cluster, Output, Server,
    managed::{Flavor, Managed},
};
use std::path::PathBuf;

const SETTINGS: &str = "autovacuum = off\nshared_buffers = 16MB";

struct Servers {
    protected: Protected,
    twin: Managed,
}

#[test]
fn undo_restores_the_twin_without_a_superuser() {
    check_histories::<Servers>("managed");
}

impl Stage for Servers {
    fn protect(setup: &str) -> (Self, String) {
        let start = || {
            let server = Managed::new(Flavor::Rds, 15, SETTINGS);
            server.execute(ALLOW_UNDO);
            server.sql(setup);
            server
        };
        let twin = start();
        let live = start();
        let since = live.now();
        let protected = Protected::on(Cluster::start_with(options(&live)), live, "");
        (Self { protected, twin }, since)
    }

    fn cluster(&self) -> &Cluster {
        &self.protected.cluster
    }

    fn live(&self) -> &Server {
        &self.protected.db
    }

    fn twin(&self) -> &Server {
        &self.twin
    }

    fn script_file(&self) -> PathBuf {
        self.twin.dir().join("script.sql")
    }

    fn undo(&self, event: &str, arguments: &[&str]) -> Output {
        self.protected.undo(event, arguments)
    }

    fn wait_stored(&self) {
        self.protected.wait_protected();
    }

    /// The stream shows a schema change at the next check, and all drops between two checks are undone together.
    fn end_incident(&self, schema: &str) {
        self.protected.db.sql(&format!("CREATE SCHEMA after_{schema}"));
        self.wait_stored();
    }
}
