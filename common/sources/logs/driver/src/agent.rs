//! The jobs of an agent.

use crate::{Driver, source};
use holdfast_engine::{
    driver::AgentDriver,
    error::Result,
    sources::{SourceKind, Work},
};

impl AgentDriver for Driver {
    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>> {
        Ok(Box::new(source::Logs::new(work.settings()?)?))
    }
}
