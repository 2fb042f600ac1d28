//! Replaces a database that an agent streams. The agent's sessions would prevent the rename.

use super::sessions;
use crate::{Client, DumpError, Result, sql::literal};
use holdfast_core::Code;

/// Maximum number of attempts to rename the database before the agent has connected again.
const ATTEMPTS_MAX: u32 = 3;
const IN_USE: &str = "is being accessed by other users";

/// Returns whether an agent streams the database `name`, which is to be replaced.
///
/// # Errors
/// `Conflict` if the client's role may not end the sessions of that stream.
pub fn check_stream(client: &Client, name: &str) -> Result<bool> {
    // Whether each role of the stream is a superuser, and whether the current role may end its sessions.
    let (roles, user): (Vec<(bool, bool)>, String) = client.query(&format!(
        "SELECT json_build_array(ARRAY(SELECT json_build_array(rolsuper, current_setting('is_superuser')::bool
                OR (NOT rolsuper AND (pg_has_role(oid, 'USAGE') OR pg_has_role('pg_signal_backend', 'USAGE'))))
            FROM pg_roles WHERE oid IN ({})), quote_ident(current_user))",
        stream_roles(name)
    ))?;
    let remedy = match roles.iter().find(|(_, may_end)| !may_end) {
        None => return Ok(!roles.is_empty()),
        Some((true, _)) => "connect as a superuser".to_owned(),
        Some((false, _)) => format!("have an administrator run `GRANT pg_signal_backend TO {user}`"),
    };
    Err(DumpError::conflict(format!(
        "database {name:?} is streamed by an agent, and the restoring role may not end its sessions; {remedy}, stop \
         that agent during the restore, or use --as"
    ))
    .with_code(Code::NeedsRename))
}

/// Ends the stream's sessions in the database `name`, and runs `script`, which renames that database to `replaced`.
pub(super) fn replace(admin: &Client, name: &str, replaced: &str, script: &str) -> Result<()> {
    let disconnect = format!(
        "{} AND usesysid IN ({});\n",
        disconnect_statement(name),
        stream_roles(name)
    );
    for attempt in 1..=ATTEMPTS_MAX {
        // Ending the stream can cause a gap, which is pointless if the application prevents the rename.
        let is_idle = sessions(admin, name)? == Some(0);
        let first = if is_idle { disconnect.as_str() } else { "" };
        match admin.execute(&format!("{first}{script}")) {
            Ok(_) => break,
            Err(error) if is_idle && attempt < ATTEMPTS_MAX && error.to_string().contains(IN_USE) => {}
            Err(error) => return Err(error),
        }
    }
    // A permanent slot belongs to the previous database, so the agent can no longer read it. If this role may not
    // drop it, the agent does so when it connects again.
    let drop_slots = format!(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE database = {} \
         AND plugin = 'test_decoding' AND starts_with(slot_name, 'holdfast_') AND NOT active;",
        literal(replaced)
    );
    if let Err(error) = admin.execute(&drop_slots) {
        tracing::debug!(%error, "cannot drop the stream's slot in the replaced database");
    }
    Ok(())
}

/// A statement that ends Holdfast's sessions in the database `name`.
pub(super) fn disconnect_statement(name: &str) -> String {
    format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = {} AND application_name = 'holdfast'",
        literal(name)
    )
}

/// A query of the OIDs of the roles with which agents stream the database `name`.
fn stream_roles(name: &str) -> String {
    format!(
        "SELECT usesysid FROM pg_stat_activity JOIN pg_replication_slots ON active_pid = pid \
         WHERE database = {} AND application_name = 'holdfast'",
        literal(name)
    )
}
