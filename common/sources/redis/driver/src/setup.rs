//! Discovery and `protect`.

use crate::{Driver, KIND, config::SECTIONS, detect, discovery, protect::RedisArgs};
use async_trait::async_trait;
use holdfast_core::{ErrorKind, Name, Result, SourceRef};
use holdfast_engine::{
    config::Config,
    setup::{
        SetupDriver,
        coverage::{Covered, HostSources},
        discovery::Servers,
        protect::{Service, Subcommand, host::real_path, recovered::Recovered, refusal},
        server::ServerSetup,
    },
};
use holdfast_redis::Settings;
use std::path::PathBuf;

#[async_trait(?Send)]
impl SetupDriver for Driver {
    fn covered<'h>(&self, host: &'h HostSources) -> Vec<(&'h SourceRef, Covered)> {
        let dirs = host
            .sources_of::<Settings>(KIND)
            .into_iter()
            .filter_map(|(name, settings)| {
                let instance = settings.instance.as_ref().unwrap_or(&name.source);
                let section = SECTIONS.of(&host.config).get(instance)?;
                Some((name, Covered::DataDirectory(section.data_directory.clone()?)))
            });
        dirs.collect()
    }

    fn find_servers(&self, host: &HostSources, servers: &mut Servers) {
        let found = servers.on_host(detect::redis());
        discovery::add(host, &found, &mut servers.report);
        servers
            .files
            .push(Box::new(move |path| discovery::is_data_file(path, &found)));
    }

    fn live_directories(&self) -> Vec<PathBuf> {
        detect::redis()
            .found
            .into_iter()
            .filter_map(|server| server.dir)
            .collect()
    }

    fn subcommand(&self) -> Option<Subcommand> {
        Some(Subcommand::of::<RedisArgs>())
    }

    fn server(&self) -> Option<&'static dyn ServerSetup> {
        Some(&crate::restore::service::PackagedService)
    }

    fn has_section(&self, config: &Config, name: &Name) -> bool {
        SECTIONS.of(config).contains_key(name)
    }

    async fn recovered(&self, data: &Recovered<'_>) -> Result<Box<dyn Service>> {
        let target = data.directory()?;
        data.confirmed()?;
        let mut servers = detect::including_restored().found.into_iter();
        let server = servers.find(|server| server.dir.as_deref().map(real_path) == Some(real_path(target)));
        let server = server.ok_or_else(|| {
            let text = format!("no Redis server is running in {}", target.display());
            refusal(
                ErrorKind::NotFound,
                text,
                "start the server, and repeat this command",
            )
        })?;
        Ok(Box::new(RedisArgs {
            port: server.port,
            socket: server.socket,
            ..RedisArgs::default()
        }))
    }
}
