//! Applies the rules to the strings in definitions. It reads the statements that `pg_dump` wrote, so it covers every
//! kind of object. The body of a function is one string, and a long number also counts as one.

use super::{
    plan::Problems,
    rules::{ColumnRule, Rule, Rules},
};
use crate::{database::rewrite::Entry, sql::literal};
use std::{collections::HashMap, ops::Range};

/// The kinds of entry that contain only names, encodings, locales and the numbers of sequences.
const WITHOUT_VALUES: [&str; 6] = [
    "ENCODING",
    "STDSTRINGS",
    "SEARCHPATH",
    "DATABASE",
    "SEQUENCE",
    "SEQUENCE SET",
];
/// The server accepts these casts only for the name of an object.
const NAME_CASTS: [&str; 2] = ["::regclass", "::regconfig"];
/// Shorter strings, such as `{}`, and shorter numbers need no rule.
const STRING_LEN_MIN: usize = 3;
const NUMBER_LEN_MIN: usize = 7;
const DIGEST_LEN: usize = 24;
/// Follows the name of a view in the name of the rule that has its query.
const VIEW_RULE: &str = " _RETURN";
/// Precedes each column and constraint in `CREATE TABLE`.
const ITEM_INDENT: &str = "\n    ";

/// A string that needs a rule.
pub(super) struct Found {
    /// Its position in the statement, including the quotes.
    range: Range<usize>,
    pub text: String,
    /// The part of its line that precedes it.
    pub context: String,
    /// If the statement creates a table, the column in whose definition it is.
    pub column: Option<String>,
}

impl Found {
    /// The key of a rule that does not show the text.
    pub fn digest(&self) -> String {
        digest(&self.text)
    }

    /// Describes its object and, in a table, its column.
    pub fn place(&self, entry: &Entry) -> String {
        let object = describe(entry);
        match &self.column {
            Some(column) if entry.is_any(&["TABLE", "FOREIGN TABLE"]) => {
                format!("column {column} of {object}")
            }
            _ => object,
        }
    }
}

fn digest(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..DIGEST_LEN].to_owned()
}

/// The rule that applies to a string.
pub(super) fn rule_of<'r>(rules: &'r Rules, text: &str) -> Option<&'r ColumnRule> {
    let rule = (rules.strings.get(&digest(text))).or_else(|| rules.strings.get(text));
    rule.filter(|_| text.len() >= STRING_LEN_MIN)
}

/// The kind and name of an entry's object, on one line.
pub(super) fn describe(entry: &Entry) -> String {
    let [kind, schema, name] = entry.object.each_ref().map(|part| String::from_utf8_lossy(part));
    let (kind, name) = match name.strip_suffix(VIEW_RULE) {
        Some(view) if is_view_query(entry) => ("view", view),
        _ => (&*kind, &*name),
    };
    let dot = if schema.is_empty() { "" } else { "." };
    format!("{} {schema}{dot}{name}", kind.to_lowercase()).replace(char::is_control, " ")
}

/// Whether the entry has the query of a view that an earlier entry creates as a placeholder, which returns nulls.
fn is_view_query(entry: &Entry) -> bool {
    entry.is_any(&["RULE"]) && entry.object[2].ends_with(VIEW_RULE.as_bytes())
}

pub(super) fn of_entry(entry: &Entry) -> Vec<Found> {
    if entry.is_any(&WITHOUT_VALUES) {
        return Vec::new();
    }
    find(&String::from_utf8_lossy(entry.statement()))
}

/// Finds the strings in a statement of `pg_dump`, which escapes a quote only by doubling it.
pub(super) fn find(statement: &str) -> Vec<Found> {
    let mut found = Vec::new();
    let mut end = 0;
    let mut column = None;
    while end < statement.len() {
        let start = end;
        let (len, text) = token(&statement[start..]);
        end += len;
        let Some(text) = text else {
            // Only tokens outside strings are read, so the name cannot be a part of a value.
            let (before, word) = (&statement[..start], &statement[start..end]);
            let is_identifier = word.starts_with(|first: char| matches!(first, 'a'..='z' | '_' | '"'));
            if is_identifier && before.ends_with(ITEM_INDENT) {
                column = Some(word);
            } else if (word == "CONSTRAINT" && before.ends_with(ITEM_INDENT))
                || (word == ")" && before.ends_with('\n'))
            {
                column = None;
            }
            continue;
        };
        let context = statement[..start].rsplit('\n').next().unwrap_or_default();
        let is_name = NAME_CASTS.iter().any(|cast| statement[end..].starts_with(cast));
        // Partitions for the next period or range of numbers are created without a migration.
        let is_bound = context.contains(" FOR VALUES FROM (")
            && (text.chars()).all(|character| character.is_ascii_digit() || " +-.:".contains(character));
        if text.len() >= STRING_LEN_MIN && !is_name && !is_bound {
            found.push(Found {
                range: start..end,
                text,
                context: context.into(),
                column: column.map(|name| name.replace(char::is_control, " ")),
            });
        }
    }
    found
}

