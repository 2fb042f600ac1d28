//! Brings back the tables, columns and other objects that an incident dropped.
//!
//! An object is *lost* if it existed before the incident and not after it. A table that the incident dropped and
//! created again is treated as the same table, which may have lost columns, constraints and grants.

mod archive;
mod constraints;
mod object;
mod plan;
mod renames;
mod state;

pub(super) use constraints::Stages;
pub(super) use object::is_widening;
pub use renames::{RenamedState, Renames};
pub(super) use state::State;

use super::columns::is_named;
use crate::{
    Client, DumpError, Result, side_effects,
    sql::{list, literal},
};
use object::{Key, Object};
use plan::{DETAILS, Phase, Plan, STRUCTURAL, Step, VIEW_DATA};
use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    time::Duration,
};

/// Selects the objects that `Script::after_rows` could not recreate, because of later rows or objects.
pub(super) const CONFLICTS: &str =
    "SELECT name, reason, statement FROM pg_temp.holdfast_steps WHERE NOT is_done ORDER BY number";

const STEPS: &str = include_str!("schema/steps.sql");
/// Maximum number of objects that one note names.
const NAMES_MAX: usize = 10;
/// How the definitions of an ordinary table and of an unlogged one start.
const LOGGED_TABLE: &str = "rp";
const UNLOGGED_TABLE: &str = "ru";

/// What an incident changed in the schema.
pub(super) struct Lost {
    before: State,
    after: State,
    /// The names of the skipped tables, in SQL syntax.
    skip_tables: Vec<String>,
    /// The skipped tables, and the objects that cannot be restored without them.
    skipped: HashSet<Key>,
    /// The table and the name of each column whose type the incident changed. It keeps the new type.
    retyped: Vec<(String, String)>,
    /// The later renames that both states include.
    renames: Renames,
}

/// Input for `psql` inside the undo's transaction. Both scripts are empty if there is nothing to do.
#[derive(Default)]
pub(super) struct Script {
    /// Creates tables and columns, and the keys that the current rows allow.
    pub before_rows: Vec<u8>,
    /// Creates everything else.
    pub after_rows: Vec<u8>,
    /// The objects that are recreated, named as in `CONFLICTS`.
    pub objects: Vec<String>,
    /// The materialized views that are refreshed, in SQL syntax.
    pub refreshed: Vec<String>,
    /// Warnings that publications would send the rows of recreated tables again.
    pub published: Vec<String>,
    /// The statements of `before_rows` that add columns. It is empty if any of them may rewrite its table.
    pub columns: Vec<String>,
    /// The constraints and indexes of existing tables that can also be created without blocking readers.
    pub stages: Vec<Stages>,
    /// The existing tables that the statements lock.
    pub locks: BTreeSet<(Lock, String)>,
    /// The objects that the incident created or extended and that stay, and those that it dropped and that are skipped.
    pub remnants: Vec<String>,
    pub notes: Vec<String>,
}

/// A lock on a table, until the end of the transaction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lock {
    /// It blocks all access, for adding a column.
    Column,
    /// It blocks all access.
    Access,
    /// It blocks writes.
    Writes,
}

impl Lost {
    /// Compares the states around an incident. Fails if it renamed an object, or altered a table or a column in a way
    /// that cannot be undone.
    pub fn between(before: State, after: State, skip_tables: &[String]) -> Result<Self> {
        let (mut skipped, new_keys) = (HashSet::new(), plan::identities(&after));
        let mut retyped = Vec::new();
        let is_skipped = |table: &String| {
            (skip_tables.iter())
                .any(|name| name == table || table.strip_prefix("public.") == Some(name.as_str()))
        };
        // The objects whose dependents are skipped too.
        let mut roots = HashSet::<&Key>::new();
        for object in &before.objects {
            let (key, later) = (&object.key, after.get(&object.key));
            let is_skipped_table = object.table.as_ref().is_some_and(is_skipped);
            if is_skipped_table || object.needs.iter().any(|need| roots.contains(need)) {
                skipped.insert(key.clone());
                if is_skipped_table || later.is_none() {
                    roots.insert(key);
                }
                continue;
            }
            let new_key = (object.identity).and_then(|identity| new_keys.get(&(key.kind.as_str(), identity)));
            let change = match new_key {
                Some(&new_key) if new_key != key => format!("renamed {key} to {new_key}"),
                _ if !key.is_any(&STRUCTURAL) => continue,
                _ => match later.filter(|later| !later.equals(object) && !object.is_extended_by(later)) {
                    None => continue,
                    Some(later) if key.kind == "COLUMN" => {
                        if !object.is_generated()
                            && !later.is_generated()
                            && let Some((table, name)) = table_of(&before, object).zip(object.member_name())
                        {
                            retyped.push((table.clone(), name.to_owned()));
                            skipped.insert(key.clone());
                            continue;
                        }
                        format!("changed {key} from {} to {}", object.definition, later.definition)
                    }
                    Some(_) => format!("changed the partitioning, the parents or the persistence of {key}"),
                },
            };
            let table = table_of(&before, object).map_or_else(String::new, |table| format!("{table}: "));
            let message = format!("{table}the incident {change}, which cannot be undone");
            return Err(DumpError::unsupported(message));
        }
        Ok(Self {
            before,
            after,
            skip_tables: skip_tables.to_vec(),
            skipped,
            retyped,
            renames: Renames::default(),
        })
    }

