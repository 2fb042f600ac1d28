//! Discovery and `protect`.

use crate::{Driver, KIND, config::SECTIONS, protect::ProtectArgs};
use holdfast_core::{Name, SourceRef};
use holdfast_dump::{Content, Server, Settings};
use holdfast_engine::{
    config::Config,
    setup::{
        SetupDriver,
        coverage::{Covered, HostSources},
        protect::Subcommand,
    },
};

impl SetupDriver for Driver {
    fn covered<'h>(&self, host: &'h HostSources) -> Vec<(&'h SourceRef, Covered)> {
        let servers = host
            .sources_of::<Settings>(KIND)
            .into_iter()
            .filter_map(|(name, settings)| {
                let instance = settings.instance.as_ref().unwrap_or(&name.source);
                let section = SECTIONS.of(&host.config).get(instance)?;
                let filters = [
                    settings.databases,
                    settings.exclude_databases,
                    settings.tables,
                    settings.exclude_tables,
                ];
                let is_complete = settings.content == Content::All && filters.iter().all(Vec::is_empty);
                let server = Covered::Server {
                    kind: holdfast_postgres_spec::KIND,
                    address: Server::new(section).ok()?.host_and_port(),
                    omission: (!is_complete).then(|| format!("{name} dumps only selected data")),
                };
                Some((name, server))
            });
        servers.collect()
    }

    fn subcommand(&self) -> Option<Subcommand> {
        Some(Subcommand {
            name: Some(holdfast_postgres_spec::KIND),
            ..Subcommand::of::<ProtectArgs>()
        })
    }

    fn has_section(&self, config: &Config, name: &Name) -> bool {
        SECTIONS.of(config).contains_key(name)
    }
}
