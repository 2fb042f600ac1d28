//! The identities of a table and its columns on the source, which a dump does not preserve.

use super::{
    note::TableName,
    schema::{Schema, Table},
};
use crate::sql::identifier;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum length of the JSON of the layouts in a base. The other tables cannot be undone.
const LAYOUTS_LEN_MAX: usize = super::BASE_LEN_MAX / 2;

/// By the quoted name of an added column, the value that it has in the older rows, unless that is null.
pub type Blanks = BTreeMap<String, String>;

/// A table at one check of the schema.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Layout {
    pub(crate) oid: u32,
    /// The quoted name of each column, by its number.
    columns: BTreeMap<u16, String>,
    blanks: Blanks,
    /// The OID of its TOAST table, which a rewrite by `ALTER TABLE` replaces.
    pub(crate) toast: Option<String>,
    /// Its persistence, replica identity and primary key.
    storage: String,
    has_key: bool,
    /// The quoted names of the tables that its foreign keys reference.
    pub references: Vec<String>,
}

impl Layout {
    pub(super) fn of(table: &Table) -> Self {
        let mut storage = Vec::from_iter(table.storage.split(' '));
        let toast = (storage.len() > 1).then(|| storage.remove(1));
        Self {
            oid: table.oid,
            columns: table.columns.clone(),
            blanks: table.blanks.clone(),
            toast: toast.filter(|oid| *oid != "0").map(str::to_owned),
            storage: storage.join(" "),
            has_key: table.has_key,
            references: table.references.clone(),
        }
    }

    /// The number of the column with this unquoted name.
    pub(crate) fn number_of(&self, name: &str) -> Option<i16> {
        let quoted = identifier(name);
        let is_named = |other: &String| *other == quoted || (other == name && !name.starts_with('"'));
        let found = self.columns.iter().find(|(_, other)| is_named(other));
        found.map(|(number, _)| number.cast_signed())
    }

    /// Returns the blanks of `later` if the changes up to it can be replayed with this layout, because no name means
    /// another column. Without a TOAST table, a rewrite looks like insertions. The replay detects it by its repeated
    /// keys, but it may also have changed them, so the incident's own insertions cannot be trusted.
    pub(super) fn blanks_until<'l>(&self, later: &'l Self, has_insertions: bool) -> Option<&'l Blanks> {
        let keeps_rows = if self.toast.is_some() {
            self.toast == later.toast
        } else {
            self.has_key && !has_insertions
        };
        let reuses_name = later.columns.iter().any(|(number, name)| {
            self.columns
                .iter()
                .any(|(earlier, other)| other == name && earlier != number)
        });
        (self.oid == later.oid && self.storage == later.storage && keeps_rows && !reuses_name)
            .then_some(&later.blanks)
    }
}

impl Schema {
    /// The layouts of the streamed tables.
    pub(crate) fn layouts(&self) -> Vec<(TableName, Layout)> {
        let mut len = 0;
        let streamed = self.tables.iter().filter(|table| table.is_streamed());
        streamed
            .map(|table| (table.name(), Layout::of(table)))
            .take_while(|entry| {
                len += serde_json::to_vec(entry).map_or(0, |json| json.len());
                len <= LAYOUTS_LEN_MAX
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(toast: u32, columns: &[(u16, &str)]) -> Layout {
        Layout::of(&Table {
            storage: format!("p {toast} d 1 1"),
            columns: columns
                .iter()
                .map(|(number, name)| (*number, (*name).to_owned()))
                .collect(),
            ..Table::default()
        })
    }

    #[test]
    fn an_added_column_is_replayed_but_a_reused_name_or_a_rewrite_is_not() {
        let earlier = layout(7, &[(1, "id"), (2, "price")]);
        let is_replayed = |later: Layout| earlier.blanks_until(&later, true).is_some();
        assert!(is_replayed(layout(7, &[(1, "id"), (2, "price"), (3, "cents")])));
        assert!(!is_replayed(layout(7, &[(1, "id"), (3, "price")])));
        assert!(!is_replayed(layout(8, &[(1, "id"), (2, "price")])));
    }

    #[test]
    fn insertions_into_a_table_without_toast_may_be_a_rewrite() {
        let table = Layout {
            has_key: true,
            ..layout(0, &[(1, "id")])
        };
        assert!(table.blanks_until(&table, false).is_some());
        assert!(table.blanks_until(&table, true).is_none());
    }
}
