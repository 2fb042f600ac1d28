//! What `protect` needs to know and undo on a server that the agent reaches only through its connections.

use super::{
    BackupContext, Finding, Session,
    backup::replication,
    column,
    connection::ReplicationConnection,
    server::{BackupBlocker, ServerOverview},
    stream::{connection_finding, slot_name},
};
use crate::config::{ClusterConfig, ServerFiles};
use holdfast_core::{Result, SourceRef};
use holdfast_postgres::{RESTORED_SETTING, RETURN_TO_PRODUCTION, StandbyNames};
use std::{path::PathBuf, sync::Arc};

/// The `application_name` of the connections.
const APPLICATION_NAME: &str = "holdfast";

/// Returns what prevents `source` from taking physical backups and streaming WAL without a risk to the server. If it
/// finds nothing else, it runs a backup up to the checkpoint, as `check` does.
pub async fn obstacles(section: &ClusterConfig, source: &SourceRef) -> Result<Vec<Finding>> {
    let mut settings = section.server_settings()?;
    settings.files = ServerFiles::Inaccessible;
    let session = Session::open(&settings, &Arc::default()).await?;
    let overview = ServerOverview::query(&session, &settings.files).await?;
    let blockers = overview.backup_blockers().into_iter();
    let mut found =
        Vec::from_iter(blockers.map(|BackupBlocker { what, why, fix, .. }| Finding::problem(what, why, fix)));
    found.extend(stream_obstacles(session, &slot_name(source)).await?);
    match ReplicationConnection::connect(&settings, APPLICATION_NAME).await {
        Ok(mut connection) => connection.close().await,
        // The server applies `pg_hba.conf` first. Any other refusal of an unprivileged role is already listed.
        Err(error) if overview.has_privileges() || error.to_string().contains("pg_hba.conf") => {
            found.push(connection_finding("replication connection", &settings, &error));
        }
        Err(_) => {}
    }
    if found.is_empty() {
        let backup = BackupContext {
            settings,
            allow: Vec::new(),
            state_dir: PathBuf::new(),
            run: format!("protect_{}", std::process::id()),
            label: String::new(),
            fast_checkpoint: false,
            omits_unlogged: false,
            cancel: Arc::default(),
            stats: Arc::default(),
        };
        if let Err(error) = replication::check(&backup).await {
            found.push(connection_finding("backup", &backup.settings, &error));
        }
    }
    Ok(found)
}

/// Drops the slot of `source` if it exists.
///
/// # Errors
/// `Conflict` while the slot is in use.
pub async fn drop_slot(section: &ClusterConfig, source: &SourceRef) -> Result<()> {
    let mut connection =
        ReplicationConnection::connect(&section.server_settings()?, APPLICATION_NAME).await?;
    let dropped = connection.drop_slot(&slot_name(source)).await;
    connection.close().await;
    dropped.map(drop)
}

async fn stream_obstacles(session: Session, slot: &str) -> Result<Vec<Finding>> {
    // A stream and a backup each need a slot and a WAL sender.
    let sql = format!(
        "SELECT pg_is_in_recovery(), coalesce(current_setting('{RESTORED_SETTING}', true), '') = 'on', \
         current_setting('max_slot_wal_keep_size') = '-1', current_setting('synchronous_standby_names'), \
         NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = '{slot}') AND least( \
         current_setting('max_replication_slots')::int - (SELECT count(*) FROM pg_replication_slots), \
         current_setting('max_wal_senders')::int - (SELECT count(*) FROM pg_stat_replication)) < 2"
    );
    let row = session
        .last_row("query the PostgreSQL server's settings", &sql)
        .await?;
    let cases: [(bool, &str, &str, &str); 5] = [
        (
            column(&row, 0)?,
            "standby",
            "only a primary is streamed",
            "use the address of the primary",
        ),
        (
            column(&row, 1)?,
            "restored copy",
            "it is isolated from production",
            RETURN_TO_PRODUCTION,
        ),
        (
            column(&row, 2)?,
            "max_slot_wal_keep_size",
            "it is unlimited, so the agent's slot would end with every lost connection",
            "set it to about half of the free space; it limits every slot. For example: ALTER SYSTEM SET \
             max_slot_wal_keep_size = '10GB'; SELECT pg_reload_conf();",
        ),
        (
            StandbyNames::parse(column(&row, 3)?).lists(slot),
            "synchronous_standby_names",
            "it lists the agent, which confirms no commits, so they could wait indefinitely",
            "list only the standbys in that setting",
        ),
        (
            column(&row, 4)?,
            "replication slots",
            "fewer than two slots or WAL senders are free",
            "raise max_replication_slots and max_wal_senders, and restart the server",
        ),
    ];
    let present = cases.into_iter().filter(|(is_present, ..)| *is_present);
    Ok(Vec::from_iter(
        present.map(|(_, what, why, fix)| Finding::problem(what, why, fix)),
    ))
}
