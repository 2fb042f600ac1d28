//! Finds the tables that a change of the schema affects.

use super::{
    note::{DroppedObject, TableName},
    schema::{Schema, Table},
};
use std::collections::{BTreeMap, BTreeSet};

/// A name whose table was created, altered, renamed or dropped.
pub(super) struct Affected<'s> {
    pub before: Option<&'s Table>,
    pub after: Option<&'s Table>,
    /// The transactions that are known to have done it. A subtransaction has an ID of its own, and a drop leaves none.
    pub xids: BTreeSet<u32>,
}

/// The affected names, by their keys.
pub(super) type Difference<'s> = BTreeMap<&'s str, Affected<'s>>;

impl Affected<'_> {
    pub fn name(&self) -> TableName {
        self.after.or(self.before).map(Table::name).unwrap_or_default()
    }

    /// The transactions that dropped its columns. `remaining` is as in [`Self::dropped`].
    pub fn column_droppers(&self, remaining: &BTreeMap<u32, &Table>) -> BTreeSet<u32> {
        let droppers = |before: &Table| {
            let after = remaining.get(&before.oid)?;
            let numbers = before.columns.keys();
            Some(BTreeSet::from_iter(
                numbers.filter_map(|number| after.dropped_by.get(number).copied()),
            ))
        };
        self.before.and_then(droppers).unwrap_or_default()
    }

    /// The table or its columns, if they are gone. `remaining` has the tables of the later schema, by their OIDs.
    pub fn dropped(&self, remaining: &BTreeMap<u32, &Table>, later: &Schema) -> Vec<DroppedObject> {
        let Some(before) = self.before.filter(|table| table.is_streamed()) else {
            return Vec::new();
        };
        let object = |column: Option<String>| DroppedObject {
            table: before.name(),
            with_schema: column.is_none() && !later.schemas.contains(&before.schema_oid),
            column,
            replaced_at: None,
        };
        match remaining.get(&before.oid) {
            None => vec![object(None)],
            Some(after) => (before.columns.iter())
                .filter(|(number, _)| !after.columns.contains_key(number))
                .map(|(_, name)| object(Some(name.clone())))
                .collect(),
        }
    }
}

impl Schema {
    /// Compares the tables with those of a later schema.
    pub(super) fn difference<'s>(&'s self, later: &'s Self) -> Difference<'s> {
        // A changed label or attribute alters the text of stored values. Which tables use the type is not tracked.
        let redefinitions = self
            .types
            .iter()
            .filter_map(|(oid, xids)| Some(later.types.get(oid)? - xids));
        let type_xids: BTreeSet<u32> = redefinitions.flatten().collect();
        let by_key = |schema: &'s Self| {
            let dumped = schema
                .tables
                .iter()
                .filter(|table| table.has_rows && !table.is_ignored);
            BTreeMap::from_iter(dumped.map(|table| (table.key.as_str(), table)))
        };
        let (earlier_tables, later_tables) = (by_key(self), by_key(later));
        let compare = |key: &&'s str| {
            let (before, after) = (earlier_tables.get(key).copied(), later_tables.get(key).copied());
            // A renamed table is found by its OID.
            let successor = after.or_else(|| {
                later
                    .tables
                    .iter()
                    .find(|table| Some(table.oid) == before.map(|it| it.oid))
            });
            let mut xids = successor.map(|table| table.xids.clone()).unwrap_or_default();
            if let Some(before) = before {
                xids = &xids - &before.xids;
                xids.extend(type_xids.iter().filter(|_| before.has_own_types));
            }
            let identity = |table: &'s Table| (table.oid, &table.storage);
            let may_have_new_names =
                self.fingerprint != later.fingerprint && before.is_some_and(|table| table.has_object_names);
            let is_affected =
                !xids.is_empty() || may_have_new_names || before.map(identity) != after.map(identity);
            is_affected.then_some((*key, Affected { before, after, xids }))
        };
        let keys = BTreeSet::from_iter(earlier_tables.keys().chain(later_tables.keys()));
        keys.into_iter().filter_map(compare).collect()
    }

    /// Whether these tables have the same definitions in a later schema.
    pub fn keeps_tables(&self, later: &Self, names: &[TableName]) -> bool {
        let difference = self.difference(later);
        names
            .iter()
            .all(|name| !difference.contains_key(name.key.as_str()))
    }
}
