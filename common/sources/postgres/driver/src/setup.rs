//! Discovery and `protect`. The driver of dumps provides the subcommand, because `--url` chooses between both kinds.

use crate::{
    Driver,
    config::{CLUSTERS, cluster_of},
    detect, discovery,
    protect::{PostgresArgs, is_restored_from},
};
use async_trait::async_trait;
use holdfast_core::{Name, Result, SourceRef};
use holdfast_engine::{
    config::{Config, drop_in},
    setup::{
        SetupDriver,
        coverage::{Covered, HostSources},
        discovery::Servers,
        protect::{Service, recovered::Recovered},
        server::ServerSetup,
    },
};
use std::path::PathBuf;

#[async_trait(?Send)]
impl SetupDriver for Driver {
    fn covered<'h>(&self, host: &'h HostSources) -> Vec<(&'h SourceRef, Covered)> {
        let dirs = host.sources.iter().filter_map(|(name, source)| {
            let section = cluster_of(
                &host.config,
                &host.agent,
                name,
                &source.postgres.as_ref()?.cluster,
            )
            .ok()?;
            Some((name, Covered::DataDirectory(section.data_directory.clone()?)))
        });
        dirs.collect()
    }

    fn find_servers(&self, host: &HostSources, servers: &mut Servers) {
        let mut found = servers.on_host(detect::postgres());
        let restore_dir = drop_in::default_restore_dir(&host.config.state_dir);
        found.retain(|server| !(server.is_private_copy() && server.data_dir.starts_with(&restore_dir)));
        discovery::add(host, &found, &mut servers.report);
        for server in found {
            servers.data_dirs.push((server.data_dir, discovery::directories));
        }
    }

    fn live_directories(&self) -> Vec<PathBuf> {
        detect::postgres()
            .found
            .into_iter()
            .map(|server| server.data_dir)
            .collect()
    }

    fn server(&self) -> Option<&'static dyn ServerSetup> {
        Some(&crate::restore::service::PackagedService)
    }

    fn has_section(&self, config: &Config, name: &Name) -> bool {
        CLUSTERS.of(config).contains_key(name)
    }

    async fn recovered(&self, data: &Recovered<'_>) -> Result<Box<dyn Service>> {
        let target = data.directory()?;
        // A restore whose server did not start has failed, but may have been completed by hand.
        if data.restore.is_none() && !is_restored_from(target, &data.key.original) {
            data.confirmed()?;
        }
        Ok(Box::new(PostgresArgs {
            data_dir: Some(target.into()),
            ..PostgresArgs::default()
        }))
    }
}
