//! Observes a server's place in its replicated cluster: its role, timeline and position, and its standbys.

use super::{
    connection::ReplicationConnection,
    session::{Session, column},
};
use crate::config::ServerSettings;
use holdfast_core::{ErrorKind, Result, SourceRef, fault};
use holdfast_engine::{journal::wire, remote::data_client};
use holdfast_net::{client::Connection, status::from_status};
use holdfast_postgres::{Lsn, RESTORED_SETTING, TimelineHistory};
use holdfast_proto::{
    node_role,
    v1::{BrowseJournalRequest, DatabaseNode},
};
use std::{sync::Arc, time::Duration};

/// Timeout for each of the two connections of an observation.
const TIMEOUT: Duration = Duration::from_secs(10);
const ACTION: &str = "query the PostgreSQL server's role";
const APPLICATION_NAME: &str = "holdfast";
/// Lists the application names of the connected standbys. Logical subscribers and backup programs are omitted.
pub(crate) const STANDBYS_QUERY: &str = "SELECT r.application_name FROM pg_stat_replication r \
    JOIN pg_stat_activity a USING (pid) WHERE a.datid IS NULL \
    AND r.application_name !~ '^(holdfast|pg_basebackup|pg_receivewal|barman|pg_probackup|wal-g)' \
    AND r.application_name <> '' ORDER BY 1 LIMIT 16";
/// The WAL that a standby has replayed, or that a primary has flushed.
pub(crate) const POSITION: &str =
    "CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END";

/// The position at which a timeline began.
pub(crate) fn fork_of(history: &TimelineHistory) -> u64 {
    history.branches().last().map_or(0, |branch| branch.left_at.0)
}

/// Queries a server. Its timeline is read over a replication connection, which also shows whether it could be streamed.
/// That is skipped for a primary without standbys, unless `is_member` is set.
pub(super) async fn observe(settings: &ServerSettings, is_member: bool) -> DatabaseNode {
    let mut node = match timed(query_role(settings)).await {
        Ok(node) => node,
        Err(error) => {
            return DatabaseNode {
                role: node_role::DOWN.into(),
                problem: error.to_string(),
                ..DatabaseNode::default()
            };
        }
    };
    if is_member || node.role == node_role::STANDBY || !node.standbys.is_empty() {
        match timed(query_history(settings)).await {
            Ok(history) => (node.timeline, node.forked_at) = (history.timeline().get(), fork_of(&history)),
            Err(error) => node.problem = error.to_string(),
        }
    }
    node
}

pub(super) async fn timed<T>(query: impl Future<Output = Result<T>>) -> Result<T> {
    let timeout = || fault::server(ErrorKind::Timeout, ACTION, "the server did not respond in time");
    tokio::time::timeout(TIMEOUT, query)
        .await
        .map_err(|_| timeout())?
}

async fn query_role(settings: &ServerSettings) -> Result<DatabaseNode> {
    let sql = format!(
        "SELECT pg_is_in_recovery(), coalesce(current_setting('{RESTORED_SETTING}', true), '') = 'on', ({POSITION})::text, \
         EXISTS (SELECT FROM pg_stat_wal_receiver), ARRAY({STANDBYS_QUERY}), \
         coalesce(substring(current_setting('primary_conninfo') FROM 'application_name *= *''?([^ ''&]+)'), \
         nullif(current_setting('cluster_name'), ''), 'walreceiver')"
    );
    let row = Session::open(settings, &Arc::default())
        .await?
        .last_row(ACTION, &sql)
        .await?;
    let role = match (column(&row, 0)?, column(&row, 1)?) {
        (true, _) => node_role::STANDBY,
        (false, true) => node_role::COPY,
        (false, false) => node_role::PRIMARY,
    };
    Ok(DatabaseNode {
        role: role.into(),
        position: column::<&str>(&row, 2)?.parse::<Lsn>()?.0,
        is_receiving: column(&row, 3)?,
        standbys: column(&row, 4)?,
        name: column(&row, 5)?,
        ..DatabaseNode::default()
    })
}

async fn query_history(settings: &ServerSettings) -> Result<TimelineHistory> {
    let mut connection = ReplicationConnection::connect(settings, APPLICATION_NAME).await?;
    let timeline = connection.identify().await?.timeline;
    let history = connection.history(timeline).await;
    connection.close().await;
    history
}

/// Refuses to back up a member that has missed a failover, because its snapshot would count as the newest state.
pub(super) async fn reject_if_superseded(
    settings: &ServerSettings,
    controller: &Connection,
    source: &SourceRef,
) -> Result<()> {
    let Ok(history) = timed(query_history(settings)).await else {
        // `status` reports a member that accepts no replication connection.
        return Ok(());
    };
    let timeline = history.timeline().get();
    let request = BrowseJournalRequest {
        source: Some(wire(source)),
        after: format!("{:08X}", timeline.saturating_add(1)),
        generation: None,
    };
    let response = data_client(controller.clone()).browse_journal(request).await;
    let files = response.map_err(from_status)?.into_inner().files;
    if !files.iter().any(|file| file.name.ends_with(".history")) {
        return Ok(());
    }
    let text = format!(
        "it is on timeline {timeline}, but its cluster has continued on a later one. Back up another member or, if \
         this is the real primary, stop the other one and run `holdfastctl journal reset {source}`"
    );
    Err(fault::server(ErrorKind::Conflict, "back up the server", text))
}
