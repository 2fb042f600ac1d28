//! The jobs of an agent.

use crate::{Driver, source};
use holdfast_engine::{
    driver::AgentDriver,
    error::Result,
    sources::{SourceKind, Work, unsupported},
};

impl AgentDriver for Driver {
    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>> {
        let Work::Files(spec) = work else {
            return Err(unsupported(work.kind()));
        };
        Ok(Box::new(source::Files(spec)))
    }

    fn reads_trees(&self) -> bool {
        true
    }
}
