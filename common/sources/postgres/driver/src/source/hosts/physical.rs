//! The hosts of a `[postgres.NAME]` section.

use super::{Host, Hosts};
use crate::{
    config::{ClusterConfig, ServerFiles, ServerSettings},
    source::{
        Finding, Session, column,
        connection::ReplicationConnection,
        session::describe_endpoints,
        slot_name,
        stream::{self, AUXILIARY_NAME},
    },
};
use async_trait::async_trait;
use holdfast_core::{Result, SourceRef, fault};
use holdfast_dump::hosts::{HostState, STATE_TIMEOUT};
use holdfast_postgres::RESTORED_SETTING;
use std::{path::Path, sync::Arc};
use tokio::time::timeout;

/// One host of a source with physical backups.
pub struct PhysicalHost {
    /// The source's section, with only this host.
    pub section: ClusterConfig,
    streaming: String,
}

impl Hosts<PhysicalHost> {
    /// `streaming` is the source's setting.
    pub fn physical(
        section: &ClusterConfig,
        streaming: &str,
        source: &SourceRef,
        state_dir: Option<&Path>,
    ) -> Result<Self> {
        let sections = section.hosts().map_err(fault::invalid)?.into_iter();
        let all = sections.map(|section| PhysicalHost {
            section,
            streaming: streaming.into(),
        });
        Ok(Self::new(all.collect(), source, state_dir))
    }
}

#[async_trait]
impl Host for PhysicalHost {
    fn name(&self) -> String {
        describe_endpoints(&self.section.settings().unwrap_or_default())
    }

    async fn state(&self, slot: &str) -> Result<HostState> {
        let settings = self.section.server_settings()?;
        let limit = settings.get_connect_timeout().copied().unwrap_or(STATE_TIMEOUT) / 2;
        let error = match timeout(limit, state_from_sql(&settings, slot)).await {
            Ok(Err(error)) if error.kind.is_transient() => error,
            Ok(result) => return result,
            Err(_) => fault::timeout("the server did not respond in time"),
        };
        // Commits that wait for the agent can block every SQL connection.
        timeout(limit, state_from_replication(&settings))
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or(error)
    }

    async fn drop_slot(&self, source: &SourceRef) -> Result<()> {
        stream::drop_slot(&self.section.server_settings()?, &slot_name(source)).await
    }

    async fn check_standby(&self, source: &SourceRef) -> Result<Vec<Finding>> {
        let mut settings = self.section.server_settings()?;
        settings.files = ServerFiles::Inaccessible;
        // Even without a stream, backups need a replication connection.
        if self.streaming.is_empty() {
            stream::test_login(&settings, true).await?;
        }
        let session = Session::open(&settings, &Arc::default()).await?;
        stream::check(&session, &settings, source, &self.streaming).await
    }
}

async fn state_from_sql(settings: &ServerSettings, slot: &str) -> Result<HostState> {
    let session = Session::open(settings, &Arc::default()).await?;
    let row = session
        .last_row("query the server's role", &HostState::query(slot))
        .await?;
    serde_json::from_str(column(&row, 0)?).map_err(fault::invalid)
}

async fn state_from_replication(settings: &ServerSettings) -> Result<HostState> {
    let mut connection = ReplicationConnection::connect(settings, AUXILIARY_NAME).await?;
    let is_primary = connection.show("transaction_read_only").await? == "off";
    let (identity, mut state) = (connection.identify().await?, HostState::default());
    state.system_id = identity.system_id.0.cast_signed();
    state.timeline = is_primary.then_some(identity.timeline.get());
    state.is_restored = connection.show(RESTORED_SETTING).await? == "on";
    state.has_slot = true;
    connection.close().await;
    Ok(state)
}
