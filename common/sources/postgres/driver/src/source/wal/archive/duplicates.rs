//! Handles a pushed file whose name is already in the journal.
//!
//! The archived content under a name never changes. A file with different content is rejected, and stored separately as
//! a *divergent copy*. The exception is a timeline's last segment, which may differ between the servers that archive
//! it: its WAL ends where the timeline ended, and the rest is leftover data from the recycled file (`timeline_end.rs`).

use super::{Archive, divergent_error};
use crate::source::wal::{
    cluster_files::{Candidate, ClusterFiles},
    fetcher::download_journal_file,
    spool::create_unlinked,
    spooled_file::is_damage,
    timeline_end,
};
use holdfast_core::{Result, fault, limits::JOURNAL_DIVERGENT_LISTED};
use holdfast_engine::{blocking::blocking, journal::Session};
use holdfast_postgres::WalFile;
use holdfast_proto::v1::JournalFile;
use std::{collections::HashMap, fs::File, sync::Arc};

/// The prefix of the temporary file that holds an archived file during a comparison. Each source has one in the state
/// directory.
const COMPARE_FILE_PREFIX: &str = "wal-compared";

impl Archive {
    /// Returns the indexes of the batch's files that must be uploaded. If the journal already has the first file, which
    /// is the pushed one, its content is compared now. The other files that the journal has are compared when the
    /// server pushes them.
    pub(super) async fn select_uploads(
        &self,
        session: &Session,
        files: &Arc<ClusterFiles>,
        journal_files: &HashMap<String, JournalFile>,
        batch: &Arc<Vec<Candidate>>,
    ) -> Result<Vec<usize>> {
        let archived = |index: usize| journal_files.get(&batch[index].name.to_string());
        if let Some(archived) = archived(0)
            && self
                .is_new_divergent_copy(session, files, archived, batch)
                .await?
        {
            // Upload it alone, because the following files belong to a different history than the journal's.
            return Ok(vec![0]);
        }
        Ok((0..batch.len())
            .filter(|index| archived(*index).is_none())
            .collect())
    }

    /// Whether the first file differs from the archived one, and must be stored as a divergent copy.
    async fn is_new_divergent_copy(
        &self,
        session: &Session,
        files: &Arc<ClusterFiles>,
        archived: &JournalFile,
        batch: &Arc<Vec<Candidate>>,
    ) -> Result<bool> {
        let (sealing, shared_batch) = (self.sealing(), Arc::clone(batch));
        let content = blocking(move || sealing.content_hash(&shared_batch[0])).await?;
        let pushed = &batch[0];
        if archived.len == pushed.len && archived.content[..] == content {
            return Ok(false);
        }
        let local_file = pushed.file.try_clone();
        let local_file = local_file.map_err(fault::io_at("open", pushed.name.to_string().as_ref()))?;
        if self
            .matches_to_timeline_end(session, files, archived, pushed.name, local_file)
            .await?
        {
            return Ok(false);
        }
        if is_divergent_copy_listed(archived, &content) {
            return Err(divergent_error(&self.source, pushed.name));
        }
        Ok(true)
    }

    /// Whether a segment differs from the archived one only in irrelevant bytes. That is the case if its timeline ended
    /// in it, both copies are equal up to that point, and the timeline wrote nothing after it.
    pub(super) async fn matches_to_timeline_end(
        &self,
        session: &Session,
        files: &Arc<ClusterFiles>,
        archived: &JournalFile,
        name: WalFile,
        local_file: File,
    ) -> Result<bool> {
        let WalFile::Segment(segment) = name else {
            return Ok(false);
        };
        let (files, local_file) = (Arc::clone(files), Arc::new(local_file));
        let shared_file = Arc::clone(&local_file);
        let end = blocking(move || {
            let switch_points = files.switch_points_in(segment)?;
            timeline_end::find(&shared_file, segment, &switch_points)
                .map_err(fault::io_at("read", name.to_string().as_ref()))
        });
        let Some(end) = end.await? else {
            return Ok(false);
        };
        let local = self.state.local_name(&self.source);
        let path = self.state.dir().join(format!("{COMPARE_FILE_PREFIX}.{local}"));
        let (out, downloaded) = create_unlinked(&path)?;
        let connections = session.connections.clone();
        match download_journal_file(&self.state, connections, &self.source, archived, Arc::new(out)).await {
            Err(error) if is_damage(&error) => {
                tracing::warn!(%error, source = %self.source, file = %name, "cannot compare with the archived file");
                return Ok(false);
            }
            result => result?,
        }
        let is_equal = blocking(move || {
            timeline_end::are_equal(&local_file, &downloaded, segment, end)
                .map_err(fault::io_at("read", &path))
        })
        .await?;
        if is_equal {
            tracing::info!(
                source = %self.source, file = %name, left_at = %end,
                "the timeline ended in this segment; another server has already archived it up to that point"
            );
        }
        Ok(is_equal)
    }
}

/// Whether this content needs no upload as a divergent copy, because it is already listed or the list is full.
pub(super) fn is_divergent_copy_listed(archived: &JournalFile, content: &[u8; 32]) -> bool {
    let listed = &archived.divergent;
    listed.len() >= JOURNAL_DIVERGENT_LISTED || listed.iter().any(|other| other[..] == content[..])
}
