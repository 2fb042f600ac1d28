//! The hosts of a `[postgres_dump.NAME]` section.

use super::slot;
use crate::restore::bin_dirs;
use async_trait::async_trait;
use holdfast_core::{Result, SourceRef};
use holdfast_driver_postgres::source::{
    Finding,
    hosts::{Host, Hosts},
};
use holdfast_dump::{Client, Server, changes::readiness, hosts::HostState};
use holdfast_engine::blocking::blocking;
use std::{path::Path, sync::Arc};

/// One host of a source of dumps.
#[derive(Clone)]
pub(crate) struct DumpHost {
    pub server: Server,
    /// The database whose changes are streamed.
    streamed: Option<String>,
}

impl DumpHost {
    pub fn all(
        server: &Server,
        streamed: Option<&String>,
        source: &SourceRef,
        state_dir: Option<&Path>,
    ) -> Hosts<Self> {
        let host = |server| Self {
            server,
            streamed: streamed.cloned(),
        };
        Hosts::new(server.hosts().into_iter().map(host).collect(), source, state_dir)
    }

    fn client(&self) -> Result<Client> {
        Ok(Client::connect(&self.server, &bin_dirs(), Arc::default())?)
    }
}

#[async_trait]
impl Host for DumpHost {
    fn name(&self) -> String {
        self.server.name()
    }

    async fn state(&self, slot: &str) -> Result<HostState> {
        let (server, slot) = (self.server.clone(), slot.to_owned());
        blocking(move || Ok(Client::host_state(&server, &bin_dirs(), &slot)?)).await
    }

    async fn drop_slot(&self, source: &SourceRef) -> Result<()> {
        let (this, source) = (self.clone(), source.clone());
        blocking(move || Ok(slot::drop_slot(&this.client()?, &source).map(drop)?)).await
    }

    async fn check_standby(&self, _: &SourceRef) -> Result<Vec<Finding>> {
        let (this, Some(database)) = (self.clone(), self.streamed.clone()) else {
            return Ok(Vec::new());
        };
        let advice = blocking(move || {
            Ok(readiness::after_promotion(
                &this.client()?.in_database(&database),
            )?)
        })
        .await?;
        Ok(Vec::from_iter(advice.into_iter().map(|advice| {
            Finding::problem(advice.subject, advice.description, advice.remedy)
        })))
    }
}
