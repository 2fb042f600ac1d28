//! Follows the relations that were renamed after an incident.
//!
//! The definition of a lost object names the relations that it needs. A scratch server gives those their current names,
//! and PostgreSQL then prints the definitions again.

use super::{Lost, State, object::Object};
use crate::{Client, Result, sql::literal, undo::Changes};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;

/// The kinds that are followed.
const RELATIONS: [&str; 5] = ["TABLE", "FOREIGN TABLE", "VIEW", "MATERIALIZED VIEW", "SEQUENCE"];

/// The relations that an undo of the schema needs, and that have another name on the target.
#[derive(Default)]
pub struct Renames(Vec<Rename>);

#[derive(Deserialize, Serialize)]
struct Rename {
    /// The qualified names in SQL syntax, during the incident and on the target.
    earlier: String,
    current: String,
    /// The unquoted parts of `current`.
    schema: String,
    name: String,
}

/// The definitions of a state under the current names, unless another object had one of those names then.
pub struct RenamedState(Option<State>);

impl Renames {
    /// Renames the relations on a scratch server that accepts writes, and reads its definitions.
    pub fn apply(&self, scratch: &Client) -> Result<RenamedState> {
        let renames = serde_json::to_string(&self.0).map_err(std::io::Error::from)?;
        let is_renamed: bool = scratch.query(&format!(
            "SET holdfast.renames = {};\n{}",
            literal(&renames),
            include_str!("rename.sql")
        ))?;
        let state = is_renamed.then(|| State::read(scratch));
        Ok(RenamedState(state.transpose()?))
    }

    /// The name on the target of the relation that had this name during the incident.
    fn current_name<'n>(&'n self, earlier: &'n str) -> &'n str {
        let rename = self.0.iter().find(|rename| rename.earlier == earlier);
        rename.map_or(earlier, |rename| rename.current.as_str())
    }
}

impl RenamedState {
    /// As [`State::adopt_identities`].
    pub(in crate::undo) fn adopt_identities(&mut self, oids: &BTreeMap<u32, u32>) {
        if let Some(state) = &mut self.0 {
            state.adopt_identities(oids);
        }
    }
}

impl Lost {
    /// The name during the incident of the table that has this name in a [`Script`](super::Script).
    pub fn earlier_name<'n>(&'n self, current: &'n str) -> &'n str {
        let rename = self.renames.0.iter().find(|rename| rename.current == current);
        rename.map_or(current, |rename| rename.earlier.as_str())
    }

    /// The OID of a relation that the incident has neither created, dropped nor renamed.
    fn retained_oid(&self, object: &Object) -> Option<u32> {
        let before = self.before.get(&object.key)?;
        let after = self.after.get(&object.key)?;
        let (_, oid, _) = after.identity?;
        (object.key.is_any(&RELATIONS) && before.identity == after.identity).then_some(oid)
    }
}

impl Changes {
    /// The later renames that concern the lost objects, if there are any. Pass them to [`Self::follow`].
    pub fn later_renames(&self, target: &Client) -> Result<Option<Renames>> {
        let Some(lost) = &self.lost else {
            return Ok(None);
        };
        let relations = Vec::from_iter(lost.affected().into_iter().filter_map(|object| {
            let oid = lost.retained_oid(object)?;
            Some(json!({"id": oid, "schema": object.key.schema, "name": object.key.name}))
        }));
        if relations.is_empty() {
            return Ok(None);
        }
        let relations = literal(&json!(relations).to_string());
        let renames: Vec<Rename> =
            target.query(&include_str!("renamed.sql").replace("{relations}", &relations))?;
        Ok((!renames.is_empty()).then_some(Renames(renames)))
    }

    /// Adopts the definitions that [`Renames::apply`] has read before the incident and after it. If a name was taken, the
    /// earlier definitions remain, and the undo stops where it needs a renamed relation.
    pub fn follow(&mut self, renames: Renames, before: RenamedState, after: RenamedState) -> Result<()> {
        let (Some(lost), Some(before), Some(after)) = (&mut self.lost, before.0, after.0) else {
            return Ok(());
        };
        let skip_tables = lost.skip_tables.iter();
        let skip_tables = Vec::from_iter(skip_tables.map(|name| renames.current_name(name).to_owned()));
        let mut renamed = Lost::between(before, after, &skip_tables)?;
        // `--convert` names a table as it was named during the incident.
        renamed.retyped = std::mem::take(&mut lost.retyped);
        renamed.renames = renames;
        *lost = renamed;
        Ok(())
    }
}
