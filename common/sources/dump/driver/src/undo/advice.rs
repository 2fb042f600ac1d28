//! Advises a restore where an undo is impossible.

use holdfast_core::{ErrorKind, Fault, SourceRef, shell};
use holdfast_job::{event::EventId, undo::Order};

/// Maximum number of bytes of a name that are kept in the name of its copy. PostgreSQL allows 63 in all.
const COPY_STEM_MAX: usize = 56;

/// The parts of the `restore` commands that are advised instead of an undo.
pub(super) struct Advice {
    /// The command, up to the selection of the data.
    start: String,
    source: SourceRef,
    /// The options for the connection of an undo, each after a space.
    target: String,
    /// The options for the connection of a restore.
    into: String,
    /// The name of the database at the time of the incident.
    database: String,
}

impl Advice {
    pub fn new(source: &SourceRef, first: EventId, into: &str, database: &str) -> Self {
        let target = into.to_owned();
        let into = into.strip_prefix(' ').unwrap_or("--into URL").to_owned();
        // An undo of such an event is mostly refused because the state before it is not exact.
        let option = if matches!(first, EventId::Transaction(_)) {
            " --accept-loss"
        } else {
            ""
        };
        Self {
            start: format!("holdfastctl restore {source} --before {first}{option}"),
            source: source.clone(),
            target,
            into,
            database: database.into(),
        }
    }

    /// Adds an alternative to the refusal of a server.
    pub fn about_target(&self, fault: Fault) -> Fault {
        if fault.kind == ErrorKind::Unavailable {
            return fault.with_hint(
                "start the server or, after a failover, select the new primary with --agent or --into",
            );
        }
        if fault.hint.is_some() || !matches!(fault.kind, ErrorKind::NotFound | ErrorKind::Conflict) {
            return fault;
        }
        fault.with_hint(format!(
            "select the right server with --into, or restore the earlier state as another database: {}",
            self.copy_database()
        ))
    }

    /// Adds the command that repeats an order with the arguments of a proposed decision.
    pub fn about_decision(&self, fault: Fault, order: &Order, arguments: &[String]) -> Fault {
        let mut command = order.command(&self.source, &self.target);
        for argument in arguments {
            command += &format!(" {}", shell::word(argument));
        }
        fault.with_hint(format!("if that is right: {command}"))
    }

    /// Asks whether a transaction is the last batch of an incident. `is_adjacent` means that it changed the next row.
    pub fn about_last_batch(&self, order: &Order, id: EventId, is_adjacent: bool) -> Fault {
        let evidence = if is_adjacent {
            "changed the row that follows the incident's batches"
        } else {
            "changed several rows of the same table directly after the incident's batches"
        };
        let message = format!(
            "transaction {id} {evidence}, so it is probably the last batch; if it is the application's, add \
             --exclude {id}"
        );
        let fault = Fault::new(ErrorKind::Unsupported, message);
        self.about_decision(fault, order, &["--include".to_owned(), id.to_string()])
    }

    pub fn restore_database(&self) -> String {
        format!(
            "{} --database {} {}",
            self.start,
            shell::word(&self.database),
            self.into
        )
    }

    pub fn copy_database(&self) -> String {
        format!(
            "{} --as {}",
            self.restore_database(),
            shell::word(&copy_name(&self.database))
        )
    }

    /// Adds an alternative to a failure.
    pub fn add_to(&self, fault: Fault) -> Fault {
        if fault.hint.is_some() || matches!(fault.kind, ErrorKind::Invalid | ErrorKind::Interrupted) {
            return fault;
        }
        let Some((schema, name)) = refused_table(&fault.message) else {
            let copy = self.copy_database();
            return fault.with_hint(format!(
                "to restore the earlier state as another database, with a role that may create one: {copy}"
            ));
        };
        let table = shell::word(&format!("{schema}.{name}"));
        if fault.message.contains("append-only") {
            return fault.with_hint(format!(
                "to keep those records, add --skip-table {table}; to delete them, add --remove-from {table}"
            ));
        }
        // A table restore has no rows for a catalog, an unlogged table, or a table that did not exist yet.
        let lacks_rows = schema == "pg_catalog"
            || ["unlogged", "created"]
                .iter()
                .any(|word| fault.message.contains(word));
        let copy = if lacks_rows {
            self.copy_database()
        } else {
            let unquoted = name.strip_prefix('"').and_then(|name| name.strip_suffix('"'));
            let copy = match unquoted {
                Some(name) => format!("{schema}.\"{}\"", copy_name(&name.replace('"', ""))),
                None => format!("{schema}.{}", copy_name(name)),
            };
            format!(
                "{} --table {table} --as {}",
                self.restore_database(),
                shell::word(&copy)
            )
        };
        fault.with_hint(format!(
            "if the incident changed other tables, --skip-table {table} undoes those; to restore a copy of the earlier rows: {copy}"
        ))
    }
}

/// The name for a copy of a database or table, short enough not to be truncated.
fn copy_name(name: &str) -> String {
    format!("{}_before", &name[..name.floor_char_boundary(COPY_STEM_MAX)])
}

/// The schema and the name, in SQL syntax, of the table with which a refusal begins: `SCHEMA.TABLE: reason`.
fn refused_table(message: &str) -> Option<(&str, &str)> {
    let mut is_quoted = false;
    let mut separators = message.match_indices(|character: char| {
        is_quoted ^= character == '"';
        !is_quoted && matches!(character, '.' | ':' | ' ')
    });
    match (separators.next()?, separators.next()?) {
        ((dot, "."), (colon, ":")) => Some((&message[..dot], &message[dot + 1..colon])),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_table_is_found_only_at_the_start() {
        assert_eq!(refused_table("public.t: it. is: so"), Some(("public", "t")));
        assert_eq!(
            refused_table(r#""a.b"."c"": d": why"#),
            Some((r#""a.b""#, r#""c"": d""#))
        );
        assert_eq!(refused_table("psql failed: public.t: why"), None);
    }
}
