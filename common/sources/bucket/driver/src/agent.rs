//! The jobs of an agent.

use crate::{Driver, source};
use holdfast_engine::{
    driver::{AgentDriver, RestoreRequest},
    error::Result,
    sources::{SourceKind, Work},
};
use holdfast_restore_core::restorer::Restorer;

impl AgentDriver for Driver {
    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>> {
        Ok(Box::new(source::Bucket(work.settings()?)))
    }

    fn restorer(&self, request: RestoreRequest<'_>) -> Result<Option<Box<dyn Restorer>>> {
        source::restorer(request.context, request.source(), request.server, request.options)
    }
}
