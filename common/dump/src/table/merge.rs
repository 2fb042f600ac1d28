//! The statements that move the restored rows from a temporary table into an existing table.

use super::description::{Column, Table, Trigger};
use crate::sql::{identifier, list, literal, quoted};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The temporary table that holds the rows of the backup.
pub(super) const ROWS: &str = "pg_temp.holdfast_rows";
/// Sets the variable `written` to the number of rows of the last statement.
pub(super) const COUNT: &str = "\\set written :ROW_COUNT\n";

/// How to treat the triggers of an existing table. Either choice can be wrong for an application, so there is no default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Triggers {
    /// They fire for the rows that are written.
    Fire,
    /// They are disabled within the restore's transaction.
    Disable,
}

pub(super) struct Merge<'m> {
    /// The quoted name of the table.
    pub name: String,
    pub table: &'m Table,
    pub columns: &'m [&'m Column],
    pub replace: bool,
}

impl Merge<'_> {
    fn triggers(&self) -> impl Iterator<Item = &Trigger> {
        let all = self.table.triggers.iter();
        all.filter(|trigger| trigger.on_insert || (self.replace && trigger.on_update))
    }

    /// The names of the triggers that the merge could fire, if there are any.
    pub fn trigger_names(&self) -> Option<String> {
        let names: BTreeSet<_> = self.triggers().map(|trigger| &trigger.name).collect();
        (!names.is_empty()).then(|| list(names.iter().map(|name| format!("{name:?}"))))
    }

    /// A script that also sets the variable `written`.
    pub fn script(&self, triggers: Option<Triggers>) -> String {
        match triggers.filter(|_| self.triggers().next().is_some()) {
            None => self.upsert(),
            Some(Triggers::Fire) => self.with_triggers(),
            // A table cannot be altered while it has deferred checks.
            Some(Triggers::Disable) => format!(
                "SET CONSTRAINTS ALL IMMEDIATE;\n{}{}{}",
                self.switch_triggers(false),
                self.upsert(),
                self.switch_triggers(true)
            ),
        }
    }

    /// Unlike `session_replication_role`, this needs no superuser and keeps foreign keys checked.
    fn switch_triggers(&self, enable: bool) -> String {
        let statement = |trigger: &Trigger| {
            let action = match (enable, trigger.is_always) {
                (false, _) => "DISABLE",
                (true, false) => "ENABLE",
                (true, true) => "ENABLE ALWAYS",
            };
            let (table, name) = (quoted(&trigger.schema, &trigger.table), identifier(&trigger.name));
            format!("ALTER TABLE ONLY {table} {action} TRIGGER {name};\n")
        };
        self.triggers().map(statement).collect()
    }

    fn insert(&self) -> String {
        let columns = list(self.columns.iter().map(|column| identifier(&column.name)));
        format!(
            "INSERT INTO {} ({columns}) OVERRIDING SYSTEM VALUE SELECT {columns} FROM {ROWS} r",
            self.name
        )
    }

    /// The assignments that overwrite a row with the row `from`, if rows are replaced.
    fn assignments(&self, from: &str) -> Option<String> {
        let is_fixed = |name: &String| {
            self.table.key.contains(name)
                || (self.table.columns.iter()).any(|column| column.name == *name && column.is_always_identity)
        };
        let updated = (self.columns.iter()).filter(|column| self.replace && !is_fixed(&column.name));
        let assignments = list(updated.map(|column| format!("{0} = {from}.{0}", identifier(&column.name))));
        (!assignments.is_empty()).then_some(assignments)
    }

    fn upsert(&self) -> String {
        if self.table.key.is_empty() {
            return format!("{};\n{COUNT}", self.insert());
        }
        let key = list(self.table.key.iter().map(|name| identifier(name)));
        let action =
            (self.assignments("excluded")).map_or("NOTHING".into(), |set| format!("UPDATE SET {set}"));
        format!("{} ON CONFLICT ({key}) DO {action};\n{COUNT}", self.insert())
    }

    /// `ON CONFLICT` would fire `BEFORE INSERT` triggers even for rows that exist.
    fn with_triggers(&self) -> String {
        let only = if self.table.kind == 'p' { "" } else { "ONLY" };
        let (table, insert) = (format!("{only} {} t", self.name), self.insert());
        let (script, is_incomplete) = if self.table.key.is_empty() {
            (
                format!("{insert};\n{COUNT}"),
                format!("(SELECT count(*) FROM {table}) < (SELECT count(*) FROM {ROWS})"),
            )
        } else {
            let parts = self
                .table
                .key
                .iter()
                .map(|name| format!("t.{0} = r.{0}", identifier(name)));
            let same_key = parts.collect::<Vec<_>>().join(" AND ");
            let is_missing = format!("NOT EXISTS (SELECT FROM {table} WHERE {same_key})");
            let update = self.assignments("r").map_or("\\set written 0\n".into(), |set| {
                format!("UPDATE {table} SET {set} FROM {ROWS} r WHERE {same_key};\n{COUNT}")
            });
            (
                format!(
                    "{update}{insert} WHERE {is_missing};\nSELECT :written + :ROW_COUNT AS written \\gset\n"
                ),
                format!("EXISTS (SELECT FROM {ROWS} r WHERE {is_missing})"),
            )
        };
        let check = format!(
            "BEGIN IF {is_incomplete} THEN RAISE 'a trigger discarded a restored row or changed its key, \
             so no rows were restored; use --triggers disable'; END IF; END"
        );
        format!(
            "{script}SET CONSTRAINTS ALL IMMEDIATE;\nDO {};\n",
            literal(&check)
        )
    }
}
