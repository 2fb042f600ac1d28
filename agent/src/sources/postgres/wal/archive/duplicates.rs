//! What becomes of a file whose name the journal has already.
//!
//! One name has one content, for ever. Only a timeline's last segment may differ where it is archived by several servers: each
//! ends it where the timeline was left, and behind that stands what the recycled file held before (`timeline_end.rs`).

use super::{Archive, blocking, divergent};
use crate::{
    error::{AgentError, Result},
    journal::Session,
    sources::postgres::wal::{
        cluster_files::{Candidate, ClusterFiles},
        fetcher::bring,
        spool::nameless,
        spooled_file::is_damage,
        timeline_end,
    },
};
use holdfast_core::limits::JOURNAL_DIVERGENT_LISTED;
use holdfast_postgres::WalFile;
use holdfast_proto::v1::JournalFile;
use std::{collections::HashMap, fs::File, sync::Arc};

/// Below the agent's state, and of a source: what the journal has, while it is compared.
const COMPARED: &str = "wal-compared";

impl Archive {
    /// Places in the batch of files that have to be handed in. The first must be kept, or be so already; others that the journal
    /// knows are left to their own turn.
    pub(super) async fn judge(
        &self,
        open: &Session,
        files: &Arc<ClusterFiles>,
        known: &HashMap<String, JournalFile>,
        batch: &Arc<Vec<Candidate>>,
    ) -> Result<Vec<usize>> {
        let kept = |at: usize| known.get(&batch[at].name.to_string());
        if let Some(kept) = kept(0)
            && self.is_other(open, files, kept, batch).await?
        {
            // Alone: what follows it belongs to another past than the journal has.
            return Ok(vec![0]);
        }
        Ok((0..batch.len()).filter(|at| kept(*at).is_none()).collect())
    }

    /// Whether the first file has another content than is kept, and goes beside it.
    async fn is_other(
        &self,
        open: &Session,
        files: &Arc<ClusterFiles>,
        kept: &JournalFile,
        batch: &Arc<Vec<Candidate>>,
    ) -> Result<bool> {
        let (sealing, hashed) = (self.sealing(), Arc::clone(batch));
        let content = blocking(move || sealing.content(&hashed[0])).await?;
        let wanted = &batch[0];
        if kept.len == wanted.len && kept.content[..] == content {
            return Ok(false);
        }
        let own = wanted.file.try_clone();
        let own = own.map_err(AgentError::io("open", wanted.name.to_string().as_ref()))?;
        if self.ends_alike(open, files, kept, wanted.name, own).await? {
            return Ok(false);
        }
        if is_listed(kept, &content) {
            return Err(divergent(&self.source, wanted.name));
        }
        Ok(true)
    }

    /// Whether a segment is the one in which its timeline was left, equal to what is kept of it up to there, and without anything
    /// that this timeline wrote behind: then all that counts of it is kept.
    pub(super) async fn ends_alike(
        &self,
        open: &Session,
        files: &Arc<ClusterFiles>,
        kept: &JournalFile,
        name: WalFile,
        own: File,
    ) -> Result<bool> {
        let WalFile::Segment(segment) = name else {
            return Ok(false);
        };
        let (files, own) = (Arc::clone(files), Arc::new(own));
        let looked = Arc::clone(&own);
        let end = blocking(move || {
            let left = files.left_in(segment)?;
            timeline_end::find(&looked, segment, &left)
                .map_err(AgentError::io("read", name.to_string().as_ref()))
        });
        let Some(end) = end.await? else {
            return Ok(false);
        };
        let local = self.state.local_name(&self.source);
        let path = self.state.dir().join(format!("{COMPARED}.{local}"));
        let (out, there) = nameless(&path)?;
        let connections = open.connections.clone();
        match bring(&self.state, connections, &self.source, kept, Arc::new(out)).await {
            Err(error) if is_damage(&error) => {
                tracing::warn!(%error, source = %self.source, file = %name, "cannot compare with the archived file");
                return Ok(false);
            }
            brought => brought?,
        }
        let is_alike = blocking(move || {
            timeline_end::are_equal(&own, &there, segment, end).map_err(AgentError::io("read", &path))
        })
        .await?;
        if is_alike {
            tracing::info!(
                source = %self.source, file = %name, left_at = %end,
                "the timeline ended in this segment; another server has already archived it up to that point"
            );
        }
        Ok(is_alike)
    }
}

/// Whether that other content lies beside what is kept already. A full list takes no more: nothing is handed in that would only lie
/// there.
pub(super) fn is_listed(kept: &JournalFile, content: &[u8; 32]) -> bool {
    let listed = &kept.divergent;
    listed.len() >= JOURNAL_DIVERGENT_LISTED || listed.iter().any(|other| other[..] == content[..])
}
