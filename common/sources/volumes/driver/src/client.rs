//! Translates command-line options into a restore into Docker or Podman volumes, which only an agent can run.

use crate::{Driver, restore::Options};
use holdfast_core::{Result, fault::invalid};
use holdfast_restore::{
    RestoreError,
    client::{ClientDriver, Events, Prepared, Request, to_json},
    restorer::{Report, RestoreJob, Restorer},
};

const NEEDS_AGENT: &str =
    "volumes are restored with --agent HOST --into SECTION, or as files with --to DIRECTORY";

impl ClientDriver for Driver {
    fn prepare(&self, request: &Request<'_>) -> Result<Prepared> {
        request.reject_database_options("volumes")?;
        let options = Options {
            volumes: request.server.volumes.clone(),
            replace: request.server.replace,
        };
        options.pairs().map_err(invalid)?;
        Ok(Prepared {
            database: None,
            restorer: Box::new(AgentOnly),
            agent_options: to_json(&options),
        })
    }

    fn events(&self) -> Option<Events<'_>> {
        Some(Events::Files)
    }
}

/// Refuses every restore on this machine.
struct AgentOnly;

impl Restorer for AgentOnly {
    fn plan(&self, _: &mut RestoreJob<'_>) -> Result<Report, RestoreError> {
        Err(RestoreError::Invalid(NEEDS_AGENT))
    }

    fn execute(&self, job: &mut RestoreJob<'_>) -> Result<Report, RestoreError> {
        self.plan(job)
    }

    fn test(&self, job: &mut RestoreJob<'_>) -> Result<Report, RestoreError> {
        self.plan(job)
    }
}
