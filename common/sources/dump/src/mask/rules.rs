//! The file of masking rules. It is TOML, with a section `[SCHEMA.TABLE]` for each table and a key for each column.

use super::{SCHEMA, schema::Name};
use crate::{DumpError, Result};
use serde::Deserialize;
use std::collections::BTreeMap;
use toml::Spanned;

/// The key of a rule for a whole table.
pub(super) const ALL_COLUMNS: &str = "*";
/// The section in [`SCHEMA`] that has the rules for the strings in definitions.
pub(super) const STRINGS: &str = "strings";

/// What a masked copy contains instead of a column's values.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Rule {
    /// The original number, Boolean, time, enum or UUID. Types that can hold more need their own rule, so that a
    /// migration to such a type stops the copy.
    Keep,
    /// Like `Keep`, also for text.
    KeepText,
    /// Like `Keep`, for every type.
    KeepAny,
    /// Null or, in a text column that must not be null, an empty string.
    Empty,
    Replace(String),
    Sql(String),
    Pseudonym,
    Email,
    FullName,
    FirstName,
    LastName,
    Phone,
    Street,
    City,
    Sentence,
    /// For [`ALL_COLUMNS`], the table has no rows. For a string, the objects that contain it are not copied.
    Omit,
    /// The proposal has left the decision to the user.
    Review,
}

impl Rule {
    /// Whether the copy has the original values.
    pub fn keeps(&self) -> bool {
        matches!(self, Self::Keep | Self::KeepText | Self::KeepAny)
    }

    /// The function in `functions.sql` that computes the pseudonyms.
    pub fn function(&self) -> Option<&'static str> {
        Some(match self {
            Self::Pseudonym => "pseudonym",
            Self::Email => "email",
            Self::FullName => "full_name",
            Self::FirstName => "first_name",
            Self::LastName => "last_name",
            Self::Phone => "phone",
            Self::Street => "street",
            Self::City => "city",
            Self::Sentence => "sentence",
            _ => return None,
        })
    }
}

/// A rule and its line in the file.
#[derive(Debug, Clone)]
pub(super) struct ColumnRule {
    pub rule: Rule,
    pub line: usize,
}

#[derive(Debug, Clone)]
pub(super) struct TableRules {
    pub line: usize,
    pub is_omitted: bool,
    pub columns: BTreeMap<String, ColumnRule>,
}

/// A parsed file of rules, which has not been compared with a database yet.
#[derive(Debug, Clone)]
pub struct Rules {
    /// The name of the file in messages.
    pub(super) file: String,
    pub(super) tables: BTreeMap<Name, TableRules>,
    /// The key is a string or its digest.
    pub(super) strings: BTreeMap<String, ColumnRule>,
}

type Document = BTreeMap<String, BTreeMap<Spanned<String>, BTreeMap<Spanned<String>, Rule>>>;

impl Rules {
    /// Parses the text of `file`. Errors name the line.
    pub fn parse(file: &str, text: &str) -> Result<Self> {
        let line_ends = Vec::from_iter(text.match_indices('\n').map(|(offset, _)| offset));
        let line_at = |offset: usize| line_ends.partition_point(|end| *end < offset) + 1;
        let invalid =
            |line: usize, reason: &str| DumpError::invalid(format!("{file}, line {line}: {reason}"));
        let document: Document = toml::from_str(text).map_err(|error| {
            let offset = error.span().map_or(0, |span| span.start);
            invalid(line_at(offset), error.message())
                .advise("write [SCHEMA.TABLE], and then COLUMN = \"RULE\"")
        })?;
        let mut tables = BTreeMap::new();
        let mut strings = BTreeMap::new();
        for (schema, sections) in document {
            for (name, keys) in sections {
                if schema == SCHEMA && name.get_ref() == STRINGS {
                    for (key, rule) in keys {
                        let line = line_at(key.span().start);
                        if !matches!(rule, Rule::Keep | Rule::Replace(_) | Rule::Omit | Rule::Review) {
                            return Err(invalid(
                                line,
                                "the rule of a string is `keep`, `replace` or `omit`",
                            ));
                        }
                        strings.insert(key.into_inner(), ColumnRule { rule, line });
                    }
                    continue;
                }
                let mut table = TableRules {
                    line: line_at(name.span().start),
                    is_omitted: false,
                    columns: BTreeMap::new(),
                };
                for (column, rule) in keys {
                    let line = line_at(column.span().start);
                    match (column.get_ref() == ALL_COLUMNS, rule == Rule::Omit) {
                        (true, true) => table.is_omitted = true,
                        (false, false) => {
                            table
                                .columns
                                .insert(column.into_inner(), ColumnRule { rule, line });
                        }
                        _ => {
                            let reason =
                                "only \"*\" = \"omit\" applies to a whole table; other rules need a column";
                            return Err(invalid(line, reason));
                        }
                    }
                }
                tables.insert(Name(schema.clone(), name.into_inner()), table);
            }
        }
        Ok(Self {
            file: file.into(),
            tables,
            strings,
        })
    }
}
