//! Backs up and restores sources of the kind `example`. Offsets in the stream are offsets in the file.

#![forbid(unsafe_code)]

mod backup;
mod config;
mod follower;
mod restore;

pub use holdfast_example_spec::KIND;

use crate::config::SECTIONS;
use async_trait::async_trait;
use holdfast_core::{Result, fault};
use holdfast_engine::{
    config::AnyTable,
    driver::{AgentDriver, RestoreRequest},
    setup::SetupDriver,
    sources::{SourceKind, Work, parse},
};
use holdfast_restore::{
    RestoreError, Snapshot,
    client::{ClientDriver, Prepared, Request, to_json},
    replay::{Position, Replay},
    restorer::Restorer,
};
use restore::{FileRestorer, Options};

/// The file's content in a snapshot.
const DATA_PATH: &str = "/example/data";
/// The snapshot's `Option<StreamPosition>` as JSON. Only the snapshots of continuous sources have this file.
const POSITION_PATH: &str = "/example/position.json";

/// The driver of the kind.
pub struct Driver;

impl AgentDriver for Driver {
    fn tables(&self) -> Vec<&'static dyn AnyTable> {
        vec![&SECTIONS]
    }

    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>> {
        Ok(Box::new(backup::Source(work.settings()?)))
    }

    fn restorer(&self, request: RestoreRequest<'_>) -> Result<Option<Box<dyn Restorer>>> {
        if request.server.is_some() {
            return Err(fault::invalid(
                "an append-only file is restored only to a directory",
            ));
        }
        let (options, streams) = (parse(request.options)?, request.streams);
        Ok(Some(Box::new(FileRestorer { options, streams })))
    }
}

impl ClientDriver for Driver {
    fn prepare(&self, request: &Request<'_>) -> holdfast_core::Result<Prepared> {
        request.server.reject_for_files()?;
        request.reject_database_options(KIND)?;
        if request.start {
            return Err(fault::invalid("--start does not apply to an append-only file"));
        }
        let options = Options {
            replay: request.replay.map(|replay| replay.options),
        };
        let streams = request.replay.map(|replay| replay.streams.clone());
        Ok(Prepared {
            database: None,
            agent_options: to_json(&options),
            restorer: Box::new(FileRestorer { options, streams }),
        })
    }

    fn replay(&self) -> Option<&dyn Replay> {
        Some(self)
    }
}

#[async_trait]
impl Replay for Driver {
    async fn position(&self, snapshot: &Snapshot) -> Result<Option<Position>, RestoreError> {
        let owned = snapshot.clone();
        snapshot
            .reader()
            .blocking(move |opener| restore::position(&owned, opener))
            .await
    }
}

/// The kind has no discovery and no `protect` subcommand.
impl SetupDriver for Driver {}
