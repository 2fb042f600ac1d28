//! Decides which statements bring an object back, from its versions before an incident, after it, and on the target.

use super::{
    object::{Key, Object, Privileges},
    state::State,
};
use crate::{DumpError, Result};
use std::collections::{HashMap, HashSet};

/// The kinds that the rows depend on. Their definitions must be the same in all states.
pub(super) const STRUCTURAL: [&str; 2] = ["TABLE", "COLUMN"];
/// The kind that refreshes a materialized view.
pub(super) const VIEW_DATA: &str = "MATERIALIZED VIEW DATA";
/// The kinds that only describe another object.
pub(super) const DETAILS: [&str; 10] = [
    "PRIVILEGES",
    "ACL",
    "COMMENT",
    "SETTING",
    "SEQUENCE SET",
    "SEQUENCE OWNED BY",
    "SERIAL VALUES",
    "INDEX ATTACH",
    VIEW_DATA,
    "SECURITY LABEL",
];
/// The parts that `CREATE TABLE` includes.
const INLINE: [&str; 6] = [
    "COLUMN",
    "DEFAULT",
    "SERIAL VALUES",
    "NOT NULL",
    "CHECK CONSTRAINT",
    "SETTING",
];
/// The kinds that need a key, but not its name, because PostgreSQL finds it by its columns.
const KEY_USERS: [&str; 4] = ["FK CONSTRAINT", "VIEW", "MATERIALIZED VIEW", "RULE"];

/// When a statement runs. All phases but `Values`, `Late` and `Refresh` are tried before the rows are restored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Definitions,
    /// Fills a serial column in the rows that were inserted while it was missing.
    Values,
    Keys,
    /// Follows `Keys`, because attaching a partition would otherwise create its indexes under new names.
    Partitions,
    References,
    Late,
    Refresh,
}

/// The statements for one object.
pub(super) struct Step<'s> {
    pub object: &'s Object,
    pub statement: String,
    pub phase: Phase,
    /// Whether a failure is a conflict instead of an error.
    pub is_optional: bool,
    /// Whether the preview lists it. Details of recreated objects are implied.
    pub is_listed: bool,
}

/// The statements that undo an incident's changes of the schema.
pub(super) struct Plan<'s> {
    pub steps: Vec<Step<'s>>,
    /// The objects that were changed again after the incident, and stay as they are.
    pub kept: Vec<&'s Key>,
}

impl<'s> Plan<'s> {
    /// Compares the states. Objects in `skipped` are left alone.
    pub fn new(before: &'s State, after: &State, live: &State, skipped: &HashSet<Key>) -> Result<Self> {
        let mut plan = Self {
            steps: Vec::new(),
            kept: Vec::new(),
        };
        let live_keys = identities(live);
        // The phase of each planned object, and whether it is optional.
        let mut planned = HashMap::<&Key, (Phase, bool)>::new();
        'objects: for object in before
            .objects
            .iter()
            .filter(|object| !skipped.contains(&object.key))
        {
            let key = &object.key;
            let is_created = |need: &Key| planned.contains_key(need) && live.get(need).is_none();
            let has_new_parent = object.needs.iter().any(is_created);
            if object.is_part && has_new_parent && key.is_any(&INLINE) {
                continue;
            }
            // An object that was dropped together with its parent is needed, even if the incident did not change it.
            let later = after
                .get(key)
                .filter(|_| !has_new_parent || live.get(key).is_some());
            let Some(statement) = plan.statement(object, later, live)? else {
                continue;
            };
            for need in object.needs.iter().filter(|need| !planned.contains_key(*need)) {
                if key.is_any(&KEY_USERS) && need.is_any(&["CONSTRAINT", "INDEX"]) {
                    continue;
                }
                let identity = after.get(need).and_then(|object| object.identity);
                let change =
                    match identity.and_then(|identity| live_keys.get(&(need.kind.as_str(), identity))) {
                        Some(&now) if now != need => format!("renamed to {now}; rename it back first"),
                        _ if live.get(need).is_some() => continue,
                        _ if key.is_any(&DETAILS) => continue 'objects,
                        _ if identity.is_none() => "dropped or renamed".into(),
                        _ => "dropped".into(),
                    };
                let message = format!("{key} needs {need}, which has since been {change}");
                return Err(DumpError::conflict(message));
            }
            let (mut phase, mut is_optional) = phase_of(object, has_new_parent);
            for &(needed, may_fail) in object.needs.iter().filter_map(|need| planned.get(need)) {
                phase = phase.max(needed);
                // A table without one of its policies could expose rows.
                is_optional |= may_fail && key.kind != "POLICY";
            }
            planned.insert(key, (phase, is_optional));
            plan.steps.push(Step {
                object,
                statement,
                phase,
                is_optional,
                is_listed: !(has_new_parent && key.is_any(&DETAILS)),
            });
        }
        // A view that was refreshed after the incident holds its data. If nothing else is lost, the undo may have
        // refreshed it, and is being repeated.
        if plan
            .steps
            .iter()
            .all(|step| plan.kept.contains(&&step.object.key))
        {
            plan.steps.clear();
        }
        plan.kept.retain(|key| key.kind != VIEW_DATA);
        plan.steps.sort_by_key(|step| step.phase);
        Ok(plan)
    }

