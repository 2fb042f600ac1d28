//! Copies tables, or some of their rows, from a scratch server to another server in one transaction.
//! The *scratch server* is a temporary server into which the backup has been restored. The *target* is the server that
//! receives the rows. A table that is missing on the target is created; otherwise the rows are merged into it.

mod compare;
mod description;
mod merge;
mod name;
mod transaction;

pub use compare::Comparison;
pub use description::Table;
pub use merge::Triggers;
pub use name::refuse_folded_name;

use crate::{
    Client, DumpError, Result,
    client::MONETARY_LOCALE,
    side_effects,
    sql::{EMPTY_SEARCH_PATH, identifier, list, literal, quoted, verbatim},
};
use description::{Column, Lookup};
use holdfast_core::{ErrorKind, HasKind as _};
use merge::Merge;
use std::{
    collections::BTreeSet,
    io::{BufRead as _, BufReader, Read as _, Write},
};

/// Maximum number of bytes of a row that are processed at once. Longer rows are split into parts.
pub(crate) const LINE_PART_MAX: u64 = 1 << 20;
/// Session settings for `COPY`. ISO dates are exact as text, and `row_security = off` raises an error instead of hiding
/// rows. `Client` neutralises the other settings.
const COPY_SETTINGS: &str = "SET DateStyle = ISO; SET row_security = off;\n";
/// Lock timeout of a restore. While the restore waits for a lock, the application's sessions queue behind it.
pub(crate) const LOCK_WAIT_MAX: &str = "30s";
/// Maximum number of tables in one transaction. It keeps the output of `psql` within the capacity of a pipe.
const TABLES_MAX: usize = 500;

/// Which rows to copy, and how.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// The table's name in SQL syntax. The default schema is `public`.
    pub table: String,
    /// An SQL condition. It must come from the local user, because a superuser evaluates it.
    pub condition: Option<String>,
    /// Another name for the table on the target.
    pub rename: Option<String>,
    /// Overwrite rows that have the same primary key.
    pub replace: bool,
    /// Omit ownership and privileges.
    pub no_owner: bool,
    /// Create the table although a publication sends its rows to subscribers.
    pub republish: bool,
    /// How to treat triggers. Required if the table on the target has any.
    pub triggers: Option<Triggers>,
    /// The search path while the table and its indexes are created. The default is empty.
    pub search_path: Option<String>,
}

/// The result of a table copy.
#[derive(Debug)]
pub struct Outcome {
    /// The table on the target.
    pub table: String,
    /// Whether the table was missing on the target.
    pub is_created: bool,
    /// Number of matching rows in the backup.
    pub selected: u64,
    /// Number of rows that were inserted or overwritten.
    pub written: u64,
    /// Notes on the parts that were not restored.
    pub notes: Vec<String>,
}

/// Tables that are copied in one transaction.
pub struct Batch<'b> {
    /// The tables, in any order. All must have the same `no_owner` and `search_path`.
    pub requests: &'b [Request],
    /// Whether the scratch server was recovered from a physical backup, so that its files can be compared with the
    /// target's.
    pub is_physical: bool,
    /// Stop after the comparison.
    pub dry_run: bool,
    /// Receives each warning about later changes, before the first row is written. The outcome's notes repeat them.
    pub on_warning: &'b dyn Fn(&str),
}

/// Copies the rows from the scratch server `source` to `target`. A dry run only counts and compares them.
///
/// # Errors
/// If the request is refused or either server fails. The target's transaction is then rolled back.
pub fn copy(source: &Client, target: &Client, request: &Request, dry_run: bool) -> Result<Outcome> {
    let batch = Batch {
        requests: std::slice::from_ref(request),
        is_physical: false,
        dry_run,
        on_warning: &|_| (),
    };
    let (outcome, _) = (copy_all(source, target, &batch)?.pop())
        .ok_or_else(|| DumpError::new(ErrorKind::Internal, "the copy has no result"))?;
    Ok(outcome)
}

