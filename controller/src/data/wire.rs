//! Between wire messages and the catalog's records, at the edge and nowhere else.

use crate::{
    catalog::model::{FileCount, Problem, Snapshot, WalRange, segment_of},
    error::{Error, Result},
    wire::wire_snapshot,
};
use bytes::Bytes;
use holdfast_core::{ChunkId, ErrorKind, IdError, SourceRef, limits};
use holdfast_proto::v1 as pb;

pub(super) fn id<T>(bytes: &Bytes) -> Result<T>
where
    for<'a> T: TryFrom<&'a [u8], Error = IdError>,
{
    T::try_from(bytes).map_err(|e| Error::refused(ErrorKind::Invalid, e.to_string()))
}

pub(super) fn source(source: Option<pb::SourceRef>) -> Result<SourceRef> {
    let pb::SourceRef { agent, source } =
        source.ok_or_else(|| Error::refused(ErrorKind::Invalid, "the request does not specify a source"))?;
    let invalid = |e: holdfast_core::NameError| Error::refused(ErrorKind::Invalid, e.to_string());
    Ok(SourceRef {
        agent: agent.parse().map_err(invalid)?,
        source: source.parse().map_err(invalid)?,
    })
}

/// Ids that stand one behind the other, no more than a query may hold.
pub(super) fn chunk_ids(bytes: &Bytes) -> Result<Vec<ChunkId>> {
    let (ids, rest) = bytes.as_chunks::<{ ChunkId::LEN }>();
    if !rest.is_empty() {
        return Err(Error::refused(
            ErrorKind::Invalid,
            "the length of an ID list must be a multiple of 32 bytes",
        ));
    }
    if ids.len() > limits::IDS_PER_QUERY {
        return Err(Error::refused(
            ErrorKind::TooLarge,
            format!(
                "the request has {} IDs; at most {} are allowed",
                ids.len(),
                limits::IDS_PER_QUERY
            ),
        ));
    }
    Ok(ids.iter().map(|id| ChunkId(*id)).collect())
}

/// At most so many of them, with texts of bounded length.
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

/// File counts, likewise.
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

/// Texts, likewise.
pub(super) fn texts(texts: Vec<String>, max: usize) -> Vec<String> {
    let texts = texts.into_iter().take(max);
    texts
        .map(|text| text.chars().take(limits::PROBLEM_TEXT_MAX).collect())
        .collect()
}

/// Less the lists that are for people, who ask elsewhere.
pub(super) fn snapshot(snapshot: &Snapshot) -> pb::Snapshot {
    pb::Snapshot {
        left_out: Vec::new(),
        unused_excludes: Vec::new(),
        ..wire_snapshot(snapshot)
    }
}

/// The WAL of a backup: names of two segments.
pub(super) fn wal_range(wal: pb::WalRange) -> Result<WalRange> {
    let pb::WalRange {
        first,
        last,
        stop_lsn,
    } = wal;
    if segment_of(&first).is_none() || segment_of(&last).is_none() || first > last {
        return Err(Error::refused(
            ErrorKind::Invalid,
            "the first or last WAL segment of the backup has an invalid name",
        ));
    }
    Ok(WalRange {
        first,
        last,
        stop_lsn,
    })
}
