//! The jobs of an agent.

use crate::{Driver, source};
use holdfast_core::SourceRef;
use holdfast_engine::{
    driver::AgentDriver,
    error::Result,
    job_context::JobContext,
    sources::{SourceKind, Work, parse},
};
use holdfast_restore_core::restorer::Restorer;

impl AgentDriver for Driver {
    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>> {
        Ok(Box::new(source::Git(work.settings()?)))
    }

    fn restorer(
        &self,
        context: &JobContext,
        _: &SourceRef,
        server: Option<&str>,
        options: &str,
    ) -> Result<Option<Box<dyn Restorer>>> {
        source::restorer(&context.config, server, parse(options)?).map(Some)
    }
}
