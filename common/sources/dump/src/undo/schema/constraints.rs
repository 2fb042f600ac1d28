//! Divides the creation of a constraint or an index into transactions, so that none blocks readers while it reads the table.

use super::object::Object;
use crate::sql::identifier;

/// The name of a constraint or an index until it is complete.
const PENDING: &str = "holdfast_undo";

/// The transactions that create one object.
pub(in crate::undo) struct Stages {
    /// The name in SQL syntax.
    pub table: String,
    pub statements: Vec<String>,
    /// Removes what remains after a stage has failed, or after an interruption.
    pub cleanup: String,
}

/// Returns `None` unless the object belongs to `table`, for the other kinds of object, and for keys with options.
pub(super) fn stages(object: &Object, table: &Object) -> Option<Stages> {
    let member = object.key.name.strip_prefix(&format!("{} ", table.key.name));
    let name = member.map(identifier);
    let table = table.table.as_ref()?;
    let create = object.create.trim_end();
    let alter = format!("ALTER TABLE ONLY {table}");
    let validate = format!("{alter} VALIDATE CONSTRAINT {PENDING};");
    let mut cleanup = format!("{alter} DROP CONSTRAINT IF EXISTS {PENDING};");
    let statements = match object.key.kind.as_str() {
        "INDEX" => vec![create.to_owned()],
        // A valid check saves SET NOT NULL its scan.
        "NOT NULL" => vec![
            // This fails if a row lacks a value, because the check would reject all updates of that row.
            format!(
                "SELECT 1 / (count(*) = 0)::int FROM ONLY {table} WHERE num_nulls({}) = 1;",
                name.as_ref()?
            ),
            format!(
                "{alter} ADD CONSTRAINT {PENDING} CHECK ({} IS NOT NULL) NO INHERIT NOT VALID;",
                name?
            ),
            validate,
            format!("{create}{cleanup}"),
        ],
        "CHECK CONSTRAINT" | "FK CONSTRAINT" if !create.ends_with(" NOT VALID;") => {
            let name = name?;
            vec![
                format!(
                    "{} NOT VALID; {alter} RENAME CONSTRAINT {name} TO {PENDING};",
                    create.strip_suffix(';')?
                ),
                validate,
                format!("{alter} RENAME CONSTRAINT {PENDING} TO {name};"),
            ]
        }
        "CONSTRAINT" if name.is_some() => {
            let (start, columns) = create.strip_suffix(");")?.split_once(" UNIQUE (")?;
            if columns.contains(')') {
                return None;
            }
            cleanup = format!(
                "DROP INDEX IF EXISTS {}.{PENDING};",
                identifier(&object.key.schema)
            );
            let (settings, _) = start.split_once("ALTER TABLE ")?;
            vec![
                format!("{settings}CREATE UNIQUE INDEX {PENDING} ON {table} ({columns});"),
                format!("{start} UNIQUE USING INDEX {PENDING};"),
            ]
        }
        _ => return None,
    };
    Some(Stages {
        table: table.clone(),
        statements,
        cleanup,
    })
}