/// Like [`copy`], for several tables, which may have foreign keys to each other. A repeated table is copied once.
///
/// # Errors
/// Those of [`copy`]. No table is then changed.
pub fn copy_all(source: &Client, target: &Client, batch: &Batch<'_>) -> Result<Vec<(Outcome, Comparison)>> {
    let source = &source.with_setting("lc_monetary", MONETARY_LOCALE);
    let target = &target
        .with_setting("lc_monetary", MONETARY_LOCALE)
        .with_setting("lock_timeout", LOCK_WAIT_MAX);
    let described = describe(source, target, batch.requests)?;
    let mut copies = Vec::new();
    for (index, (request, table, destination)) in described.iter().enumerate() {
        copies.push(TableCopy::new(
            source,
            target,
            index,
            request,
            table,
            destination,
        )?);
    }
    let is_needless = |copy: &TableCopy<'_>| {
        copy.selected == 0 && (copy.request.condition.is_some() || copy.merge().is_some())
    };
    if copies.iter().all(is_needless) {
        return Err(DumpError::not_found(
            "no row in the backup matches; nothing was changed; check --where, or select another time with --at",
        ));
    }
    let merges: Vec<_> = copies.iter().filter_map(TableCopy::merge).collect();
    if let (Some(merge), 2..) = (merges.iter().find(|merge| merge.fires_rule()), merges.len()) {
        let message = format!(
            "the rules of {} cannot fire in a restore of several tables; restore it separately, or use --triggers disable",
            merge.name
        );
        return Err(DumpError::unsupported(message));
    }
    let mut outcomes = Vec::new();
    for copy in &copies {
        outcomes.push(copy.outcome(target, &copies)?);
    }
    let results = transaction::run(target, &copies, batch).map_err(|error| advise(&copies, error))?;
    let finish = |(mut outcome, mut result): (Outcome, transaction::Transferred)| {
        result.warnings.append(&mut outcome.notes);
        (outcome.notes, outcome.written) = (result.warnings, result.written);
        (outcome, result.comparison)
    };
    Ok(outcomes.into_iter().zip(results).map(finish).collect())
}

/// Describes each requested table on the scratch server and on the target.
fn describe<'r>(
    source: &Client,
    target: &Client,
    requests: &'r [Request],
) -> Result<Vec<(&'r Request, Table, Lookup)>> {
    if requests.len() > TABLES_MAX {
        return Err(DumpError::invalid(format!(
            "a restore can specify at most {TABLES_MAX} tables"
        )));
    }
    if requests.len() > 1 && requests.iter().any(|request| request.rename.is_some()) {
        return Err(DumpError::invalid("--as cannot be used with several tables"));
    }
    let mut described: Vec<(&Request, Table, Lookup)> = Vec::new();
    for request in requests {
        refuse_folded_name(source, &request.table)?;
        let table = Table::require(source, &request.table)?;
        let overlaps = |other: &Table| other.tree.iter().any(|part| table.tree.contains(part));
        match described.iter().find(|(_, other, _)| overlaps(other)) {
            Some((_, other, _)) if other.tree.first() == table.tree.first() => continue,
            Some((other, ..)) => {
                return Err(DumpError::invalid(format!(
                    "one of {:?} and {:?} is a partition of the other; specify only one of them",
                    other.table, request.table
                )));
            }
            None => {}
        }
        let destination = Lookup::find(target, request.rename.as_ref().unwrap_or(&request.table))?;
        described.push((request, table, destination));
    }
    Ok(described)
}

