//! The sections of `agent.toml` for this kind.

use holdfast_engine::config::Table;
use holdfast_redis::InstanceConfig;

pub(crate) static SECTIONS: Table<InstanceConfig> = Table::new(holdfast_redis_spec::KIND, |section| {
    section.check().map_err(|error| error.to_string())
});
