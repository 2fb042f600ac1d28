//! Converts between the data service's wire messages and catalog records. Conversion happens only at this boundary.

use crate::{
    catalog::model::{FileCount, Problem, Snapshot, WalRange, segment_of},
    error::{Error, Result},
    wire::wire_snapshot,
};
use bytes::Bytes;
use holdfast_core::{ChunkId, IdError, SourceRef, limits};
use holdfast_proto::v1 as pb;

pub(super) fn id<T>(bytes: &Bytes) -> Result<T>
where
    for<'a> T: TryFrom<&'a [u8], Error = IdError>,
{
    T::try_from(bytes).map_err(|e| Error::invalid(e.to_string()))
}

pub(super) fn source(source: Option<pb::SourceRef>) -> Result<SourceRef> {
    let pb::SourceRef { agent, source } =
        source.ok_or_else(|| Error::invalid("the request does not specify a source"))?;
    let invalid = |e: holdfast_core::NameError| Error::invalid(e.to_string());
    Ok(SourceRef {
        agent: agent.parse().map_err(invalid)?,
        source: source.parse().map_err(invalid)?,
    })
}

/// Parses concatenated chunk IDs, up to the limit for one query.
pub(super) fn chunk_ids(bytes: &Bytes) -> Result<Vec<ChunkId>> {
    let (ids, rest) = bytes.as_chunks::<{ ChunkId::LEN }>();
    if !rest.is_empty() {
        return Err(Error::invalid(
            "the length of an ID list must be a multiple of 32 bytes",
        ));
    }
    if ids.len() > limits::IDS_PER_QUERY {
        return Err(Error::too_large(format!(
            "the request has {} IDs; at most {} are allowed",
            ids.len(),
            limits::IDS_PER_QUERY
        )));
    }
    Ok(ids.iter().map(|id| ChunkId(*id)).collect())
}

/// Converts at most `max` problems, truncating their texts.
pub(super) fn problems(problems: Vec<pb::Problem>, max: usize) -> Vec<Problem> {
    problems
        .into_iter()
        .take(max)
        .map(|pb::Problem { path, reason }| Problem {
            path: path[..path.len().min(limits::PROBLEM_TEXT_MAX)].to_vec(),
            reason: reason.chars().take(limits::PROBLEM_TEXT_MAX).collect(),
        })
        .collect()
}

/// Converts file counts, limiting their number and the length of their paths.
pub(super) fn file_counts(counts: Vec<pb::FileCount>) -> Vec<FileCount> {
    let convert = |pb::FileCount { path, files, is_lost }| FileCount {
        path: String::from_utf8_lossy(&path[..path.len().min(limits::PROBLEM_TEXT_MAX)]).into_owned(),
        files,
        is_lost,
    };
    counts
        .into_iter()
        .take(limits::FILE_COUNTS_MAX)
        .map(convert)
        .collect()
}

/// Returns at most `max` texts, each truncated.
pub(super) fn texts(texts: Vec<String>, max: usize) -> Vec<String> {
    let texts = texts.into_iter().take(max);
    texts
        .map(|text| text.chars().take(limits::PROBLEM_TEXT_MAX).collect())
        .collect()
}

/// Converts a snapshot, omitting the lists that are only for display. Users get those from another RPC.
pub(super) fn snapshot(snapshot: &Snapshot) -> pb::Snapshot {
    pb::Snapshot {
        left_out: Vec::new(),
        unused_excludes: Vec::new(),
        ..wire_snapshot(snapshot)
    }
}

/// Validates and converts a backup's WAL range, given as the names of its first and last segments.
pub(super) fn wal_range(wal: pb::WalRange) -> Result<WalRange> {
    let pb::WalRange {
        first,
        last,
        stop_lsn,
    } = wal;
    if segment_of(&first).is_none() || segment_of(&last).is_none() || first > last {
        return Err(Error::invalid(
            "the first or last WAL segment of the backup has an invalid name",
        ));
    }
    Ok(WalRange {
        first,
        last,
        stop_lsn,
    })
}