/// Adds advice to an SQL error that the target reported.
fn advise(copies: &[TableCopy<'_>], error: DumpError) -> DumpError {
    let text = error.to_string();
    if error.kind() == ErrorKind::Interrupted || !text.contains("ERROR:") {
        return error;
    }
    let [copy] = copies else {
        return error.advise(if text.contains("duplicate key") {
            "no table was changed; a later row has the same unique value, so restore that table alone with --where or \
             --as NAME, or use `holdfastctl undo --skip-conflicts`"
        } else {
            "no table was changed; add --table for each table that these depend on, or restore one with --as NAME"
        });
    };
    error.advise(match (&copy.destination.table, &copy.request.rename) {
        (Some(_), _) => "no rows were restored; --as NAME restores them into a new table",
        (None, None) => {
            "the table was not created; create or restore what it depends on first, or use --as NAME to restore \
             only its columns and rows"
        }
        (None, Some(_)) => {
            "the table was not created; it needs the privilege to create it and the types of its columns on the target"
        }
    })
}

/// The copy of one table.
struct TableCopy<'c> {
    /// The scratch server.
    source: &'c Client,
    /// The position of the table in its batch.
    index: usize,
    /// The statements that configure a session that reads rows.
    settings: String,
    request: &'c Request,
    /// The table on the scratch server.
    table: &'c Table,
    /// The table's name on the target, and its description if it exists there.
    destination: &'c Lookup,
    /// The columns that are copied.
    columns: Vec<&'c Column>,
    /// The number of matching rows in the backup.
    selected: u64,
    notes: Vec<String>,
}

impl<'c> TableCopy<'c> {
    /// Checks the request and counts its rows.
    fn new(
        source: &'c Client,
        target: &Client,
        index: usize,
        request: &'c Request,
        table: &'c Table,
        destination: &'c Lookup,
    ) -> Result<Self> {
        // Only the columns that the target computes are left out. A generated column that is missing on the target, or
        // ordinary there, needs the stored value.
        let is_computed = |column: &Column| match &destination.table {
            Some(existing) => existing
                .columns
                .iter()
                .any(|other| other.name == column.name && other.is_generated),
            None => column.is_generated && request.rename.is_none(),
        };
        let mut notes = Vec::new();
        let mut settings = COPY_SETTINGS.to_owned();
        if request.condition.is_some() {
            // The condition must select the same rows as it would on the target.
            let (zone, style): (String, String) = target.query(
                "SELECT json_build_array(current_setting('TimeZone'), current_setting('DateStyle'))",
            )?;
            settings = format!(
                "SET TimeZone = {}; SET DateStyle = {}; {settings}",
                literal(&zone),
                literal(&style)
            );
            notes.push(format!(
                "--where uses the target's time zone {zone:?} and date style {style:?}"
            ));
        }
        let mut copy = Self {
            source,
            index,
            settings,
            request,
            columns: table
                .columns
                .iter()
                .filter(|column| !is_computed(column))
                .collect(),
            table,
            destination,
            selected: 0,
            notes,
        };
        copy.check(target)?;
        let triggers = copy.check_triggers()?;
        copy.notes.extend(triggers);
        copy.selected = copy.count_selected()?;
        Ok(copy)
    }

    /// The outcome before anything is written. `all` is the whole batch.
    fn outcome(&self, target: &Client, all: &[Self]) -> Result<Outcome> {
        let (table, is_created) = (self.destination.quoted(), self.destination.table.is_none());
        let mut notes = [self.notes.clone(), self.differences(all)].concat();
        if is_created {
            let published = side_effects::of_new_table(target, &self.destination.schema)?;
            if !self.request.republish {
                side_effects::check_consumers(target, published.as_slice())?;
            }
            notes.extend(published);
        } else if self.request.replace {
            notes.extend(side_effects::of_replaced_rows(target, &table)?);
        }
        if all.len() > 1 {
            notes
                .iter_mut()
                .for_each(|note| *note = format!("{table}: {note}"));
        }
        Ok(Outcome {
            table,
            is_created,
            selected: self.selected,
            written: 0,
            notes,
        })
    }

    /// Whether the table has a foreign key to another table of the batch, in the backup.
    fn refers_to(&self, other: &Self) -> bool {
        (other.table.referrers.iter()).any(|referrer| self.table.tree.contains(referrer))
    }

