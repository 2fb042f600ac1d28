//! Masks a database of a scratch server. The rows are not changed there: each table is read through a query that
//! computes the masked values, so no original value can remain in the result.

mod plan;
mod proposal;
mod rules;
mod schema;
mod strings;
#[cfg(test)]
mod tests;

pub use rules::Rules;

use crate::{
    Client, DumpError, Result,
    client::MONETARY_LOCALE,
    database::{
        masked::{self, Selection},
        rewrite::Contents,
    },
    sql::{list, literal},
};
use holdfast_restore::list_first;
use plan::{LISTED_MAX, Plan, Problems};
use schema::{Name, Table};
use std::io::Write;

/// The schema of the functions on the scratch server.
const SCHEMA: &str = "holdfast_mask";
const WORDS: &str = include_str!(concat!(env!("OUT_DIR"), "/words.sql"));
/// Keeps the database's settings and event triggers from changing the result.
const SETTINGS: [(&str, &str); 6] = [
    ("session_replication_role", "replica"),
    ("row_security", "off"),
    ("DateStyle", "ISO"),
    ("bytea_output", "hex"),
    ("lc_monetary", MONETARY_LOCALE),
    ("check_function_bodies", "off"),
];
/// The planner's cost of a row from a parallel worker. It makes workers worthwhile only if a value is computed.
const PARALLEL_ROW_COST: &str = "0.01";

/// Proposes rules for a database of a scratch server, which is changed. Also returns the number of rules that the user
/// must decide on.
pub fn propose(client: &Client) -> Result<(String, usize)> {
    let (tables, columns) = proposal::write(&inspect(client)?);
    let (section, strings) = proposal::write_strings(&read_definitions(client)?.entries);
    Ok((tables + &section, columns + strings))
}

fn inspect(client: &Client) -> Result<Vec<Table>> {
    client.query(include_str!("mask/schema.sql"))
}

/// Rules that have been checked against a database.
pub struct Masker {
    /// The masked definitions. A single table needs none.
    contents: Option<Contents>,
    /// The key of the pseudonyms, in hexadecimal.
    key: String,
    plan: Plan,
    /// How the definitions of the copy differ from the original ones.
    pub note: Option<String>,
}

impl Masker {
    /// Checks the rules without reading a row. `definitions` must be a superuser's connection to a scratch server,
    /// which is changed. With `table`, a name in SQL syntax, only that table is masked.
    pub fn prepare(definitions: &Client, rules: &Rules, key: &str, table: Option<&str>) -> Result<Self> {
        let schema = inspect(definitions)?;
        let only = table.map(|table| find(definitions, &schema, table)).transpose()?;
        let mut problems = Problems::default();
        let mut masker = Self {
            plan: Plan::new(rules, &schema, only.as_ref(), &mut problems),
            contents: None,
            note: None,
            key: key.into(),
        };
        let can_probe = problems.is_empty();
        if only.is_none() {
            let contents = masker.contents.insert(read_definitions(definitions)?);
            let omitted = strings::apply(rules, &mut contents.entries, &mut problems);
            masker.note =
                (!omitted.is_empty()).then(|| format!("the rules omit {}", list_first(&omitted, LISTED_MAX)));
        }
        if !can_probe {
            problems.check(rules)?;
        }
        let probes = &masker.plan.probes;
        let failures: Vec<Option<String>> = masker.session(definitions)?.query(&format!(
            "SET search_path = public; SELECT to_json(ARRAY(SELECT {SCHEMA}.probe(query) \
             FROM unnest(ARRAY[{}]::text[]) WITH ORDINALITY AS probes (query, number) ORDER BY number))",
            list(probes.iter().map(|probe| literal(&probe.query)))
        ))?;
        for (probe, failure) in probes.iter().zip(failures) {
            match failure {
                Some(cause) if cause.is_empty() => problems.add(probe.line, probe.problem.clone()),
                Some(cause) => problems.add(probe.line, format!("{}: {cause}", probe.problem)),
                None => {}
            }
        }
        problems.check(rules).map(|()| masker)
    }

    /// Writes an archive for `pg_restore`, and returns its number of rows. `rows` is the database of
    /// [`Self::prepare`], or another one with the same tables. Up to `jobs` of its processes mask each table.
    pub fn write_archive(&self, rows: &Client, jobs: usize, output: &mut dyn Write) -> Result<u64> {
        let Some(contents) = &self.contents else {
            return Err(DumpError::invalid("an archive holds all tables"));
        };
        let session = (self.session(rows)?)
            .with_setting(
                "max_parallel_workers_per_gather",
                &jobs.saturating_sub(1).to_string(),
            )
            .with_setting("parallel_tuple_cost", PARALLEL_ROW_COST);
        let tables = self.plan.tables.iter().filter(|table| !table.is_partitioned);
        let selections = Vec::from_iter(tables.map(|table| Selection {
            schema: &table.name.0,
            table: &table.name.1,
            query: &table.query,
        }));
        masked::write_archive(contents, &session, &selections, output)
    }

    /// Writes the table of [`Self::prepare`] as CSV with a header.
    pub fn write_csv(&self, rows: &Client, output: &mut dyn Write) -> Result<()> {
        let [table] = &self.plan.tables[..] else {
            return Err(DumpError::invalid("a CSV file holds exactly one table"));
        };
        masked::write_csv(&self.session(rows)?, &table.query, output)
    }

    /// Installs the functions in the client's database, and returns a client that can call them. The key is passed in
    /// the environment, so it appears in no argument, statement or log.
    fn session(&self, client: &Client) -> Result<Client> {
        let client = (SETTINGS.iter()).fold(client.clone(), |client, (name, value)| {
            client.with_setting(name, value)
        });
        client.execute(&format!(
            "DROP SCHEMA IF EXISTS {SCHEMA} CASCADE; CREATE SCHEMA {SCHEMA};\n{WORDS}{}",
            include_str!("mask/functions.sql")
        ))?;
        Ok(client.with_setting(&format!("{SCHEMA}.key"), &self.key))
    }
}

/// Removes the settings and options that no copy has, and returns the remaining definitions.
fn read_definitions(client: &Client) -> Result<Contents> {
    client.query::<bool>(concat!(
        include_str!("mask/definitions.sql"),
        "SELECT to_json(true)"
    ))?;
    masked::read_contents(client, SCHEMA)
}

fn find(client: &Client, schema: &[Table], table: &str) -> Result<Name> {
    let name: Option<Name> = client.query(&format!(
        "SET search_path = public; SELECT coalesce((SELECT json_build_array(nspname, relname) FROM pg_class c \
         JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = to_regclass({})), 'null')",
        literal(table)
    ))?;
    name.filter(|name| schema.iter().any(|table| table.name == *name))
        .ok_or_else(|| DumpError::not_found(format!("the database has no table {table:?}")))
}
