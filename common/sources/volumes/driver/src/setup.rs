//! Discovery and `protect`.

use crate::{
    Driver,
    config::SECTIONS,
    discovery,
    protect::{VolumesArgs, recovered},
};
use async_trait::async_trait;
use holdfast_core::{Name, Result};
use holdfast_engine::{
    config::Config,
    setup::{
        SetupDriver,
        coverage::HostSources,
        discovery::Servers,
        protect::{Service, Subcommand, recovered::Recovered},
    },
};
use holdfast_proto::v1::DiscoveryReport;
use std::sync::Arc;

#[async_trait(?Send)]
impl SetupDriver for Driver {
    fn discover(&self, host: &HostSources, _servers: &Arc<Servers>, report: &mut DiscoveryReport) {
        discovery::add(host, report);
    }

    fn subcommand(&self) -> Option<Subcommand> {
        Some(Subcommand {
            checks_coverage: true,
            ..Subcommand::of::<VolumesArgs>()
        })
    }

    fn has_section(&self, config: &Config, name: &Name) -> bool {
        SECTIONS.of(config).contains_key(name)
    }

    async fn recovered(&self, data: &Recovered<'_>) -> Result<Box<dyn Service>> {
        recovered::find(data).await
    }
}
