//! An object of a database, or one property of an object, and how two versions of it compare.

use serde::Deserialize;
use std::{collections::BTreeSet, fmt};

/// The kinds that belong to a table, and are named after it.
const MEMBERS: [&str; 9] = [
    "COLUMN",
    "DEFAULT",
    "NOT NULL",
    "CONSTRAINT",
    "CHECK CONSTRAINT",
    "FK CONSTRAINT",
    "TRIGGER",
    "POLICY",
    "RULE",
];

/// Identifies an object across states. Kinds and names are those of `pg_restore --list`.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub kind: String,
    pub schema: String,
    pub name: String,
    /// Distinguishes operators of the same name.
    pub signature: String,
}

/// One version of an object.
#[derive(Default)]
pub(super) struct Object {
    pub key: Key,
    /// The catalog, the OID and the column number, which survive a rename.
    pub identity: Option<(u32, u32, u32)>,
    /// The name in SQL syntax, if this is a table.
    pub table: Option<String>,
    /// The text to compare. For a table, it starts with `relkind` and `relpersistence`, and omits the parts.
    pub definition: String,
    /// The statements that create it.
    pub create: String,
    pub needs: Vec<Key>,
    pub is_pre_data: bool,
    /// Whether this is a property of the one object that it needs, without an entry of its own in an archive.
    pub is_part: bool,
    /// For the value of a sequence: a number that grows as the sequence advances.
    pub progress: Option<i128>,
    pub privileges: Option<Privileges>,
}

/// The owner of an object, and the grants on it and on its columns.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Privileges {
    pub set_owner: String,
    /// A statement that ends in a list of roles, and revokes everything from them.
    pub revoke: String,
    pub grantees: Vec<String>,
    /// One statement for each privilege.
    pub grants: Vec<String>,
}

impl Key {
    pub fn is_any(&self, kinds: &[&str]) -> bool {
        kinds.contains(&self.kind.as_str())
    }
}

impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind.as_str() {
            "COMMENT" => "comment on".into(),
            "PRIVILEGES" | "ACL" => "privileges on".into(),
            "FK CONSTRAINT" => "foreign key".into(),
            "TABLE ATTACH" => "partition".into(),
            "SEQUENCE SET" => "value of sequence".into(),
            "MATERIALIZED VIEW DATA" => "rows of materialized view".into(),
            kind => kind.to_lowercase(),
        };
        // These names start with the kind of their subject.
        let (subject, name) = match self.name.split_once(' ') {
            Some((subject, name)) if self.is_any(&["COMMENT", "PRIVILEGES", "ACL"]) => {
                match name.strip_prefix("VIEW ") {
                    Some(name) => (" materialized view".into(), name),
                    None => (format!(" {}", subject.to_lowercase()), name),
                }
            }
            _ => (String::new(), self.name.as_str()),
        };
        // These names are those of a table and of its member, and either may contain spaces.
        let is_member = self.is_any(&MEMBERS) && name.matches(' ').count() == 1;
        let name = if is_member {
            name.replace(' ', ".")
        } else {
            name.to_owned()
        };
        let dot = if self.schema.is_empty() { "" } else { "." };
        write!(formatter, "{kind}{subject} {}{dot}{name}", self.schema)
    }
}

impl Object {
    /// Whether `other` is a version with the same definition.
    pub fn equals(&self, other: &Self) -> bool {
        match (&self.privileges, &other.privileges) {
            (Some(own), Some(other)) => own.set_owner == other.set_owner && own.set() == other.set(),
            _ if self.definition == other.definition => true,
            _ if self.key.is_any(&["FUNCTION", "PROCEDURE"]) => false,
            _ => normalise(&self.definition) == normalise(&other.definition),
        }
    }

    /// The name of a column or constraint, without that of its table.
    pub fn member_name(&self) -> Option<&str> {
        self.key
            .name
            .strip_prefix(self.needs.first()?.name.as_str())?
            .strip_prefix(' ')
    }

    /// Whether this is a generated column.
    pub fn is_generated(&self) -> bool {
        self.definition.contains(" GENERATED ALWAYS AS (")
    }

    /// Whether adding this column may compute a value for each row. Volatile defaults call a function without arguments.
    pub fn may_rewrite(&self) -> bool {
        self.is_generated() || self.create.replace("now()", "").contains("()")
    }

    /// Whether `other` is a version of this column or enum type that can hold all its values.
    pub fn is_extended_by(&self, other: &Self) -> bool {
        if self.key.kind == "COLUMN" {
            return is_widening(&self.definition, &other.definition);
        }
        let is_kept = |line: &str| other.definition.contains(line.trim_end_matches(','));
        self.key.kind == "TYPE"
            && self.definition.contains(" AS ENUM (\n")
            && self.definition.lines().all(is_kept)
    }
}

impl Privileges {
    pub fn set(&self) -> BTreeSet<&str> {
        self.grants.iter().map(String::as_str).collect()
    }
}

/// Whether the type `new` has all values of the type `old`, with the same text. Both are written as by `format_type`.
pub(in crate::undo) fn is_widening(old: &str, new: &str) -> bool {
    let length = |name: &str| match name {
        "text" | "character varying" => Some(u32::MAX),
        _ => name
            .strip_prefix("character varying(")?
            .strip_suffix(')')?
            .parse()
            .ok(),
    };
    matches!(
        (old, new),
        ("smallint", "integer" | "bigint") | ("integer", "bigint")
    ) || length(old).zip(length(new)).is_some_and(|(old, new)| old <= new)
}

/// Removes what changes when an expression is dumped and loaded again: parentheses and the position of casts to `text`.
fn normalise(definition: &str) -> Vec<String> {
    let pieces = definition.split('\'').enumerate();
    // Every second piece is inside a string constant.
    let pieces = pieces.map(|(index, piece)| match index % 2 {
        0 => (piece.replace("::text[]", "").replace("::text", "")).replace(['(', ')', ' ', '\n'], ""),
        _ => piece.to_owned(),
    });
    pieces.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reloading_an_expression_does_not_change_it() {
        assert_eq!(
            normalise("CHECK (((s)::text = ANY ((ARRAY['a'::character varying])::text[])))"),
            normalise("CHECK (((s)::text = ANY (ARRAY[('a'::character varying)::text])))")
        );
        assert_ne!(normalise("DEFAULT '( )'::text"), normalise("DEFAULT ''::text"));
    }
}