/// The length of the first token, and its text if it is a value. A quote that is not closed extends to the end.
fn token(sql: &str) -> (usize, Option<String>) {
    let is_word = |character: char| character.is_ascii_alphanumeric() || character == '_';
    if let Some(name) = sql.strip_prefix('"') {
        return (name.find('"').map_or(1, |len| len + 2), None);
    }
    if let Some(mut rest) = sql.strip_prefix('\'').or_else(|| sql.strip_prefix("E'")) {
        let mut parts = Vec::new();
        loop {
            let (part, after) = rest.split_once('\'').unwrap_or((rest, ""));
            parts.push(part);
            match after.strip_prefix('\'') {
                Some(more) => rest = more,
                None => return (sql.len() - after.len(), Some(parts.join("'"))),
            }
        }
    }
    if let Some(tagged) = sql.strip_prefix('$')
        && let Some(rest) = tagged.trim_start_matches(is_word).strip_prefix('$')
    {
        let tag = &sql[..sql.len() - rest.len()];
        let (body, after) = rest.split_once(tag).unwrap_or((rest, ""));
        return (sql.len() - after.len(), Some(body.into()));
    }
    if sql.starts_with(|first: char| first.is_ascii_digit()) {
        let rest = sql.trim_start_matches(|character: char| character.is_ascii_digit() || character == '.');
        let number = &sql[..sql.len() - rest.len()];
        return (
            number.len(),
            (number.len() >= NUMBER_LEN_MIN).then(|| number.into()),
        );
    }
    let word_len = sql.len() - sql.trim_start_matches(is_word).len();
    (word_len.max(sql.ceil_char_boundary(1)), None)
}

/// Replaces strings and removes entries. Returns the omitted objects, except comments.
pub(super) fn apply(rules: &Rules, entries: &mut Vec<Entry>, problems: &mut Problems) -> Vec<String> {
    // The line of the rule for each omitted ID. An entry follows those that it needs.
    let mut omitted = HashMap::new();
    let mut names = Vec::new();
    for entry in entries.iter_mut() {
        let is_comment = entry.is_any(&["COMMENT"]);
        let object = describe(entry);
        let mut statement = String::from_utf8_lossy(entry.statement()).into_owned();
        let mut omitted_by = entry.needs.iter().find_map(|id| omitted.get(id).copied());
        let mut undecided = Vec::new();
        for found in of_entry(entry).into_iter().rev() {
            let rule = rule_of(rules, &found.text);
            let (rule, line) = rule.map_or((&Rule::Review, 0), |ColumnRule { rule, line }| (rule, *line));
            match rule {
                Rule::Keep => {}
                Rule::Replace(text) => statement.replace_range(found.range, &literal(text)),
                _ if is_comment || *rule == Rule::Omit => omitted_by = Some(line),
                _ => undecided.push((line, found.place(entry))),
            }
        }
        if let Some(line) = omitted_by {
            // The parent of a partition that is not attached would lack its rows.
            if entry.is_any(&["TABLE", "TABLE ATTACH"]) || is_view_query(entry) {
                problems.add(line, format!("{object} cannot be omitted; use `replace`"));
            }
            omitted.insert(entry.id, line);
            names.extend((!is_comment).then_some(object));
            continue;
        }
        // Messages are stored in the catalog, so they contain neither the string nor its digest.
        for (line, place) in undecided {
            problems.add_unknown_string(line, &place);
        }
        if statement.as_bytes() != entry.statement() {
            entry.set_statement(statement.as_bytes());
        }
    }
    entries.retain(|entry| !omitted.contains_key(&entry.id));
    names
}
