//! Keeps clients away from controllers that a forced failover has replaced.
//!
//! Each forced failover starts a new generation of the cluster. A controller's generation is the incarnation in its
//! certificate. A client that has seen one generation closes and refuses connections to all earlier ones.

use crate::{
    error::{NetError, Result},
    host::durable,
};
use holdfast_core::ClusterId;
use std::{
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        atomic::{AtomicU32, Ordering},
    },
};

/// Name of the file in an agent's state directory or an operator's context.
const GENERATION_FILE: &str = "generation";
/// Maximum size of the generation file.
const FILE_MAX: usize = 128;

/// The newest generation that a client has seen.
#[derive(Debug, Default)]
pub struct NewestGeneration {
    seen: AtomicU32,
    file: OnceLock<(PathBuf, ClusterId)>,
}

impl NewestGeneration {
    /// The generation; 0 before the first connection.
    pub fn get(&self) -> u32 {
        self.seen.load(Ordering::Relaxed)
    }

    /// Reads the generation that is recorded in `dir`, if any.
    pub fn load(&self, dir: &Path, cluster: ClusterId) {
        let recorded = || {
            let text = String::from_utf8(durable::read(&dir.join(GENERATION_FILE), FILE_MAX).ok()?).ok()?;
            text.strip_prefix(&cluster.to_string())?.trim().parse().ok()
        };
        self.seen.fetch_max(recorded().unwrap_or(0), Ordering::Relaxed);
    }

    /// Like [`Self::load`], and also makes `dir` the place where newer generations are recorded.
    pub fn keep_in(&self, dir: &Path, cluster: ClusterId) {
        self.load(dir, cluster);
        let _ = self.file.set((dir.join(GENERATION_FILE), cluster));
    }

    /// Records a controller's generation, and refuses an outdated one. Blocks on the disk once per forced failover.
    pub(super) fn admit(&self, generation: u32) -> Result<()> {
        let newest_seen = self.seen.fetch_max(generation, Ordering::Relaxed);
        if generation < newest_seen {
            let text = format!(
                "it belongs to generation {generation}, which a forced failover has replaced with generation {newest_seen}"
            );
            return Err(NetError::OldGeneration(text)
                .with_hint("stop that controller, then see `holdfastctl site failback --help`"));
        }
        // Generation 1 precedes any forced failover, so it need not be recorded.
        if generation > newest_seen.max(1)
            && let Some((file, cluster)) = self.file.get()
        {
            tracing::info!(
                generation,
                "the cluster has a new generation; controllers of earlier ones are refused"
            );
            let text = format!("{cluster} {generation}\n");
            if let Err(error) = durable::write(file, text.as_bytes(), durable::PRIVATE_FILE) {
                tracing::warn!(%error, "cannot record the cluster's generation");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_generation_is_persisted_per_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let start = |cluster| {
            let newest = NewestGeneration::default();
            newest.keep_in(dir.path(), ClusterId([cluster; 16]));
            newest
        };
        let first = start(1);
        assert!(first.admit(1).is_ok() && first.admit(2).is_ok() && first.admit(1).is_err());
        assert!(start(1).admit(1).is_err() && start(1).admit(2).is_ok());
        assert!(start(2).admit(1).is_ok());
    }
}
