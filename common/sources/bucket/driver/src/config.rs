//! The sections of `agent.toml` for this kind.

use holdfast_bucket_spec::BucketConfig;
use holdfast_engine::config::Table;

pub(crate) static SECTIONS: Table<BucketConfig> = Table::new(holdfast_bucket_spec::KIND, |section| {
    section.check().map_err(|error| error.to_string())
});
