//! Asks whether the unlogged tables of a server may be restored empty.

use super::admin::Admin;
use crate::{
    detect::PostgresServer,
    source::unlogged::{LISTED_MAX, TABLES},
};
use holdfast_core::Result;
use holdfast_engine::setup::protect::{
    host::Host,
    plan::{Plan, ask, print},
    record::Record,
};
use holdfast_restore::list_first;

/// Records the user's decision. Returns whether the backups will have a gap.
pub(super) async fn decide(
    host: &Host,
    plan: &mut Plan<'_>,
    admin: &Admin,
    server: &PostgresServer,
    record: &mut Record,
) -> Result<bool> {
    if record.omits_unlogged {
        return Ok(false);
    }
    let mut tables = Vec::new();
    for database in admin.databases("true").await? {
        if let Ok(session) = admin.in_database(server, &database).await {
            let found = session.list(TABLES).await?;
            tables.extend(found.iter().map(|table| format!("{database}.{table}")));
        }
    }
    if tables.is_empty() {
        return Ok(false);
    }
    let fact = format!(
        "No backup has the rows of these unlogged tables: {}.",
        list_first(&tables, LISTED_MAX)
    );
    // `protect recovered` plans each source twice.
    if host.options.may_ask() && host.registrar.recovered.is_none() {
        print(&fact);
        record.omits_unlogged = ask("May a restore leave unlogged tables empty?");
    }
    if !record.omits_unlogged {
        plan.note(format!(
            "{fact} The source is at risk until you run ALTER TABLE or ALTER SEQUENCE … SET LOGGED, or repeat this command with --omit-unlogged."
        ));
    }
    Ok(!record.omits_unlogged)
}
