//! The twin test on a managed server: the backups are a dump and a logical stream, and no superuser runs the undo.

use super::{
    DATABASE, ROLES, Stage,
    case::{Case, Kind},
    check_cases,
};
use crate::postgres::continuous::{ALLOW_UNDO, Protected, SOURCE};
use holdfast_integration::{
    harness::{
        Output, Server,
        managed::{Flavor, Managed, OWNER},
    },
    seed,
};
use serde_json::Value;
use std::path::PathBuf;

const DROP_CASES: &str =
    "SELECT format('DROP SCHEMA %I CASCADE', nspname) FROM pg_namespace WHERE nspname ~ '^case' \\gexec\n";
/// Follows the advice of `protect` for tables without a primary key.
const ADD_IDENTITIES: &str = "SELECT format('ALTER TABLE %s REPLICA IDENTITY FULL', oid::regclass) FROM pg_class c \
    WHERE relkind = 'r' AND oid >= 16384 AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary) \\gexec\n";

struct Servers {
    protected: Protected,
    twin: Managed,
}

#[test]
fn undo_restores_the_twin_without_a_superuser() {
    let (protected, twin) = (Protected::start(""), Managed::new(Flavor::Rds, 15, ""));
    for server in [&protected.db, &twin] {
        server.execute(&format!("{ROLES}; GRANT keeper TO {OWNER}; {ALLOW_UNDO}"));
    }
    check_cases(&Servers { protected, twin }, 15, seed::count(8, 100), adapt);
}

/// The stream does not group drops with other changes, and only a superuser can undo beside a deferrable key.
fn adapt(mut case: Case) -> Option<Case> {
    case.setup = (case.setup.replace("GRANT USAGE ON", "GRANT USAGE, CREATE ON"))
        .replace("UNIQUE (code) DEFERRABLE", "UNIQUE (code)");
    // An update is not undone if the same transaction drops its table.
    let accident = case.history.split("-- other work").next().unwrap();
    let is_named_twice = |tag: &String| accident.lines().filter(|line| line.contains(tag)).count() > 1;
    let updates_dropped_table = case.kind == Kind::DropTable && case.tags.iter().any(is_named_twice);
    (case.kind != Kind::Clean && !updates_dropped_table).then_some(case)
}

impl Stage for Servers {
    fn live(&self) -> &Server {
        &self.protected.db
    }

    fn twin(&self) -> &Server {
        &self.twin
    }

    fn script_file(&self) -> PathBuf {
        self.twin.dir().join("script.sql")
    }

    fn undo(&self, event: &str, options: &[&str]) -> Output {
        self.protected.undo(event, options)
    }

    /// A drop is listed apart from the changes of its transaction.
    fn events_max(&self, kind: Kind) -> usize {
        1 + usize::from(matches!(kind, Kind::TwoUpdates | Kind::DropTable))
    }

    fn cause_accidents(&self, batch: &[Case]) -> (Vec<String>, Vec<Value>) {
        let setup = String::from_iter(batch.iter().map(|case| case.setup.as_str()));
        for server in [self.live(), self.twin()] {
            self.run(
                server,
                DATABASE,
                &format!("{DROP_CASES}SET ROLE {OWNER};\n{setup}{ADD_IDENTITIES}"),
            );
        }
        self.protected.wait_protected();
        let _ = self.protected.cluster.backup(SOURCE).ok();
        let since = self.protected.wait_protected();
        let damaged = batch.iter().enumerate().map(|(index, case)| {
            let state = self.state_after(self.live(), case, &case.history);
            // The drops or the truncations of two cases would otherwise be one incident.
            self.run(
                self.live(),
                DATABASE,
                &format!("CREATE SCHEMA case_gap{index};\n"),
            );
            self.protected.wait_protected();
            state
        });
        (
            damaged.collect(),
            self.protected
                .incidents(&["--since", &since, "--threshold", "10"]),
        )
    }
}
