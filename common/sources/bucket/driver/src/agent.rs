//! The jobs of an agent.

use crate::{Driver, source};
use holdfast_core::SourceRef;
use holdfast_engine::{
    driver::AgentDriver,
    error::Result,
    job_context::JobContext,
    sources::{SourceKind, Work},
};
use holdfast_restore_core::restorer::Restorer;

impl AgentDriver for Driver {
    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>> {
        Ok(Box::new(source::Bucket(work.settings()?)))
    }

    fn restorer(
        &self,
        context: &JobContext,
        name: &SourceRef,
        server: Option<&str>,
        options: &str,
    ) -> Result<Option<Box<dyn Restorer>>> {
        source::restorer(context, name, server, options)
    }
}
