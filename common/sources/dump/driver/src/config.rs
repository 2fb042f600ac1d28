//! The sections of `agent.toml` for this kind.

use holdfast_dump::ServerConfig;
use holdfast_engine::config::Table;

pub(crate) static SECTIONS: Table<ServerConfig> = Table::new(holdfast_dump_spec::KIND, |section| {
    holdfast_dump::Server::new(section)
        .map(drop)
        .map_err(|error| error.to_string())
});