    /// Fails if the rows cannot be copied safely into the destination.
    fn check(&self, target: &Client) -> Result<()> {
        let name = self.destination.quoted();
        if self.table.has_foreign_partition {
            let message = "the table has a foreign table as a partition, whose rows are not in the backup; \
                restore each local partition with --table";
            return Err(DumpError::unsupported(message));
        }
        let problem = match &self.destination.table {
            None if self.table.is_partition && self.request.rename.is_none() => {
                "is a partition; create it first"
            }
            Some(table) if !matches!(table.kind, 'r' | 'p') => "is not a table on the target",
            Some(table)
                if table.key.is_empty()
                    && target.query::<bool>(&format!("SELECT to_json(EXISTS (SELECT FROM {name}))"))? =>
            {
                "has rows but no primary key, so existing rows cannot be recognised"
            }
            Some(table)
                if !table
                    .key
                    .iter()
                    .all(|key| self.table.columns.iter().any(|column| column.name == *key)) =>
            {
                "has a primary key that the backup lacks, so existing rows cannot be recognised"
            }
            _ => return Ok(()),
        };
        Err(DumpError::conflict(format!(
            "{name} {problem}; --as NAME restores into a new table"
        )))
    }

    /// Counts the rows on the scratch server that match the request's condition.
    fn count_selected(&self) -> Result<u64> {
        let count = verbatim(self.select("count(*)").as_bytes(), "UTF8");
        let output = self.source.execute(&format!(
            "RESET search_path; {}BEGIN READ ONLY;\n{count}",
            self.settings
        ))?;
        output
            .trim()
            .parse()
            .map_err(|_| DumpError::invalid("--where must be a single condition"))
    }

    /// How the result differs from the table in the backup.
    fn differences(&self, all: &[Self]) -> Vec<String> {
        let (table, request, mut notes) = (self.table, self.request, Vec::new());
        let is_created = self.destination.table.is_none();
        // The foreign keys of the other created tables are restored with them.
        let created = || all.iter().filter(|copy| copy.destination.table.is_none());
        let restored = (table.referrers.iter())
            .filter(|referrer| created().any(|copy| copy.table.tree.contains(referrer)));
        let dependents = table.dependents.saturating_sub(restored.count() as u64);
        if is_created && request.rename.is_none() && dependents > 0 {
            notes.push(format!(
                "dependent views, foreign keys and child tables are not restored; the table had {dependents}"
            ));
        }
        if is_created && request.rename.is_none() && !table.attachments.is_empty() {
            let names = (table.attachments.iter()).map(|(kind, name)| format!("{kind} {name:?}"));
            notes.push(format!(
                "publication memberships and extended statistics are not restored; the table had {}",
                list(names)
            ));
        }
        if is_created && (request.rename.is_some() || request.no_owner) {
            notes.push("only its owner has privileges on the new table".into());
        }
        if is_created && table.has_parent {
            notes.push(
                "the table inherits columns; one that was added to its parent later may have another position".into(),
            );
        }
        if table.has_children {
            notes.push(
                "the rows of its child tables are not restored; restore each child table separately".into(),
            );
        }
        notes.extend(self.merge().iter().flat_map(|merge| merge.differences(table)));
        notes
    }