    /// The statement that restores `object` on the target, if one is needed.
    fn statement(
        &mut self,
        object: &'s Object,
        after: Option<&Object>,
        target: &State,
    ) -> Result<Option<String>> {
        let (key, live) = (&object.key, target.get(&object.key));
        if object.progress.is_some() {
            // The definition is the sequence's file, which a restart replaces.
            let was_reset =
                after.is_none_or(|after| !after.equals(object) || after.progress < object.progress);
            let is_behind = live.is_none_or(|live| live.progress < object.progress);
            return Ok((was_reset && is_behind).then(|| object.create.clone()));
        }
        let is_intact = |other: Option<&Object>| {
            other.is_some_and(|other| object.equals(other) || object.is_extended_by(other))
        };
        if is_intact(after) || is_intact(live) {
            return Ok(None);
        }
        if let Some(privileges) = &object.privileges {
            let [after, live] = [after, live].map(|other| other.and_then(|other| other.privileges.as_ref()));
            let statement = restore_privileges(privileges, after, live, &target.default_grantees);
            return Ok(Some(statement).filter(|statement| !statement.is_empty()));
        }
        let Some(live) = live else {
            return Ok(Some(object.create.clone()));
        };
        if key.is_any(&STRUCTURAL) {
            let message =
                format!("{key} has been created again with another definition; rename or drop it first");
            return Err(DumpError::conflict(message));
        }
        if !after.is_some_and(|after| after.equals(live)) {
            self.kept.push(key);
            return Ok((key.kind == VIEW_DATA).then(|| object.create.clone()));
        }
        match key.kind.as_str() {
            "FUNCTION" | "PROCEDURE" | "VIEW" => {
                Ok(Some(object.create.replacen("CREATE ", "CREATE OR REPLACE ", 1)))
            }
            "DEFAULT" | "COMMENT" | "SETTING" | "SEQUENCE OWNED BY" | VIEW_DATA => {
                Ok(Some(object.create.clone()))
            }
            _ => Err(DumpError::unsupported(format!(
                "the incident changed the definition of {key}; if you drop it first, the undo recreates it"
            ))),
        }
    }
}

/// The key of each object that has an identity, by its kind and that identity.
pub(super) fn identities(state: &State) -> HashMap<(&str, (u32, u32, u32)), &Key> {
    let objects = state.objects.iter();
    objects
        .filter_map(|object| Some(((object.key.kind.as_str(), object.identity?), &object.key)))
        .collect()
}

/// The earliest phase of an object, and whether the target's rows or later objects can prevent it.
fn phase_of(object: &Object, has_new_parent: bool) -> (Phase, bool) {
    match object.key.kind.as_str() {
        // It would reject old rows that it has always tolerated.
        _ if object.create.trim_end().ends_with(" NOT VALID;") => (Phase::Late, true),
        "COLUMN" | "DEFAULT" | "SETTING" | "PRIVILEGES" | "SEQUENCE SET" => (Phase::Definitions, false),
        "SERIAL VALUES" => (Phase::Values, true),
        "NOT NULL" | "CONSTRAINT" | "INDEX" => (Phase::Keys, true),
        "TABLE ATTACH" => (Phase::Partitions, true),
        "INDEX ATTACH" | "FK CONSTRAINT" => (Phase::References, true),
        "CHECK CONSTRAINT" => (Phase::Late, true),
        VIEW_DATA => (Phase::Refresh, true),
        // An existing column can become an identity column only when it has its values and is NOT NULL.
        "SEQUENCE" if object.create.starts_with("ALTER ") && !has_new_parent => (Phase::Late, true),
        _ if object.is_pre_data => (Phase::Definitions, false),
        _ => (Phase::Late, false),
    }
}

/// The statements that restore an object's owner and grants. If they were changed again after the incident, only the
/// grants that the incident removed are added.
fn restore_privileges(
    before: &Privileges,
    after: Option<&Privileges>,
    live: Option<&Privileges>,
    default_grantees: &[String],
) -> String {
    let has_new_owner = (after.zip(live)).is_some_and(|(after, live)| after.set_owner != live.set_owner);
    let mut statement = String::new();
    if !has_new_owner && live.is_none_or(|live| live.set_owner != before.set_owner) {
        statement += &before.set_owner;
    }
    let [after_grants, live_grants] = [after, live].map(|other| other.map(Privileges::set));
    let mut grants: Vec<&str> = before.grants.iter().map(String::as_str).collect();
    if live.is_none() || (!has_new_owner && after_grants == live_grants) {
        // A new object starts with the target's default privileges.
        let grantees = live.map_or(default_grantees, |live| live.grantees.as_slice());
        statement += &before.revoke;
        statement.extend(grantees.iter().flat_map(|grantee| [", ", grantee.as_str()]));
        statement += " CASCADE;";
    } else {
        grants.retain(|grant| {
            !after_grants
                .iter()
                .chain(&live_grants)
                .any(|set| set.contains(grant))
        });
    }
    statement + &grants.concat()
}
