//! Checks masking rules against a schema, and generates the queries that apply them. It does no I/O.

use super::{
    rules::{ColumnRule, Rule, Rules, TableRules},
    schema::{Class, Column, Name, Table, toml_key},
    strings,
};
use crate::{
    DumpError, Result,
    sql::{identifier, list, literal, quoted},
};
use holdfast_core::count_of;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of problems or objects in a message.
pub(super) const LISTED_MAX: usize = 8;
/// The lengths of the longest results of these functions in `functions.sql`. Truncated keys would not be unique.
const PSEUDONYM_LEN: usize = 20;
const EMAIL_LEN_MAX: usize = 40;

/// The reasons why rules cannot be applied, each with its line, or 0 for a missing rule.
#[derive(Default)]
pub(super) struct Problems {
    all: BTreeSet<(usize, String)>,
    /// Whether a string has no rule. Messages do not show it, so they say where to find it.
    has_unknown_string: bool,
}

impl Problems {
    pub fn add(&mut self, line: usize, text: String) {
        self.all.insert((line, text));
    }

    pub fn add_unknown_string(&mut self, line: usize, place: &str) {
        self.has_unknown_string = true;
        self.add(line, format!("{place} contains a string that has no rule"));
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The list comes last, because a stored message can lose its end.
    pub fn check(&self, rules: &Rules) -> Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        let mut texts = Vec::from_iter(self.all.iter().take(LISTED_MAX).map(|(line, text)| match line {
            0 => text.clone(),
            line => format!("line {line}: {text}"),
        }));
        if self.all.len() > LISTED_MAX {
            texts.push(format!("and {} more", self.all.len() - LISTED_MAX));
        }
        let advice = if self.has_unknown_string {
            " (to list the strings, write a new proposal with `holdfastctl restore --propose-rules`)"
        } else {
            ""
        };
        Err(DumpError::invalid(format!(
            "nothing was copied: {} has {}{advice}: {}",
            rules.file,
            count_of(self.all.len(), "problem"),
            texts.join("; ")
        )))
    }
}

/// A query that tries rules without reading a row. It fails or returns false if they are wrong.
pub(super) struct Probe {
    pub line: usize,
    /// What is wrong in that case.
    pub problem: String,
    pub query: String,
}

/// The query for one table.
pub(super) struct TablePlan {
    pub name: Name,
    pub is_partitioned: bool,
    pub query: String,
}

/// Rules that fit a schema, as far as that can be decided without a server.
#[derive(Default)]
pub(super) struct Plan {
    pub tables: Vec<TablePlan>,
    pub probes: Vec<Probe>,
}

impl Plan {
    /// With `only`, the other tables need no rules. The plan is usable only if this adds no problem.
    pub fn new(rules: &Rules, schema: &[Table], only: Option<&Name>, problems: &mut Problems) -> Self {
        let mut plan = Self::default();
        if only.is_none() {
            find_unused(rules, schema, problems);
        }
        for table in schema
            .iter()
            .filter(|table| only.is_none_or(|only| *only == table.name))
        {
            let Some(own) = rules.tables.get(&table.root) else {
                problems.add(0, format!("table {} has no rules", table.root));
                continue;
            };
            if only.is_none() && !own.is_omitted {
                check_foreign_keys(rules, table, own, problems);
            }
            plan.add_table(rules, table, own, problems);
        }
        plan
    }

    fn add_table(&mut self, all: &Rules, table: &Table, rules: &TableRules, problems: &mut Problems) {
        let only = if table.is_partitioned { "" } else { "ONLY " };
        let from = format!("{only}{}", quoted(&table.name.0, &table.name.1));
        let mut items = Vec::new();
        for column in table.stored_columns() {
            let (subject, name) = (subject(table, &column.name), identifier(&column.name));
            if rules.is_omitted {
                items.push(format!("NULL AS {name}"));
                continue;
            }
            let Some(ColumnRule { rule, line }) = rules.columns.get(&column.name) else {
                problems.add(0, format!("column {subject} has no rule"));
                continue;
            };
            if let Some(reason) = obstacle(rule, column) {
                problems.add(*line, format!("{subject} {reason}"));
            }
            let value = expression(rule, column);
            let input = match rule {
                _ if rule.keeps() => None,
                Rule::Sql(_) => Some(format!("{from} LIMIT 0")),
                _ => Some(format!("(SELECT {}) sample", sample(column))),
            };
            let (problem, condition) = match rule {
                // The cast truncates the elements of an array.
                Rule::Replace(constant) if column.is_text_array => (
                    format!(
                        "{subject} has the type {}, which cannot hold this value",
                        column.type_name
                    ),
                    format!("{value}::text[] = {}::text[]", literal(constant)),
                ),
                _ => (
                    format!("the rule of {subject} fails"),
                    format!("length(ROW({value})::text) > 0"),
                ),
            };
            self.probes.extend(input.map(|input| Probe {
                line: *line,
                problem,
                query: format!("SELECT {condition} FROM {input}"),
            }));
            let value = relabel(all, rule, column, value).unwrap_or_else(|label_line| {
                let reason = format!(
                    "can contain the enum label that line {label_line} replaces; use `empty` or `replace` for the \
                     column, or keep the label"
                );
                problems.add(*line, format!("{subject} {reason}"));
                String::new()
            });
            items.push(if column.names_objects {
                format!("holdfast_mask.qualified({value}) AS {name}")
            } else {
                format!("{value} AS {name}")
            });
        }
        let filter = if rules.is_omitted {
            "LIMIT 0"
        } else {
            self.probe_checks(table, rules);
            table.filter.as_str()
        };
        self.tables.push(TablePlan {
            name: table.name.clone(),
            is_partitioned: table.is_partitioned,
            query: format!("SELECT {} FROM {from} {filter}\n", items.join(", ")),
        });
    }

