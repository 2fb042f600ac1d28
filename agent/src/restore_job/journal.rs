//! The journal of a source, as the controllers list it to an agent of its vault.

use super::Opened;
use crate::{
    error::{AgentError, Result},
    remote::data_client,
};
use async_trait::async_trait;
use holdfast_core::{SnapshotId, SourceRef};
use holdfast_net::{client::Connection, retry::across_failover};
use holdfast_postgres::Generation;
use holdfast_proto::v1::{self, BrowseJournalRequest};
use holdfast_repo::{Root, VaultKeys};
use holdfast_restore::{GrpcSource, Journal, JournalFile, JournalRoots, RestoreError, open_root};
use std::{collections::BTreeMap, sync::Arc};

/// Most files of a journal: 32 TiB of WAL in segments of the usual size, and what this process can hold.
const FILES_MAX: usize = 2_000_000;

/// All of it, for a recovery that begins with an opened snapshot.
///
/// # Errors
/// When no controller answers, or there is more than an agent can hold.
pub async fn journal(source: &SourceRef, opened: &Opened, keys: &Arc<VaultKeys>) -> Result<Journal> {
    let Opened {
        snapshot,
        connections,
        store,
    } = opened;
    let connection = connections
        .first()
        .ok_or_else(|| AgentError::Internal("not connected".into()))?;
    let mut files = BTreeMap::new();
    let mut after = String::new();
    loop {
        let request = BrowseJournalRequest {
            source: Some(v1::SourceRef {
                agent: source.agent.to_string(),
                source: source.source.to_string(),
            }),
            after: after.clone(),
            generation: Some(Generation::of_snapshot(snapshot.root().clear.sequence).0),
        };
        let page = across_failover(|| async {
            data_client(connection.clone())
                .browse_journal(request.clone())
                .await
        })
        .await?;
        let Some(last) = page.files.last().map(|file| file.name.clone()) else {
            break;
        };
        if last <= after {
            return Err(AgentError::Internal(
                "the controllers returned the journal listing out of order".into(),
            ));
        }
        for file in page.files {
            if store.as_ref().is_some_and(|store| file.kept_at >= store.before) {
                continue;
            }
            let id = SnapshotId::try_from(&file.page[..])
                .map_err(|error| AgentError::Invalid(error.to_string()))?;
            let known = JournalFile {
                len: file.len,
                page: id,
                kept_at: file.kept_at,
            };
            files.insert(file.name, known);
        }
        if files.len() > FILES_MAX {
            return Err(AgentError::Invalid(format!(
                "the journal of {source} has more than {FILES_MAX} files"
            )));
        }
        if !page.more {
            break;
        }
        after = last;
    }
    let roots = Pages {
        connection: connection.clone(),
        keys: Arc::clone(keys),
        store: store
            .as_ref()
            .map_or_else(String::new, |store| store.name.clone()),
    };
    let reader = snapshot.reader().clone();
    Ok(Journal::new(source.clone(), files, Arc::new(roots), reader))
}

/// Pages from the controllers.
struct Pages {
    connection: Connection,
    keys: Arc<VaultKeys>,
    /// Empty: any store.
    store: String,
}

#[async_trait]
impl JournalRoots for Pages {
    async fn root(&self, page: SnapshotId) -> std::result::Result<Root, RestoreError> {
        let (root, _) = GrpcSource::root_from(self.connection.clone(), page, &self.store).await?;
        open_root(&root, &self.keys)
    }
}
