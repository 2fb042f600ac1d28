//! The sections of `agent.toml` for this kind.

use holdfast_engine::config::Table;
use holdfast_kubernetes::ClusterConfig;

pub(crate) static SECTIONS: Table<ClusterConfig> = Table::new(holdfast_kubernetes_spec::KIND, |section| {
    section.check().map_err(|error| error.to_string())
});