    /// Fails unless `converted` names every column whose type the incident changed.
    pub fn check_conversions(&self, converted: &[String]) -> Result<()> {
        let is_decided =
            |(table, name): &&(String, String)| converted.iter().any(|given| is_named(given, table, name));
        let undecided = self.retyped.iter().filter(|column| !is_decided(column));
        let names = Vec::from_iter(undecided.map(|(table, name)| format!("{table}.{name}")));
        if names.is_empty() {
            return Ok(());
        }
        let message = format!(
            "the incident changed the type of {}; the undo can keep the new type, and cast the earlier values to it",
            names.join(", ")
        );
        let arguments = names.into_iter().flat_map(|name| ["--convert".to_owned(), name]);
        Err(DumpError::undecided(message, arguments.collect()))
    }

    /// As [`State::adopt_identities`].
    pub fn adopt_identities(&mut self, oids: &BTreeMap<u32, u32>) {
        self.before.adopt_identities(oids);
        self.after.adopt_identities(oids);
    }

    /// The ordinary tables that were dropped or lost a column, in SQL syntax. All their old rows are needed.
    pub fn tables(&self) -> Vec<String> {
        let lost = self
            .lost()
            .filter(|object| object.key.is_any(&STRUCTURAL) && !self.skipped.contains(&object.key));
        let tables = lost.filter_map(|object| {
            if object.is_part {
                self.before.get(object.needs.first()?)
            } else {
                Some(object)
            }
        });
        let names: BTreeSet<_> = tables
            .filter(|table| table.definition.starts_with(LOGGED_TABLE))
            .filter_map(|table| table.table.clone())
            .collect();
        names.into_iter().collect()
    }

