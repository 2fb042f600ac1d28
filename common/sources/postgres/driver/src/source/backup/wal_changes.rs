//! Feeds the WAL between two backups to a scan: each segment from `pg_wal` if it is still there, or else from the
//! source's journal.

use super::directories::ClusterDirs;
use crate::source::wal::download_journal_file;
use holdfast_core::{Result, fault};
use holdfast_engine::{
    blocking::blocking, engine::Stats, journal::wire, limits::JobLimits, remote::data_client,
    sources::SnapshotWriter,
};
use holdfast_fs::open_file;
use holdfast_net::status::from_status;
use holdfast_postgres::{ChangeScan, ChangedPages, Cluster, Segment, WAL_HEADER_LEN, WalHeader};
use holdfast_proto::v1::FindJournalRequest;
use parking_lot::Mutex;
use std::{
    fs::File,
    io::{self, BufReader, Write},
    os::{fd::OwnedFd, unix::fs::FileExt as _},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// The number of bytes that are read and scanned at once.
const PIECE_LEN: usize = 256 << 10;

/// Passes bytes to a scan, within the job's read limit. Writing fails once the scan needs no more of the segment.
#[derive(Clone)]
struct ScanWriter {
    /// `None` once the scan has finished.
    scan: Arc<Mutex<Option<ChangeScan>>>,
    limits: Arc<JobLimits>,
    stats: Arc<Stats>,
    cancel: Arc<AtomicBool>,
}

impl ScanWriter {
    fn needs_bytes(&self) -> bool {
        self.scan.lock().as_ref().is_some_and(ChangeScan::needs_bytes)
    }

    fn next_segment(&self) -> Option<Segment> {
        self.scan.lock().as_mut()?.next_segment()
    }
}

impl Write for ScanWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.needs_bytes() || self.cancel.load(Ordering::Relaxed) {
            return Err(io::Error::other("the scan has stopped"));
        }
        let len = self.limits.read.piece(bytes.len().min(PIECE_LEN));
        self.limits.read.pay(len, &self.cancel);
        self.stats.bytes_read.fetch_add(len as u64, Ordering::Relaxed);
        if let Some(scan) = self.scan.lock().as_mut() {
            scan.feed(&bytes[..len]);
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs the scan to its end. The error is the reason for a full read.
pub(super) async fn read(
    writer: &SnapshotWriter<'_>,
    dirs: &ClusterDirs,
    cluster: Cluster,
    scan: ChangeScan,
) -> Result<ChangedPages, String> {
    let context = writer.context;
    let out = ScanWriter {
        scan: Arc::new(Mutex::new(Some(scan))),
        limits: Arc::clone(&context.limits),
        stats: Arc::clone(&context.stats),
        cancel: Arc::clone(&context.cancel),
    };
    while let Some(segment) = out.next_segment() {
        let (dir, path, mut local_out) = (Arc::clone(&dirs.wal_dir), dirs.wal.clone(), out.clone());
        let local = blocking(move || {
            let Some(file) = open_segment(&dir, segment, &cluster) else {
                return Ok(false);
            };
            let copied = io::copy(&mut BufReader::with_capacity(PIECE_LEN, file), &mut local_out);
            copied.map(|_| true).map_err(fault::io_at("read", &path))
        });
        let is_found = match local.await {
            Ok(false) => Box::pin(download(writer, segment, out.clone())).await,
            other => other,
        };
        match is_found {
            Ok(false) => {
                return Err(format!(
                    "WAL segment {segment} is neither in pg_wal nor in the journal"
                ));
            }
            Err(error) if out.needs_bytes() => {
                return Err(format!("WAL segment {segment} cannot be read: {error}"));
            }
            // The scan itself notices if the segment was incomplete.
            Ok(true) | Err(_) => {}
        }
    }
    let scan = out.scan.lock().take().ok_or("the scan of the WAL has stopped")?;
    scan.finish().map_err(|error| error.to_string())
}

/// Opens a segment in `pg_wal`, unless the server has removed or recycled it.
fn open_segment(wal_dir: &OwnedFd, segment: Segment, cluster: &Cluster) -> Option<File> {
    let file = open_file(wal_dir, segment.to_string().as_bytes()).ok()?;
    let mut head = [0; WAL_HEADER_LEN];
    file.read_exact_at(&mut head, 0).ok()?;
    let header = WalHeader::decode(&head).ok()?;
    header.check(segment, file.metadata().ok()?.len(), cluster).ok()?;
    Some(file)
}

/// Writes a segment from the journal to `out`. Returns whether the journal has it.
async fn download(writer: &SnapshotWriter<'_>, segment: Segment, out: ScanWriter) -> Result<bool> {
    let request = FindJournalRequest {
        source: Some(wire(writer.source)),
        names: vec![segment.to_string()],
        with_tails: false,
    };
    let response = data_client(writer.connections[0].clone())
        .find_journal(request)
        .await;
    let Some(file) = response.map_err(from_status)?.into_inner().files.pop() else {
        return Ok(false);
    };
    if !file.divergent.is_empty() {
        return Err(fault::conflict("the journal has conflicting versions of it"));
    }
    let connections = writer.connections.to_vec();
    download_journal_file(&writer.context.state, connections, writer.source, &file, out).await?;
    Ok(true)
}
