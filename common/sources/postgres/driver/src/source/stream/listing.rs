//! Asks the controllers which files a source's journal has.

use holdfast_core::{Fault, Result, UnixMillis};
use holdfast_engine::{
    follow::FollowerContext,
    journal::{wire, within},
    remote::data_client,
};
use holdfast_net::{
    client::{ConnectOptions, connect},
    status::from_status,
};
use holdfast_postgres::{Lineage, RECORD_PREFIX, Segment, SegmentSize, TimelineId, WalFile};
use holdfast_proto::v1::{BrowseJournalRequest, FindJournalRequest, JournalFile};
use std::{collections::BTreeMap, time::Duration};

/// Timeout for the controllers to list files.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the names of those `files` that are in the journal, with the time of the last write to each.
pub(super) async fn find_archived(
    context: &FollowerContext,
    files: &[WalFile],
) -> Result<BTreeMap<String, UnixMillis>> {
    if files.is_empty() {
        return Ok(BTreeMap::new());
    }
    let request = FindJournalRequest {
        source: Some(wire(&context.source)),
        names: files.iter().map(WalFile::to_string).collect(),
        ..FindJournalRequest::default()
    };
    let lookup = async {
        let connection = connect(&context.state.addresses, &context.tls, &ConnectOptions::default()).await?;
        let found = data_client(connection)
            .find_journal(request)
            .await
            .map_err(from_status)?;
        Ok::<_, Fault>(found.into_inner().files)
    };
    let found = within(LOOKUP_TIMEOUT, lookup).await?;
    Ok(found
        .into_iter()
        .map(|file| (file.name, file.written_at))
        .collect())
}

/// Returns the last eligible segment of timeline `first` or a later one, with the time of the last write to it.
pub(super) async fn last_archived(
    context: &FollowerContext,
    first: TimelineId,
    size: SegmentSize,
    is_eligible: impl Fn(Segment) -> bool,
) -> Result<Option<(Segment, UnixMillis)>> {
    let mut last = None;
    let visit = |file: JournalFile| {
        if let Some(segment) = Segment::parse(&file.name, size)
            .ok()
            .filter(|segment| is_eligible(*segment))
        {
            last = Some((segment, file.written_at));
        }
        file.name.as_str() < RECORD_PREFIX
    };
    browse(context, format!("{:08X}", first.get()), visit).await?;
    Ok(last)
}

/// Returns the record of the journal's timelines.
pub(super) async fn lineage(context: &FollowerContext) -> Result<Lineage> {
    let mut records = Vec::new();
    let visit = |file: JournalFile| {
        let is_record = file.name.starts_with(RECORD_PREFIX);
        records.push((file.name, file.kept_at));
        is_record
    };
    browse(context, RECORD_PREFIX.into(), visit).await?;
    Ok(Lineage::new(
        records.iter().map(|(name, at)| (name.as_str(), *at)),
    ))
}

/// Calls `visit` for the files after a name, until it returns false.
async fn browse(
    context: &FollowerContext,
    after: String,
    mut visit: impl FnMut(JournalFile) -> bool,
) -> Result<()> {
    let mut request = BrowseJournalRequest {
        source: Some(wire(&context.source)),
        after,
        generation: None,
    };
    let connection = connect(&context.state.addresses, &context.tls, &ConnectOptions::default()).await?;
    let mut client = data_client(connection);
    loop {
        let listing = async { client.browse_journal(request.clone()).await.map_err(from_status) };
        let page = within(LOOKUP_TIMEOUT, listing).await?.into_inner();
        let next = page
            .files
            .last()
            .filter(|_| page.more)
            .map(|file| file.name.clone());
        match (page.files.into_iter().all(&mut visit), next) {
            (true, Some(next)) => request.after = next,
            _ => return Ok(()),
        }
    }
}
