//! The source contract for PostgreSQL dumps.

use super::Fixture;
use crate::postgres::dump::{SOURCE, back_up_blocked};
use holdfast_integration::harness::{Cluster, Output, Server};
use std::path::Path;

const DIGEST: &str = "SELECT md5(string_agg(value, '' ORDER BY id)) FROM data";

#[test]
fn postgres_dumps_meet_the_contract() {
    super::run::<Dump>();
}

struct Dump {
    server: Server,
    _base: tempfile::TempDir,
}

impl Fixture for Dump {
    const SOURCE: &str = SOURCE;

    fn start(cluster: &mut Cluster) -> Self {
        let base = Server::base();
        let mut server = Server::init(base.path(), "main");
        server.start();
        server.execute("CREATE TABLE data (id serial, value text)");
        let connection = server.connection();
        cluster.add_dump_agent(
            "db1",
            &format!("[postgres_dump.main]\nconnection = '{connection}'"),
        );
        Self { server, _base: base }
    }

    fn settings(&self) -> String {
        "postgres_dump: {databases: [postgres]}".into()
    }

    fn change(&mut self) -> String {
        self.server.query(&format!(
            "INSERT INTO data (value) SELECT string_agg(md5(random()::text), '') FROM generate_series(1, 70000); {DIGEST}"
        ))
    }

    fn back_up_truncated(&self, cluster: &Cluster) -> Output {
        back_up_blocked(cluster, &self.server, "postgres", "data", |pid| {
            self.server
                .execute(&format!("SELECT pg_terminate_backend({pid})"));
        })
    }

    fn digest_of(&self, dir: &Path) -> String {
        self.server
            .query_archive(&dir.join("postgres-dump/postgres.dump"), DIGEST)
    }
}
