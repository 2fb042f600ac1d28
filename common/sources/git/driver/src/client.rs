//! The restores on the operator's machine.

use crate::{
    Driver,
    restore::{
        GitRestorer,
        manifest::{self, Manifest},
    },
};
use holdfast_core::{Result, fault::invalid};
use holdfast_restore::{
    BlobOpener, RestoreError, Snapshot,
    client::{ClientDriver, Location, Place, Prepared, Request, temporary_dir, to_json},
};

impl ClientDriver for Driver {
    fn prepare(&self, request: &Request<'_>) -> Result<Prepared> {
        request.server.reject_for_files()?;
        if request.start {
            return Err(invalid("--start does not apply to a git snapshot"));
        }
        let restorer = GitRestorer {
            repository: request.git.repository.clone(),
            reference: request.git.reference.clone(),
            bundle: request.git.bundle,
            temporary_dir: Some(temporary_dir()),
        };
        Ok(Prepared {
            database: None,
            agent_options: to_json(&restorer),
            restorer: Box::new(restorer),
        })
    }

    fn place(&self, snapshot: &Snapshot, opener: &mut BlobOpener) -> Result<Place, RestoreError> {
        let bytes = Location::read(snapshot, opener, manifest::PATH)?;
        let Manifest {
            base,
            roots,
            repositories,
        } = serde_json::from_slice(&bytes).unwrap_or_default();
        if roots != [base.as_str()] || base.starts_with(manifest::RESERVED_DIR) {
            return Err(RestoreError::Invalid(
                "its repositories are not below a single directory of the host",
            ));
        }
        let mut place = Place::new(base.into());
        place.has_other_data = repositories.iter().any(|found| found.top_level() != found.path);
        Ok(place)
    }

    fn location(&self, snapshot: &Snapshot, opener: &mut BlobOpener) -> Result<Location, RestoreError> {
        let bytes = Location::read(snapshot, opener, manifest::PATH)?;
        let Manifest {
            base, repositories, ..
        } = serde_json::from_slice(&bytes).unwrap_or_default();
        Ok(Location {
            dir: Some(base).filter(|base| !base.starts_with(manifest::RESERVED_DIR)),
            repositories: repositories
                .iter()
                .map(|found| found.top_level().to_owned())
                .collect(),
            ..Location::default()
        })
    }
}
