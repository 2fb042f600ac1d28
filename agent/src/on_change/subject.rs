//! Determines the directories that are watched for a source.

use futures::future::{BoxFuture, ok};
use holdfast_core::Result;
use holdfast_engine::{
    config::Config,
    driver::{Watched, cannot_watch},
};
use holdfast_proto::v1::WatchedSource;

/// Returns the lookup of the directories.
fn lookup<'c>(source: &WatchedSource, config: &'c Config) -> Result<BoxFuture<'c, Result<Watched>>> {
    let Some(spec) = &source.spec else {
        return Ok(Box::pin(ok(Watched {
            files: source.files.clone().unwrap_or_default(),
            allow: config.allow.clone(),
        })));
    };
    let driver = holdfast_drivers::agent(&spec.kind).ok_or_else(|| cannot_watch(spec))?;
    driver.watch(config, &source.name, spec)
}

pub(super) async fn find(source: &WatchedSource, config: &Config) -> Result<Watched> {
    lookup(source, config)?.await
}

/// Fails unless `agent.toml` lets changes start backups of the source.
pub(super) fn check_permitted(source: &WatchedSource, config: &Config) -> Result<()> {
    lookup(source, config).map(drop)
}
