//! Finds the side effects of a restore on the target, beyond the objects that it restores.

use crate::{Client, DumpError, Result, sql::literal};
use holdfast_core::Code;

/// Returns a warning if a new table in `schema` would join publications.
pub(crate) fn of_new_table(target: &Client, schema: &str) -> Result<Option<String>> {
    let in_schema = if target.major >= 15 {
        format!(
            "OR oid IN (SELECT pnpubid FROM pg_publication_namespace JOIN pg_namespace n ON n.oid = pnnspid \
             WHERE nspname = {})",
            literal(schema)
        )
    } else {
        String::new()
    };
    let query = format!("SELECT pubname FROM pg_publication WHERE puballtables {in_schema}");
    Ok(names(target, &query)?.map(|names| {
        format!(
            "the new table joins the publications {names}; REPLICATION STOPS on each subscriber until it has an \
             empty table of that name"
        )
    }))
}

/// Returns a warning if a new partition of `parent`, a name in SQL syntax, would be published through an ancestor.
pub(crate) fn of_new_partition(target: &Client, parent: &str) -> Result<Option<String>> {
    let ancestors = format!(
        "SELECT relid::oid FROM pg_partition_ancestors(to_regclass({}))",
        literal(parent)
    );
    let in_schema = if target.major >= 15 {
        format!(
            "OR oid IN (SELECT pnpubid FROM pg_publication_namespace JOIN pg_class c ON relnamespace = pnnspid \
             WHERE c.oid IN ({ancestors}))"
        )
    } else {
        String::new()
    };
    let query = format!(
        "SELECT pubname FROM pg_publication \
         WHERE oid IN (SELECT prpubid FROM pg_publication_rel WHERE prrelid IN ({ancestors})) {in_schema}"
    );
    Ok(names(target, &query)?.map(|names| {
        format!(
            "the publications {names} send the restored rows of the partitions of {parent}; REPLICATION STOPS on each \
             subscriber that still has these rows, until they are deleted there"
        )
    }))
}

/// Fails if there are warnings about published rows, and the database has a consumer of publications.
pub(crate) fn check_consumers(target: &Client, warnings: &[String]) -> Result<()> {
    if warnings.is_empty() {
        return Ok(());
    }
    let Some(slots) = foreign_slots(target, "current_database()")? else {
        return Ok(());
    };
    let message = format!(
        "nothing was changed, because {}; prepare the consumers of the replication slots {slots}, and repeat the \
         command with --republish",
        warnings.join("; ")
    );
    Err(DumpError::unsupported(message))
}

/// The names of a database's replication slots, except that of an agent's running stream. `database` is an SQL expression.
fn foreign_slots(client: &Client, database: &str) -> Result<Option<String>> {
    let query = format!(
        "SELECT slot_name FROM pg_replication_slots WHERE database = {database}
            AND NOT (active AND plugin = 'test_decoding' AND starts_with(slot_name, 'holdfast_'))"
    );
    names(client, &query)
}

/// Returns a warning if replacing rows of `table`, a quoted name, can change other tables.
pub(crate) fn of_replaced_rows(target: &Client, table: &str) -> Result<Option<String>> {
    // Foreign keys to the primary key are ignored: rows are matched by that key, so its values never change.
    let query = format!(
        "SELECT f.conrelid::regclass::text FROM pg_constraint f WHERE f.contype = 'f' \
         AND f.confrelid = {}::regclass AND f.confupdtype IN ('c', 'n', 'd') AND NOT EXISTS (SELECT FROM pg_constraint p \
         WHERE p.conrelid = f.confrelid AND p.contype = 'p' AND f.confkey <@ p.conkey)",
        literal(table)
    );
    Ok(names(target, &query)?
        .map(|names| format!("foreign keys with an ON UPDATE action can change rows of {names}")))
}

/// Returns a note on the subscriptions that stay with the previous database when `name` is replaced.
///
/// # Errors
/// `Conflict` if it has replication slots. They would stay with it too, and retain WAL until the disk is full.
pub fn of_replaced_database(client: &Client, name: &str) -> Result<Option<String>> {
    let quoted = literal(name);
    if let Some(slots) = foreign_slots(client, &quoted)? {
        return Err(DumpError::conflict(format!(
            "database {name:?} has the replication slots {slots}, which cannot follow its replacement; drop them with \
             pg_drop_replication_slot(), and set up their consumers again afterwards, or use --as"
        ))
        .with_code(Code::NeedsRename));
    }
    let query = format!(
        "SELECT subname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE datname = {quoted}"
    );
    Ok(names(client, &query)?.map(|subscriptions| {
        format!("the subscriptions {subscriptions} stay with the previous database; drop them there, and create them again")
    }))
}

/// The first ten names that a query returns, quoted and joined by commas. `None` if there are none.
fn names(client: &Client, query: &str) -> Result<Option<String>> {
    let names: Vec<String> = client.query(&format!("SELECT to_json(ARRAY({query} ORDER BY 1 LIMIT 10))"))?;
    let quoted: Vec<String> = names.iter().map(|name| format!("{name:?}")).collect();
    Ok((!quoted.is_empty()).then(|| quoted.join(", ")))
}
