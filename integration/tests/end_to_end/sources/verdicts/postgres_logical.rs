//! The verdicts for the continuous dump of a managed PostgreSQL server.

use super::{Effect, Subject, postgres::ALL_ROWS, state_of};
use crate::postgres::continuous::{Protected, SOURCE};
use holdfast_integration::{
    harness::{Cluster, managed::DATABASE},
    wait,
};
use std::path::Path;

/// The table `log` has no key, and is too large to be copied on its own.
const SCHEMA: &str = "CREATE TABLE orders (id serial PRIMARY KEY, round int); \
    CREATE TABLE log AS SELECT id, repeat('x', 1000) AS line FROM generate_series(1, 1500) id; ANALYZE log";

#[test]
fn success_means_every_commit() {
    super::run::<Logical>();
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mishap {
    DeletionWithoutKey,
}

struct Logical(Protected);

impl Subject for Logical {
    type State = String;
    type Mishap = Mishap;

    const SOURCE: &str = SOURCE;
    const MISHAPS: &[(Mishap, Effect)] = &[(Mishap::DeletionWithoutKey, Effect::Gap)];
    const HAS_JOURNAL: bool = true;

    fn start() -> Self {
        Self(Protected::start(SCHEMA))
    }

    fn cluster(&self) -> &Cluster {
        &self.0.cluster
    }

    fn write(&mut self, round: usize, _: Option<Mishap>) -> String {
        self.0
            .db
            .sql(&format!("INSERT INTO orders (round) VALUES ({round})"));
        self.0.db.query_in(DATABASE, ALL_ROWS)
    }

    fn write_to_journal(&mut self, mishap: Option<Mishap>) -> String {
        let db = &self.0.db;
        db.sql(match mishap {
            None => "INSERT INTO orders DEFAULT VALUES",
            Some(Mishap::DeletionWithoutKey) => "DELETE FROM log WHERE id = (SELECT min(id) FROM log)",
        });
        self.0.wait_protected();
        wait::until("the agent's report", || {
            ((state_of(&self.0.cluster, SOURCE) == "at-risk") == mishap.is_some()).then_some(())
        });
        db.query_in(DATABASE, ALL_ROWS)
    }

    fn read(&self, dir: &Path) -> String {
        self.0
            .db
            .query_archive(&dir.join(format!("postgres-dump/{DATABASE}.dump")), ALL_ROWS)
    }
}
