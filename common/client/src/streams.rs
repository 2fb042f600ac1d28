//! Opens a source's journal and its streams for reading, with the user's keys.

use crate::{
    cluster::{Cluster, pages, wire_source},
    rows::JournalFileRow,
};
use holdfast_core::{Generation, Result, SourceRef, VaultId, limits::MESSAGE_MAX};
use holdfast_net::status::from_status;
use holdfast_proto::v1::{self, data_service_client::DataServiceClient};
use holdfast_restore::{
    ChunkReader, ExpiredRanges, GrpcJournalRoots, GrpcSource, Journal, JournalFile, StreamReader, read_tail,
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};

/// The streams of one generation of a source's journal, by default the current one.
pub async fn open_streams(
    cluster: &Cluster,
    source: &SourceRef,
    vault: VaultId,
    generation: Option<Generation>,
) -> Result<StreamReader> {
    Ok(open_journal(cluster, source, vault, generation).await?.streams())
}

/// Opens one generation of a source's journal, by default the current one, with its stream tail.
pub async fn open_journal(
    cluster: &Cluster,
    source: &SourceRef,
    vault: VaultId,
    generation: Option<Generation>,
) -> Result<Journal> {
    let connection = &cluster.connection;
    // The stream tail is read first, because its frames may move into a page during the listing.
    let tail = read_tail(connection.clone(), source, generation).await?;
    let generation = generation.map_or(tail.generation, |generation| generation.0);
    let expired = Mutex::new(None);
    let listed = pages(|after| async {
        let request = v1::BrowseJournalRequest {
            source: Some(wire_source(source)),
            after,
            generation: Some(generation),
        };
        let mut client = DataServiceClient::new(connection.clone()).max_decoding_message_size(MESSAGE_MAX);
        let answer = client
            .browse_journal(request)
            .await
            .map_err(from_status)?
            .into_inner();
        if let Some(found) = ExpiredRanges::from_wire(answer.expired) {
            *expired.lock() = Some(found);
        }
        let last = answer.files.last().filter(|_| answer.more);
        let next = last.map(|file| file.name.clone()).unwrap_or_default();
        Ok((answer.files, next))
    })
    .await?;
    let rows = listed.into_iter().map(JournalFileRow::try_from);
    let files = journal_files(rows.collect::<Result<_>>()?);
    // The keys are fetched last, so that they include the epoch of every frame and page.
    let keys = Arc::new(cluster.vault_keys(vault).await?);
    let blobs = GrpcSource::new(vec![connection.clone()], vault)?.until(&cluster.interruption);
    let reader = ChunkReader::new(Arc::new(blobs), Arc::clone(&keys));
    let roots = GrpcJournalRoots::new(connection.clone(), keys);
    let journal = Journal::new(source.clone(), files, Arc::new(roots), reader);
    Ok(journal.with_tail(Arc::new(tail), expired.into_inner()))
}

pub(crate) fn journal_files(rows: Vec<JournalFileRow>) -> BTreeMap<String, JournalFile> {
    let files = rows.into_iter().map(|row| {
        let file = JournalFile {
            len: row.bytes,
            page: row.page,
            kept_at: row.kept_millis,
        };
        (row.name, file)
    });
    files.collect()
}