    /// The statements that restore what the target still lacks. It reads the target's schema, and writes nothing.
    pub fn script(&self, target: &Client, lock_timeout: Duration) -> Result<Script> {
        let live = State::read_within(target, lock_timeout, Some(&self.affected()))
            .map_err(|error| error.context("cannot read the target's schema"))?;
        let plan = Plan::new(&self.before, &self.after, &live, &self.skipped)?;
        let mut script = Script {
            notes: self.notes(&plan, &live),
            remnants: [
                self.created(&live),
                self.omitted(&live),
                self.extended_enums(&live),
            ]
            .concat()
            .iter()
            .map(ToString::to_string)
            .collect(),
            ..Script::default()
        };
        if plan.steps.is_empty() {
            return Ok(script);
        }
        let tables = plan.steps.iter().filter(|step| {
            step.object.table.is_some() && !step.object.definition.starts_with(UNLOGGED_TABLE)
        });
        for schema in tables
            .map(|step| &step.object.key.schema)
            .collect::<BTreeSet<_>>()
        {
            let note = side_effects::of_new_table(target, schema)?;
            if let Some(note) = note.filter(|note| !script.published.contains(note)) {
                script.published.push(note);
            }
        }
        let parents = plan.steps.iter().filter_map(|step| {
            let is_new = step.object.needs.iter().any(|need| live.get(need).is_none());
            let (parent, _) = step
                .statement
                .strip_prefix("ALTER TABLE ONLY ")?
                .split_once(" ATTACH PARTITION ")?;
            (is_new && step.phase == Phase::Partitions).then_some(parent)
        });
        for parent in parents.collect::<BTreeSet<_>>() {
            script
                .published
                .extend(side_effects::of_new_partition(target, parent)?);
        }
        let refreshes = plan
            .steps
            .iter()
            .filter_map(|step| step.statement.strip_prefix("REFRESH MATERIALIZED VIEW "));
        script.refreshed = refreshes
            .map(|name| name.trim_end_matches(';').to_owned())
            .collect();
        let columns = plan.steps.iter().filter(|step| step.object.key.kind == "COLUMN");
        if !columns.clone().any(|step| step.object.may_rewrite()) {
            script.columns = columns.map(|step| step.statement.clone()).collect();
        }
        for object in plan.steps.iter().map(|step| step.object) {
            let lock = match object.key.kind.as_str() {
                "COLUMN" => Lock::Column,
                "INDEX" | "TRIGGER" | "FK CONSTRAINT" => Lock::Writes,
                "DEFAULT" | "NOT NULL" | "CONSTRAINT" | "CHECK CONSTRAINT" | "POLICY" | "ROW SECURITY"
                | "RULE" | "SETTING" | "TABLE ATTACH" => Lock::Access,
                _ => continue,
            };
            let needed = object.needs.iter().filter_map(|need| live.get(need));
            let tables = needed.filter_map(|need| table_of(&live, need));
            script.locks.extend(tables.map(|table| (lock, table.clone())));
            let needed = object.needs.iter().filter_map(|need| live.get(need));
            let mut neighbours = needed.filter(|need| need.key.schema == object.key.schema);
            script
                .stages
                .extend(neighbours.find_map(|table| constraints::stages(object, table)));
        }
        let listed = plan.steps.iter().filter(|step| step.is_listed);
        script.objects = listed.map(|step| step.object.key.to_string()).collect();
        let rows = list(
            plan.steps
                .iter()
                .enumerate()
                .map(|(number, step)| row_of(number, step)),
        );
        script.before_rows =
            format!("{STEPS}INSERT INTO pg_temp.holdfast_steps VALUES {rows};\nCALL pg_temp.holdfast_run_steps(false);\n").into_bytes();
        script.after_rows = b"CALL pg_temp.holdfast_run_steps(true);\n".to_vec();
        Ok(script)
    }

    /// The objects that differ between the states, and those that they need.
    fn affected(&self) -> Vec<&Object> {
        let states = [&self.before, &self.after];
        let is_intact = |key: &&Key| {
            self.before
                .get(key)
                .zip(self.after.get(key))
                .is_some_and(|(old, new)| {
                    old.equals(new) && old.progress <= new.progress && old.identity == new.identity
                })
        };
        let all = states
            .into_iter()
            .flat_map(|state| &state.objects)
            .map(|object| &object.key);
        let (mut pending, mut seen, mut affected) = (
            Vec::from_iter(all.filter(|key| !is_intact(key))),
            HashSet::new(),
            Vec::new(),
        );
        while let Some(key) = pending.pop() {
            if seen.insert(key) {
                for object in states.into_iter().filter_map(|state| state.get(key)) {
                    pending.extend(&object.needs);
                    affected.push(object);
                }
            }
        }
        affected
    }

    fn lost(&self) -> impl Iterator<Item = &Object> {
        (self.before.objects.iter()).filter(|object| self.after.get(&object.key).is_none())
    }

    /// The objects that the incident created, and that the target still has.
    fn created(&self, live: &State) -> Vec<&Key> {
        let is_new = |key: &Key| self.before.get(key).is_none();
        let created = self.after.objects.iter().filter(|object| {
            let key = &object.key;
            is_new(key)
                && !key.is_any(&DETAILS)
                && !object.needs.iter().any(is_new)
                && live.get(key).is_some()
        });
        keys(created)
    }

    /// The enum types to which the incident added values that the target still has.
    fn extended_enums(&self, live: &State) -> Vec<&Key> {
        let extended = self.before.objects.iter().filter(|object| {
            let is_extended = |state: &State| {
                (state.get(&object.key))
                    .is_some_and(|later| !later.equals(object) && object.is_extended_by(later))
            };
            object.key.kind == "TYPE" && is_extended(&self.after) && is_extended(live)
        });
        keys(extended)
    }

