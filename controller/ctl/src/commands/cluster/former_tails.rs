//! Checks that a former member's stream tails contain nothing that the cluster lacks.
//!
//! Stream tails are not imported, because the new generation may have continued the same streams with different
//! content.

use crate::{
    cluster::{Cluster, retry},
    output,
};
use holdfast_core::{ErrorKind, Fault, Name, Result, coalesce_ranges, fault::findings, limits, message};
use holdfast_proto::v1::{self, failover_service_client::FailoverServiceClient};
use holdfast_repo::tail::{TAIL_DIR, TailEnd, TailFile, TailId};
use holdfast_store::Store;
use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::Path,
};

/// Fails if acknowledged stream data may exist only in the stream tails of the store at `path`. Call this after the
/// store's journal pages have been imported.
pub(super) async fn check(cluster: &Cluster, name: &Name, path: &str, store: &dyn Store) -> Result<()> {
    // Only a store in a directory has stream tails.
    let Some(dir) = store.directory().map(|root| root.join(TAIL_DIR)) else {
        return Ok(());
    };
    let unreadable =
        |error: io::Error| Fault::new(ErrorKind::Io, format!("cannot read {}: {error}", dir.display()));
    let mut affected_sources = Vec::new();
    for id in list(&dir).map_err(unreadable)? {
        let file = TailFile::decode(&read(&dir.join(id.file_name())).map_err(unreadable)?).ok();
        let is_damaged = file.as_ref().is_none_or(|file| file.end == TailEnd::Corrupt);
        let frames = file.map(|file| file.frames).unwrap_or_default();
        let spans = coalesce_ranges(frames.into_iter().map(|frame| frame.range));
        let mut missing = 0_u64;
        for part in spans.chunks(limits::LIST_PAGE) {
            let spans = part.iter().map(|span| v1::StreamSpan {
                stream: span.stream.0,
                start: span.start,
                end: span.end,
            });
            let request = v1::FindMissingRangesRequest {
                tail: id.file_name(),
                spans: spans.collect(),
            };
            let found = retry(|| async {
                let mut client = FailoverServiceClient::new(cluster.connection.clone());
                client.find_missing_ranges(request.clone()).await
            });
            missing = missing.saturating_add(found.await?.into_inner().missing_bytes);
        }
        if is_damaged {
            message!("warning: the stream tail of {} on {name} is damaged", id.source);
        }
        if missing > 0 {
            let amount = output::bytes(missing);
            message!(
                "warning: {name} has {amount} of the stream of {} that the cluster lacks",
                id.source
            );
        }
        if is_damaged || missing > 0 {
            affected_sources.push(id.source.to_string());
        }
    }
    if affected_sources.is_empty() {
        return Ok(());
    }
    let text = format!(
        "the backups of {name} were imported, but not its most recent stream data of {}",
        affected_sources.join(", ")
    );
    Err(findings(text).with_hint(format!(
        "keep {path}, from which `holdfastctl recover --from {path} --kit FILE` restores that data. If the source still has it, \
         repeat this command when its stream has caught up. To continue without it: holdfastctl site failback --lost {name}"
    )))
}

fn list(dir: &Path) -> io::Result<Vec<TailId>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut ids = Vec::new();
    for entry in entries {
        ids.extend(entry?.file_name().to_str().and_then(TailId::from_file_name));
    }
    ids.sort();
    Ok(ids)
}

/// Reads a tail file, up to one byte more than its maximum size, so that decoding refuses an oversized file.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(limits::STREAM_TAIL_MAX as u64 + 1)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}
