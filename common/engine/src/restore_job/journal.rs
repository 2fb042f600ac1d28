//! Loads a source's journal listing from the controllers, for an agent of the same vault.

use super::{OpenSnapshot, SecondaryStore};
use crate::{job_context::JobContext, journal::wire, remote::data_client};
use holdfast_core::{Generation, Result, SnapshotId, SourceRef, fault};
use holdfast_net::{client::Connection, retry::across_failover};
use holdfast_proto::v1::BrowseJournalRequest;
use holdfast_repo::VaultKeys;
use holdfast_restore::{
    ChunkReader, ExpiredRanges, GrpcJournalRoots, GrpcSource, Journal, JournalFile, StreamTail, read_tail,
};
use std::{collections::BTreeMap, sync::Arc};

/// Maximum number of files in a journal, which bounds memory use. It equals 32 TiB of WAL at the default segment size.
const FILES_MAX: usize = 2_000_000;

/// Loads the complete journal that continues from an opened snapshot.
pub async fn journal(source: &SourceRef, opened: &OpenSnapshot, keys: &Arc<VaultKeys>) -> Result<Journal> {
    let generation = Generation::of_snapshot(opened.snapshot.root().clear.sequence);
    of_generation(source, opened, keys, generation).await
}

/// Loads any generation of the journal, from the store of an opened snapshot.
pub async fn of_generation(
    source: &SourceRef,
    opened: &OpenSnapshot,
    keys: &Arc<VaultKeys>,
    generation: Generation,
) -> Result<Journal> {
    let OpenSnapshot {
        snapshot,
        connections,
        store,
    } = opened;
    let reader = snapshot.reader().clone();
    list(
        source,
        Some(generation),
        connections,
        store.as_ref(),
        reader,
        keys,
    )
    .await
}

/// As [`journal`], with the generations that follow it.
pub async fn with_successors(
    source: &SourceRef,
    opened: &OpenSnapshot,
    keys: &Arc<VaultKeys>,
) -> Result<Journal> {
    let own = Generation::of_snapshot(opened.snapshot.root().clear.sequence);
    let first = of_generation(source, opened, keys, own).await?;
    let mut later = Vec::new();
    for generation in std::iter::successors(own.next(), |generation| generation.next()) {
        let next = of_generation(source, opened, keys, generation).await?;
        if next.files().is_empty() {
            break;
        }
        later.push(next);
    }
    Ok(first.with_successors(later))
}

/// Loads the journal to which the source currently archives.
pub async fn current(context: &JobContext, source: &SourceRef) -> Result<Journal> {
    let (connections, keys) = (context.connect_data().await?, &context.state.keys_for(source));
    let blobs = GrpcSource::new(connections.clone(), keys.vault())?;
    let reader = ChunkReader::new(Arc::new(blobs), Arc::clone(keys));
    list(source, None, &connections, None, reader, keys).await
}

/// Lists the files and reads the stream tail of a journal generation, or of the current one if `generation` is `None`.
/// With `store`, only the files that this secondary store holds are listed.
async fn list(
    source: &SourceRef,
    generation: Option<Generation>,
    connections: &[Connection],
    store: Option<&SecondaryStore>,
    reader: ChunkReader,
    keys: &Arc<VaultKeys>,
) -> Result<Journal> {
    let connection = connections
        .first()
        .ok_or_else(|| fault::internal("not connected"))?;
    // Read the stream tail first, because its frames may move into a page during the listing. A secondary store has no
    // stream tail.
    let tail = match store {
        None => read_tail(connection.clone(), source, generation).await?,
        Some(_) => StreamTail::default(),
    };
    let (mut files, mut expired) = (BTreeMap::new(), None);
    let mut after = String::new();
    loop {
        let request = BrowseJournalRequest {
            source: Some(wire(source)),
            after: after.clone(),
            generation: generation.map(|generation| generation.0),
        };
        let page = across_failover(|| async {
            data_client(connection.clone())
                .browse_journal(request.clone())
                .await
        })
        .await?;
        expired = ExpiredRanges::from_wire(page.expired).or(expired);
        let Some(last) = page.files.last().map(|file| file.name.clone()) else {
            break;
        };
        if last <= after {
            return Err(fault::internal(
                "the controllers returned the journal listing out of order",
            ));
        }
        for file in page.files {
            if store.is_some_and(|store| file.kept_at >= store.before) {
                continue;
            }
            let id = SnapshotId::try_from(&file.page[..]).map_err(fault::invalid)?;
            let entry = JournalFile {
                len: file.len,
                page: id,
                kept_at: file.kept_at,
            };
            files.insert(file.name, entry);
        }
        if files.len() > FILES_MAX {
            return Err(fault::invalid(format!(
                "the journal of {source} has more than {FILES_MAX} files"
            )));
        }
        if !page.more {
            break;
        }
        after = last;
    }
    let roots = GrpcJournalRoots::new(connection.clone(), Arc::clone(keys))
        .only_store(store.map_or("", |store| store.name.as_str()));
    Ok(Journal::new(source.clone(), files, Arc::new(roots), reader).with_tail(Arc::new(tail), expired))
}
