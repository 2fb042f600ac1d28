//! The schema changes and faults of the property test. Each has a beginning and an end, with other changes in between.

use super::{AGENT, Trial, workload};
use holdfast_integration::{harness::managed::Flavor, wait};
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Disturbance {
    Ddl,
    ChangeWithoutKey,
    /// A table is dropped directly after a change to it, in half of the cases while the agent is down.
    Drop,
    KillAgent,
    KillLeader,
    KillServer,
    /// Somebody else consumes changes from the slot while the agent is down.
    AdvanceSlot,
    CutConnection,
}

/// The order of the disturbances. The two short runs together cover the first six.
pub(super) const CYCLE: [Disturbance; 11] = {
    use Disturbance::*;
    [
        KillAgent,
        KillServer,
        Ddl,
        KillLeader,
        Drop,
        ChangeWithoutKey,
        Ddl,
        AdvanceSlot,
        Ddl,
        CutConnection,
        Ddl,
    ]
};

/// The statements at the beginning and at the end of a schema change. `@` stands for a unique number. Many pairs restore
/// the schema, but change rows without a trace in the stream.
const DDL: [(&str, &str); 16] = [
    (
        "GRANT SELECT ON evolving TO master",
        "REVOKE SELECT ON evolving FROM master",
    ),
    (
        "CREATE FUNCTION f@() RETURNS int LANGUAGE sql AS 'SELECT @'",
        "ALTER TABLE evolving ADD CHECK (id > -@ - 1)",
    ),
    (
        "CREATE TABLE part@ PARTITION OF readings FOR VALUES IN (100 + @)",
        "INSERT INTO readings VALUES (100 + @, 0, 'new')",
    ),
    (
        "CREATE TABLE new@ AS TABLE seats; ALTER TABLE new@ RENAME TO swap@",
        "ALTER TABLE swap@ RENAME TO new@",
    ),
    (
        "ALTER TABLE evolving ADD c@ float8 DEFAULT random()",
        "UPDATE evolving SET c@ = 1 WHERE id = 1",
    ),
    (
        "ALTER TABLE evolving ADD c@ int DEFAULT 7",
        "ALTER TABLE evolving DROP c@",
    ),
    ("ALTER TABLE evolving ALTER a TYPE bigint USING a + 100", ""),
    (
        "ALTER TABLE evolving ALTER b TYPE numeric USING b + 0.7",
        "ALTER TABLE evolving ALTER b TYPE bigint",
    ),
    ("ALTER TABLE evolving DROP b, ADD b bigint", ""),
    (
        "ALTER TABLE evolving RENAME a TO x; ALTER TABLE evolving RENAME b TO a; ALTER TABLE evolving RENAME x TO b",
        "",
    ),
    (
        // Without `setval`, PostgreSQL 18 does not log the sequence's next values, and repeats them after a crash.
        "ALTER TABLE evolving SET UNLOGGED; UPDATE evolving SET a = a + 1; ALTER TABLE evolving SET LOGGED;
        SELECT setval('evolving_id_seq', nextval('evolving_id_seq'))",
        "",
    ),
    ("CREATE TABLE new@ AS TABLE seats", "DROP TABLE new@"),
    (
        "CREATE TABLE new@ (id int PRIMARY KEY)",
        "INSERT INTO new@ VALUES (1)",
    ),
    ("CREATE INDEX CONCURRENTLY index@ ON evolving (a)", ""),
    (
        "ALTER TYPE mood RENAME VALUE 'sad' TO 'sad@'",
        "ALTER TYPE mood RENAME VALUE 'sad@' TO 'sad'",
    ),
    (
        "CREATE TABLE part@ (LIKE readings); INSERT INTO part@ VALUES (100 + @, 0, 'attached');
         ALTER TABLE readings ATTACH PARTITION part@ FOR VALUES IN (100 + @)",
        "ALTER TABLE readings DETACH PARTITION part@",
    ),
];

impl Trial {
    /// Begins the disturbance, calls `meanwhile`, and ends it.
    pub(super) fn disturb(&mut self, disturbance: Disturbance, meanwhile: impl FnOnce(&mut Self)) {
        match disturbance {
            Disturbance::Ddl => {
                let (first, second) = DDL[self.rng.index(DDL.len())];
                let number = self.points.len().to_string();
                self.history.push(first.into());
                self.world.db.sql(&first.replace('@', &number));
                meanwhile(self);
                self.world.db.sql(&second.replace('@', &number));
            }
            Disturbance::ChangeWithoutKey => {
                let change = ["UPDATE audit SET total = 1", "DELETE FROM audit"][self.rng.index(2)];
                self.world.db.sql(&format!(
                    "INSERT INTO audit VALUES ('x', 0); {change} WHERE total = 0"
                ));
                meanwhile(self);
            }
            Disturbance::Drop => {
                let (table, is_agent_down) = (format!("doomed{}", self.points.len()), self.rng.chance(0.5));
                self.world.db.sql(&format!(
                    "CREATE TABLE {table} (id serial PRIMARY KEY, value float8 DEFAULT random())"
                ));
                workload::finish_prepared(&self.world.db, &mut self.rng);
                self.world.wait_protected();
                if is_agent_down {
                    self.world.cluster.kill_agent(AGENT);
                }
                let value = self.world.db.sql(&format!(
                    "INSERT INTO {table} DEFAULT VALUES RETURNING value::numeric"
                ));
                self.world.db.sql(&format!("DROP TABLE {table}"));
                meanwhile(self);
                if is_agent_down {
                    self.world.cluster.start_agent(AGENT, None);
                }
                // A temporary slot ends with the agent's session.
                if !is_agent_down || self.flavor == Flavor::Rds {
                    self.drops.push((table, value));
                }
            }
            Disturbance::KillAgent | Disturbance::AdvanceSlot => {
                self.send_transaction();
                self.world.cluster.kill_agent(AGENT);
                meanwhile(self);
                if disturbance == Disturbance::AdvanceSlot {
                    self.advance_slot();
                }
                self.world.cluster.start_agent(AGENT, None);
            }
            Disturbance::KillLeader => {
                let leader = self.world.cluster.wait_in_sync();
                self.send_transaction();
                self.members.process(&leader).kill();
                meanwhile(self);
                self.members.start(&self.world.cluster, &leader);
                self.world.cluster.wait_in_sync();
            }
            Disturbance::KillServer => {
                self.send_transaction();
                self.world.db.kill();
                self.world.db.start();
                self.load = workload::start_load(&self.world.db);
                meanwhile(self);
            }
            Disturbance::CutConnection => {
                self.send_transaction();
                self.world
                    .db
                    .execute("SELECT pg_terminate_backend(pid) FROM pg_stat_replication");
                meanwhile(self);
            }
        }
    }

    /// Commits a transaction, and returns at a random moment of its transfer.
    fn send_transaction(&mut self) {
        workload::write_bulk(&self.world.db, 1000);
        wait::pause_for(Duration::from_millis(self.rng.below(150)));
    }

    /// Skips the changes in a permanent slot. A temporary one has ended with the agent's session.
    fn advance_slot(&self) {
        let db = &self.world.db;
        wait::until("the server to release the slot", || {
            (db.number("SELECT count(*) FROM pg_replication_slots WHERE active") == 0).then_some(())
        });
        db.query_in(
            super::DATABASE,
            "SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) FROM pg_replication_slots WHERE NOT temporary",
        );
    }
}
