//! A quick query to a source's PostgreSQL server that identifies its cluster and finds out whether it archives WAL.

use super::{Session, column};
use crate::config::ClusterConfig;
use holdfast_core::Result;
use holdfast_postgres::SystemId;
use std::{path::PathBuf, sync::Arc, time::Duration};

const TIMEOUT: Duration = Duration::from_secs(3);
const QUERY: &str = "SELECT system_identifier, pg_is_in_recovery(), current_setting('archive_mode'), last_archived_wal, \
    current_setting('data_directory') FROM pg_control_system(), pg_stat_archiver";

/// The server's identity and archiving state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Probe {
    pub system_id: SystemId,
    pub is_standby: bool,
    /// Whether the server runs its `archive_command` in its current role.
    pub is_archiving: bool,
    /// The last file that was archived successfully.
    pub last_archived: Option<String>,
    /// The path as the server reports it.
    pub data_directory: PathBuf,
    /// Whether the server is in a container or on another host, so that its paths mean nothing here.
    pub is_isolated: bool,
}

impl Probe {
    /// Probes the server of a section of `agent.toml`. Returns `None` if it does not respond or the query fails.
    pub async fn of(section: &ClusterConfig) -> Option<Self> {
        let hosts = section.hosts().ok()?;
        let probes = futures::future::join_all(hosts.iter().map(Self::of_host)).await;
        // Of several hosts, a primary is preferred.
        probes.into_iter().flatten().min_by_key(|probe| probe.is_standby)
    }

    async fn of_host(section: &ClusterConfig) -> Option<Self> {
        let result = tokio::time::timeout(TIMEOUT, Self::query(section)).await.ok()?;
        result
            .inspect_err(|error| tracing::debug!(%error, "cannot query the server's archiving state"))
            .ok()
    }

    async fn query(section: &ClusterConfig) -> Result<Self> {
        let mut settings = section.server_settings()?;
        settings.application_name("holdfast monitor");
        let session = Session::open(&settings, &Arc::default()).await?;
        let row = session
            .last_row("query the PostgreSQL server's archiving state", QUERY)
            .await?;
        let (is_standby, mode): (bool, &str) = (column(&row, 1)?, column(&row, 2)?);
        Ok(Self {
            system_id: SystemId(column::<i64>(&row, 0)?.cast_unsigned()),
            is_standby,
            is_archiving: mode == "always" || (mode == "on" && !is_standby),
            last_archived: column(&row, 3)?,
            data_directory: column::<&str>(&row, 4)?.into(),
            is_isolated: settings.files.is_isolated(),
        })
    }
}
