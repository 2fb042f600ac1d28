//! Where the data of a PostgreSQL, Redis or Git snapshot was stored on its host.

use super::{git, postgres::BACKUP};
use crate::{BlobOpener, Result, Snapshot};
use holdfast_redis::manifest::CONFIG_FILE;

/// Maximum size of a file that records a directory.
const LEN_MAX: usize = git::manifest::LEN_MAX;

/// The original location of a snapshot's data. The snapshot's host recorded it, so it is valid only for that host.
#[derive(Debug, Default)]
pub struct Origin {
    /// The directory that the target of a full restore corresponds to, if the snapshot records one.
    pub dir: Option<String>,
    /// The directory of each Git repository, as `--repository` accepts it.
    pub repositories: Vec<String>,
}

impl Origin {
    /// Reads the location from a snapshot.
    ///
    /// # Errors
    /// Errors from reading the snapshot.
    pub async fn of(snapshot: &Snapshot) -> Result<Self> {
        let this = snapshot.clone();
        snapshot
            .reader()
            .blocking(move |opener| Self::read(opener, &this))
            .await
    }

    fn read(opener: &mut BlobOpener, snapshot: &Snapshot) -> Result<Self> {
        let mut read = |path: &str| {
            snapshot
                .read_small(opener, path.as_bytes(), LEN_MAX)
                .map(Option::unwrap_or_default)
        };
        let text_at = |bytes: Vec<u8>, pointer: &str| {
            let json: serde_json::Value = serde_json::from_slice(&bytes).ok()?;
            Some(json.pointer(pointer)?.as_str()?.to_owned())
        };
        let mut repositories = Vec::new();
        let dir = match snapshot.root().sealed.source_kind().map(|kind| kind.as_str()) {
            // A Redis Cluster has this file only in the directories of its shards.
            Some(holdfast_redis::KIND) => text_at(read(&format!("/redis/{CONFIG_FILE}"))?, "/dir"),
            Some(git::KIND) => {
                let manifest: git::manifest::Manifest =
                    serde_json::from_slice(&read(git::manifest::PATH)?).unwrap_or_default();
                repositories.extend(
                    manifest
                        .repositories
                        .iter()
                        .map(|found| found.top_level().to_owned()),
                );
                Some(manifest.base).filter(|base| !base.starts_with(git::manifest::RESERVED_DIR))
            }
            Some(_) => None,
            // Older PostgreSQL backups record the directory only if the configuration is outside it.
            None => match text_at(read(&format!("{BACKUP}/backup.json"))?, "/data_directory") {
                None => text_at(
                    read(&format!("{BACKUP}/configuration.json"))?,
                    "/paths/data_directory",
                ),
                found => found,
            },
        };
        Ok(Self {
            dir: dir.filter(|dir| dir.starts_with('/')),
            repositories,
        })
    }
}
