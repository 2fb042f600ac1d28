//! The admission test of an SSH server, and the temporary store of a location test.

use super::{Result, Server, SftpStore, directory::Directory, files::optional};
use crate::{
    CredentialSource, MARKER,
    admission::{Report, TEST_PACK_LEN, steps},
};
use futures::future::join_all;
use std::path::Path;

/// Maximum number of directories in a temporary store.
const DIRS_MAX: usize = 1000;

impl SftpStore {
    /// Writes a file like a full-size pack, reads it back and deletes it.
    ///
    /// # Errors
    /// [`crate::StoreError::Conflict`], naming the step that failed.
    pub async fn admit(&self) -> Result<Report> {
        steps::admit_files(self, &self.server.location, TEST_PACK_LEN).await
    }

    /// Runs [`Self::admit`], and discards its report.
    pub async fn probe(&self) -> Result<()> {
        self.admit().await.map(drop)
    }
}

/// A directory on an SSH server that need not hold a store.
pub(crate) struct SftpLocation(Server);

impl SftpLocation {
    pub async fn new(location: &str, credentials: CredentialSource) -> Result<Self> {
        Server::new(location, credentials, true).await.map(Self)
    }

    pub async fn find_nesting(&self) -> Result<Report> {
        let directory = &self.0.directory().await?;
        let mut report = Report::default();
        let mut markers = Vec::new();
        let parents = directory.root.ancestors().skip(1);
        for root in parents.filter(|root| *root != Path::new("")) {
            let parent = Directory {
                root: root.into(),
                ..directory.clone()
            };
            markers.push(async move { (root, parent.read_small(MARKER, 1).await) });
        }
        for (root, marker) in join_all(markers).await {
            match marker {
                Ok(Some(_)) => steps::add_nested(&mut report, "is inside", &root.to_string_lossy()),
                Ok(None) => {}
                Err(error) if !directory.session.is_open() => return Err(error),
                Err(error) => {
                    report.add_untested(&format!("another store at {root:?}: {}", steps::reason(&error)));
                }
            }
        }
        let entries = |dir: String| async move {
            let entries = directory.entries(&dir).await?.into_iter();
            Ok(entries.map(|entry| (entry.name, entry.is_dir)).collect())
        };
        steps::search_below(&mut report, entries).await;
        Ok(report)
    }

    /// Creates the directory if it is missing, and returns whether it was.
    pub async fn create(&self) -> Result<bool> {
        let directory = self.0.directory().await?;
        let (session, root) = (&directory.session, &directory.root);
        let created = async {
            if session.is_dir(root).await? {
                return Ok(false);
            }
            session.ensure_dir(root).await.map(|()| true)
        };
        created
            .await
            .map_err(directory.failed("creating", "the directory"))
    }

    /// Removes the temporary store in the subdirectory `name`, and optionally the directory itself if it is then empty.
    pub async fn remove(&self, name: &str, includes_root: bool) -> Result<()> {
        let directory = self.0.directory().await?;
        let session = &directory.session;
        let removed = async {
            let (mut dirs, mut next) = (vec![directory.root.join(name)], 0);
            while let Some(dir) = dirs.get(next).filter(|_| next < DIRS_MAX).cloned() {
                next += 1;
                for entry in session.entries(&dir).await? {
                    if entry.is_dir {
                        dirs.push(dir.join(entry.name));
                    } else {
                        optional(session.remove(&dir.join(entry.name)).await)?;
                    }
                }
            }
            for dir in dirs.iter().rev() {
                optional(session.remove_dir(dir).await)?;
            }
            if includes_root {
                // This fails if another program has started to use the directory.
                let _ = session.remove_dir(&directory.root).await;
            }
            Ok(())
        };
        removed.await.map_err(directory.failed("deleting", name))
    }
}