    /// The merge into the existing table, or `None` if the target lacks the table.
    fn merge(&self) -> Option<Merge<'_>> {
        Some(Merge {
            name: self.destination.quoted(),
            index: self.index,
            rows: format!("pg_temp.holdfast_rows_{}", self.index),
            mode: self.request.triggers,
            table: self.destination.table.as_ref()?,
            columns: &self.columns,
            replace: self.request.replace,
        })
    }

    /// Returns a note if the table on the target has triggers. Fails if the request does not say how to treat them.
    fn check_triggers(&self) -> Result<Option<String>> {
        let Some(names) = self.merge().and_then(|merge| merge.trigger_names()) else {
            return Ok(None);
        };
        match self.request.triggers {
            Some(Triggers::Fire) => Ok(Some(format!(
                "these triggers or rules fire for written rows and may change them: {names}"
            ))),
            Some(Triggers::Disable) => Ok(Some(format!(
                "these triggers or rules do not fire for the restored rows: {names}"
            ))),
            None => Err(DumpError::conflict(format!(
                "{} has triggers or rules that may change the restored rows or other tables: {names}; add `--triggers disable` \
                     to restore the rows exactly, or `--triggers fire` to treat them as new writes",
                self.destination.quoted()
            ))),
        }
    }

    /// The query that selects `expressions` from the requested rows on the scratch server.
    fn select(&self, expressions: &str) -> String {
        // A partitioned table ('p') has its rows in its partitions. For other tables, `ONLY` excludes child tables.
        let only = if self.table.kind == 'p' { "" } else { "ONLY" };
        let name = self.table.quoted_names().next().unwrap_or_default();
        // The line break ends a comment in the condition.
        format!(
            "SELECT {expressions} FROM {only} {name} WHERE ({}\n)",
            self.request.condition.as_deref().unwrap_or("true")
        )
    }

    fn column_list(&self) -> String {
        list(self.columns.iter().map(|column| identifier(&column.name)))
    }

    /// Streams the selected rows from the scratch server to `output`, and returns their number.
    fn send_rows(&self, output: &mut impl Write) -> Result<u64> {
        let query = format!(
            "COPY ({}) TO STDOUT (ENCODING {})",
            self.select(&self.column_list()),
            literal(&self.table.encoding)
        );
        let script = format!(
            "{}BEGIN READ ONLY;\n{}",
            self.settings,
            verbatim(query.as_bytes(), "UTF8")
        );
        self.source.psql()?.run(
            || Ok(()),
            |mut stdin, stdout| {
                stdin.write_all(script.as_bytes())?;
                drop(stdin);
                let (mut input, mut part) = (
                    BufReader::with_capacity(LINE_PART_MAX as usize, stdout),
                    Vec::new(),
                );
                let (mut rows, mut is_line_start) = (0, true);
                while input.by_ref().take(LINE_PART_MAX).read_until(b'\n', &mut part)? > 0 {
                    // Valid rows contain neither an end-of-data marker nor NUL. `psql` would run the following lines as
                    // commands.
                    if (is_line_start && part.starts_with(b"\\.")) || part.contains(&0) {
                        return Err(DumpError::new(
                            ErrorKind::Corrupt,
                            "the scratch server sent an invalid row",
                        ));
                    }
                    output.write_all(&part)?;
                    is_line_start = part.ends_with(b"\n");
                    rows += u64::from(is_line_start);
                    part.clear();
                }
                Ok(rows)
            },
        )
    }

    /// The script that creates the tables `all`, which include this one, on the target. A renamed table gets only the
    /// columns, because the names of indexes and sequences may be in use.
    fn create_script(&self, all: &[&Self]) -> Result<String> {
        let lacking = all.iter().filter(|copy| !copy.destination.has_schema);
        let schemas: BTreeSet<_> = lacking.map(|copy| identifier(&copy.destination.schema)).collect();
        let mut script = String::new();
        script.extend(schemas.iter().map(|schema| format!("CREATE SCHEMA {schema};\n")));
        if self.request.rename.is_some() {
            let columns = list(
                self.columns
                    .iter()
                    .map(|column| format!("{} {}", identifier(&column.name), column.r#type)),
            );
            script += &verbatim(
                format!("CREATE TABLE {} ({columns})", self.destination.quoted()).as_bytes(),
                "UTF8",
            );
        }
        // `pg_dump` writes the privileges last, and assumes that a new table has none. The target's default privileges
        // are therefore revoked just before them.
        let definition = self.dump_section(all, "pre-data")?;
        let is_privilege = |line: &&str| line.starts_with("-- Name: ") && line.contains("; Type: ACL; ");
        let lines = definition
            .split_inclusive('\n')
            .take_while(|line| !is_privilege(line));
        let (objects, privileges) = definition.split_at(lines.map(str::len).sum());
        script += &verbatim(objects.as_bytes(), "UTF8");
        script.extend(all.iter().map(|copy| copy.revoke_default_privileges()));
        Ok(script + &verbatim(privileges.as_bytes(), "UTF8"))
    }

    /// The script that revokes the privileges that `ALTER DEFAULT PRIVILEGES` on the target grants on the new table,
    /// partitions and sequences.
    fn revoke_default_privileges(&self) -> String {
        let mut names = vec![self.destination.quoted()];
        if self.request.rename.is_none() {
            let owned = self.table.sequences.iter().filter(|sequence| sequence.is_owned);
            names.extend(self.table.quoted_names());
            names.extend(owned.map(|sequence| quoted(&sequence.schema, &sequence.name)));
        }
        format!(
            "SET search_path = pg_catalog; SELECT DISTINCT format('REVOKE ALL ON %s FROM %s CASCADE', c.oid::regclass, \
             CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END) FROM pg_class c, aclexplode(c.relacl) a \
             WHERE c.oid = ANY (ARRAY[{}]::regclass[]) AND a.grantee <> c.relowner \\gexec\n",
            list(names.iter().map(|name| literal(name)))
        )
    }

    /// The SQL of one `pg_dump` section of the tables `all`. It is empty for a renamed table.
    fn dump_section(&self, all: &[&Self], section: &str) -> Result<String> {
        if self.request.rename.is_some() {
            return Ok(String::new());
        }
        let mut process = self.source.connected("pg_dump")?;
        process
            .command
            .args(["--encoding=UTF8", "--strict-names", "--section", section]);
        if self.request.no_owner {
            process.command.args(["--no-owner", "--no-privileges"]);
        }
        let names = all.iter().flat_map(|copy| copy.table.quoted_names());
        process.command.args(names.map(|name| format!("--table={name}")));
        let script = String::from_utf8_lossy(&process.output(&[], None)?).into_owned();
        // Recent versions enclose the script in two `psql` commands with a random key, which the server would not
        // understand. Without them, the fallback key makes the replacements match nothing.
        let key = script
            .lines()
            .find_map(|line| line.strip_prefix("\\restrict "))
            .unwrap_or("\n");
        let sql = script
            .replace(&format!("\\restrict {key}"), "")
            .replace(&format!("\\unrestrict {key}"), "");
        let path = literal(self.request.search_path.as_deref().unwrap_or_default());
        let set_path = format!("SELECT pg_catalog.set_config('search_path', {path}, false);");
        Ok(sql
            .replacen("SET lock_timeout = 0;", "", 1)
            .replacen(EMPTY_SEARCH_PATH, &set_path, 1))
    }

    /// The script that moves the table's sequences to their values in the backup, unless they are already beyond them.
    ///
    /// It reads the sequence itself, because `pg_sequence_last_value` is null after `RESTART WITH`.
    fn advance_sequences_script(&self) -> String {
        let table = literal(&self.destination.quoted());
        let statements = self.table.sequences.iter().filter_map(|sequence| {
            let (value, behind) = (sequence.value?, if sequence.is_ascending { "<" } else { ">" });
            let lookup = if sequence.is_owned {
                format!("pg_get_serial_sequence({table}, {})", literal(&sequence.column))
            } else if self.request.rename.is_none() {
                format!("to_regclass({})", literal(&quoted(&sequence.schema, &sequence.name)))
            } else {
                return None;
            };
            Some(format!(
                "SELECT pg_catalog.format('SELECT pg_catalog.setval(%L, ({value})::int8) FROM %s WHERE last_value {behind}= ({value})', s, s) \
                 FROM pg_catalog.{lookup} s WHERE s IS NOT NULL \\gexec\n"
            ))
        });
        statements.collect()
    }
}