    /// The lost objects that are skipped, and that the target lacks.
    fn omitted(&self, live: &State) -> Vec<&Key> {
        let omitted = self.lost().filter(|object| {
            let key = &object.key;
            self.skipped.contains(key)
                && (!object.is_part || key.kind == "COLUMN")
                && !key.is_any(&DETAILS)
                && live.get(key).is_none()
        });
        keys(omitted)
    }

    /// How the result differs from the schema before the incident.
    fn notes(&self, plan: &Plan<'_>, live: &State) -> Vec<String> {
        let widened = self.before.objects.iter().filter(|object| {
            let later = self.after.get(&object.key);
            later.is_some_and(|later| !later.equals(object) && object.is_extended_by(later))
        });
        let planned = |is_wanted: fn(&Object) -> bool| {
            let objects = plan.steps.iter().map(|step| step.object);
            keys(objects.filter(|object| is_wanted(object)))
        };
        let notes = [
            (
                "the incident widened these types, which stay wider",
                keys(widened),
            ),
            (
                "the incident created these objects, which stay",
                self.created(live),
            ),
            (
                "these objects have been redefined since, and stay as they are",
                plan.kept.clone(),
            ),
            (
                "these objects belong to a skipped table or need it, and are not recreated",
                self.omitted(live),
            ),
            (
                "these unlogged tables come back empty, because backups do not contain their rows",
                planned(|object| object.table.is_some() && object.definition.starts_with(UNLOGGED_TABLE)),
            ),
            (
                "these columns come back as the last columns of their tables",
                planned(|object| object.key.kind == "COLUMN"),
            ),
            (
                "these are computed again from the restored tables",
                planned(|object| object.key.kind == VIEW_DATA),
            ),
        ];
        let notes = notes
            .iter()
            .filter(|(_, keys)| !keys.is_empty())
            .map(|(text, keys)| {
                let names = list(keys.iter().take(NAMES_MAX).map(ToString::to_string));
                match keys.len().saturating_sub(NAMES_MAX) {
                    0 => format!("{text}: {names}"),
                    more => format!("{text}: {names} and {more} more"),
                }
            });
        notes.collect()
    }
}

impl Script {
    /// Describes the locks. With `is_online`, the columns are committed before they are filled.
    pub fn lock_notes(&self, is_online: bool) -> Vec<String> {
        let column = if is_online {
            "all access waits for a moment while a column is added, and at the commit; reads and writes continue while it \
             is filled, but updates that set it to NULL or to its default fail"
        } else {
            "all access waits while a column is added and filled"
        };
        let access = if is_online {
            "all access waits for a moment while constraints or settings are added; it waits for the check of a constraint \
             only if that needs the rest of the undo, or if it is a primary key, an exclusion or a key with options"
        } else {
            "all access waits from the recreation of constraints or settings until the commit"
        };
        let texts = [
            (Lock::Column, column),
            (Lock::Access, access),
            (
                Lock::Writes,
                "writes wait from the recreation of indexes, triggers or foreign keys until the commit; if a foreign key \
                 cannot be validated, all access waits for a moment",
            ),
        ];
        let notes = texts.into_iter().filter_map(|(lock, text)| {
            let tables = self.locks.iter().filter(|(other, _)| *other == lock);
            let tables = list(tables.map(|(_, table)| table.clone()));
            (!tables.is_empty()).then(|| format!("locks on {tables}: {text}"))
        });
        notes.collect()
    }
}

/// The note on a materialized view that the incident changed, and that the undo does not refresh.
pub(super) fn stale_view_note(name: &str) -> String {
    format!("the earlier rows of the materialized view {name} are not restored; refresh it")
}

fn keys<'s>(objects: impl Iterator<Item = &'s Object>) -> Vec<&'s Key> {
    objects.map(|object| &object.key).collect()
}

/// The name of the table that an object is, or belongs to.
fn table_of<'s>(state: &'s State, object: &'s Object) -> Option<&'s String> {
    let mut needed = object.needs.iter().filter_map(|need| state.get(need));
    object
        .table
        .as_ref()
        .or_else(|| needed.find_map(|need| need.table.as_ref()))
}

/// A row of the table `holdfast_steps`.
fn row_of(number: usize, step: &Step<'_>) -> String {
    format!(
        "({number}, {}, {}, {}, {})",
        literal(&step.object.key.to_string()),
        literal(&step.statement),
        !matches!(step.phase, Phase::Values | Phase::Late | Phase::Refresh),
        step.is_optional
    )
}