    /// Tries each check constraint whose result does not depend on the original rows.
    fn probe_checks(&mut self, table: &Table, rules: &TableRules) {
        for check in &table.checks {
            let masked = check.columns.iter().map(|name| {
                let found = rules.columns.get(name)?;
                let is_independent = !found.rule.keeps() && !matches!(found.rule, Rule::Sql(_));
                table
                    .column(name)
                    .filter(|_| is_independent)
                    .map(|column| (column, found))
            });
            let masked = masked.collect::<Option<Vec<_>>>().unwrap_or_default();
            let Some((column, first)) = masked.first() else {
                continue;
            };
            // These rules retain nulls, so a condition such as `num_nonnulls(a, b) = 1` depends on the rows.
            let computed = masked.iter().filter(|(_, found)| found.rule.function().is_some());
            if computed.count() > 1 {
                continue;
            }
            let samples = list(masked.iter().map(|(column, _)| sample(column)));
            let values = list(masked.iter().map(|(column, found)| {
                format!(
                    "{} AS {}",
                    expression(&found.rule, column),
                    identifier(&column.name)
                )
            }));
            self.probes.push(Probe {
                line: first.line,
                problem: format!(
                    "{} would violate the constraint {:?}",
                    subject(table, &column.name),
                    check.name
                ),
                query: format!(
                    "SELECT {} FROM (SELECT {values} FROM (SELECT {samples}) sample) masked",
                    check.condition
                ),
            });
        }
    }
}

fn subject(table: &Table, column: &str) -> String {
    format!("{}.{}", table.root, toml_key(column))
}

/// Reports the rules that would have no effect.
fn find_unused(rules: &Rules, schema: &[Table], problems: &mut Problems) {
    let tables = BTreeMap::from_iter(schema.iter().map(|table| (&table.name, table)));
    for (name, own) in &rules.tables {
        let table = match tables.get(name) {
            Some(table) if table.root == *name => table,
            Some(table) => {
                problems.add(
                    own.line,
                    format!("{name} is a partition, and has the rules of {}", table.root),
                );
                continue;
            }
            None => {
                problems.add(own.line, format!("there is no table {name}"));
                continue;
            }
        };
        for (column, found) in &own.columns {
            let reason = match table.column(column) {
                None => "does not exist",
                Some(column) if column.is_generated => "is generated, and takes no rule",
                Some(_) => continue,
            };
            problems.add(found.line, format!("column {} {reason}", subject(table, column)));
        }
    }
}

/// A foreign key holds if one of its columns becomes null, or each has the rule of the referenced column.
fn check_foreign_keys(rules: &Rules, table: &Table, own: &TableRules, problems: &mut Problems) {
    let becomes_null = |name: &str| {
        own.columns
            .get(name)
            .is_some_and(|found| found.rule == Rule::Empty)
            && table.column(name).is_some_and(|column| !column.is_required)
    };
    for key in &table.foreign_keys {
        if key.columns.iter().any(|(column, _)| becomes_null(column)) {
            continue;
        }
        // A table of an extension has no rules, and the target has its rows.
        let parent = rules.tables.get(&key.parent);
        for (column, referenced) in &key.columns {
            let Some(found) = own.columns.get(column) else {
                continue;
            };
            let other = parent.and_then(|parent| parent.columns.get(referenced));
            let expected = other.map_or(&Rule::Keep, |other| &other.rule);
            let are_equal = found.rule == *expected || (found.rule.keeps() && expected.keeps());
            // Two expressions name different columns, so only the target can compare their results.
            let are_expressions = matches!((&found.rule, expected), (Rule::Sql(_), Rule::Sql(_)));
            // The same is true of a generated column. To demand `keep` would disclose the values that it is computed from.
            let is_generated = parent.is_some() && other.is_none();
            let remedy = if parent.is_some_and(|parent| parent.is_omitted) {
                format!("must be empty, because {} is omitted", key.parent)
            } else if are_equal || are_expressions || is_generated {
                continue;
            } else {
                format!("needs the rule of {}.{}", key.parent, toml_key(referenced))
            };
            let subject = subject(table, column);
            problems.add(
                found.line,
                format!("{subject} {remedy} (foreign key {:?})", key.name),
            );
        }
    }
}

/// Why the rule cannot be applied to the column.
fn obstacle(rule: &Rule, column: &Column) -> Option<String> {
    let needed_len = match rule {
        Rule::Pseudonym if column.is_text() => PSEUDONYM_LEN,
        Rule::Email => EMAIL_LEN_MAX,
        Rule::Replace(value) => value.chars().count(),
        _ => 0,
    };
    let has_type = column.is_text()
        || (*rule == Rule::Pseudonym && matches!(column.class, Class::Integer | Class::Uuid));
    let reason = match rule {
        Rule::Keep if column.is_text() => "is text; mask it, or copy it with `keep-text`",
        Rule::Keep | Rule::KeepText if column.class == Class::Other => {
            return Some(format!(
                "has the type {}; mask it, or copy it with `keep-any`",
                column.type_name
            ));
        }
        _ if rule.keeps() => return None,
        Rule::Review => "needs a rule instead of \"review\"",
        _ if column.is_partition_key => "is a partition key, so it must be kept",
        _ if column.len_max.is_some_and(|max| max < needed_len) => {
            return Some(format!(
                "is too short for this rule, which needs {needed_len} characters"
            ));
        }
        _ if rule.function().is_some() && !has_type => {
            return Some(format!(
                "has the type {}, which this rule does not support",
                column.type_name
            ));
        }
        Rule::Empty if column.is_required && !column.is_text() => "must not be null; use `replace`",
        Rule::Empty if !column.is_required && !column.has_one_null => return None,
        Rule::Pseudonym if column.has_sequence => {
            "has a sequence, whose next values could equal pseudonyms; keep it"
        }
        Rule::Pseudonym | Rule::Email | Rule::Sql(_) => return None,
        _ if column.is_unique => "is part of a unique key; use `pseudonym` or `email`",
        _ => return None,
    };
    Some(reason.into())
}

/// The SQL expression for the column's new value.
fn expression(rule: &Rule, column: &Column) -> String {
    let name = identifier(&column.name);
    let value = match (rule, rule.function()) {
        _ if rule.keeps() => return name,
        (Rule::Replace(value), _) => literal(value),
        // A cast to the column's type would truncate a long result, which the load must refuse.
        (Rule::Sql(sql), _) if column.is_text() && column.len_max.is_some() => {
            return format!("CAST(({sql}\n) AS text)");
        }
        (Rule::Sql(sql), _) if column.is_text_array => return format!("CAST(({sql}\n) AS text[])"),
        // The line break ends a comment.
        (Rule::Sql(sql), _) => format!("({sql}\n)"),
        (_, Some(function)) => match column.class {
            Class::Integer => format!("holdfast_mask.{function}({name}::bigint)"),
            Class::Uuid => format!("holdfast_mask.{function}({name}::uuid)"),
            class => {
                let text = format!("{name}::text COLLATE \"default\"");
                let text = if class == Class::CaselessText {
                    format!("lower({text})")
                } else {
                    text
                };
                format!("CASE WHEN {text} = '' THEN '' ELSE holdfast_mask.{function}({text}) END")
            }
        },
        _ if column.is_required => "''".into(),
        _ => "NULL".into(),
    };
    format!("CAST({value} AS {})", column.type_name)
}

/// Gives the values of an enum the labels that its definition has in the copy. Fails with the line of a label's rule if
/// that label could remain inside a larger value.
fn relabel(rules: &Rules, rule: &Rule, column: &Column, value: String) -> std::result::Result<String, usize> {
    let mut cases = String::new();
    for label in &column.labels {
        let Some(ColumnRule {
            rule: Rule::Replace(text),
            line,
        }) = strings::rule_of(rules, label)
        else {
            continue;
        };
        match rule {
            _ if column.class == Class::Scalar => {
                cases += &format!(" WHEN {} THEN {}", literal(label), literal(text));
            }
            Rule::Empty => {}
            Rule::Replace(constant) if !constant.contains(label.as_str()) => {}
            _ => return Err(*line),
        }
    }
    if cases.is_empty() {
        return Ok(value);
    }
    Ok(format!("CASE {value}::text{cases} ELSE {value}::text END"))
}

/// An item of a select list that stands in for an original value.
fn sample(column: &Column) -> String {
    let value = match column.class {
        Class::Integer => "1",
        Class::Uuid => "'00000000-0000-0000-0000-000000000001'::uuid",
        _ => "'a'::text",
    };
    format!("{value} AS {}", identifier(&column.name))
}
