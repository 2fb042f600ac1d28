//! Streams a file of a snapshot, or a directory as a compressed tar archive, as an attachment.
//!
//! The last bytes are sent only after all content has been verified. A failure therefore ends the connection before a
//! file's declared length or an archive's final chunk, and the browser reports an incomplete download. An archive then
//! also lacks its gzip trailer, so `tar` refuses it even if it ends between two entries.

use super::location::{self, Location};
use crate::console::http::{failure::Reply, page::Page};
use axum::{body::Body, extract::Query, http::header, response::IntoResponse as _};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use futures::{StreamExt as _, stream};
use holdfast_client::data::Opener;
use holdfast_core::{
    Fault,
    fault::{self, conflict, invalid},
    message,
};
use holdfast_repo::{Content, EntryKind};
use holdfast_restore::{Snapshot, names, shown};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use std::{
    io::{self, Write},
    time::Duration,
};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};

/// Number of bytes passed to the connection at once.
const PIECE_LEN: usize = 256 * 1024;
/// Maximum number of pieces queued for a slow browser.
const PIECES_QUEUED: usize = 4;
/// Maximum number of concurrent downloads. Each holds a thread and a region of the file.
const DOWNLOADS_MAX: usize = 8;
/// An archive counts as this many downloads. With the nodes and the content that it reads ahead, it can take 110 MiB.
const ARCHIVE_WEIGHT: u32 = 4;
/// The same for a file with a node of its own. With the patches that it fetches and caches, it can take 55 MiB.
const LARGE_FILE_WEIGHT: u32 = 2;
static DOWNLOADS: Semaphore = Semaphore::const_new(DOWNLOADS_MAX);

/// How long a response waits for its first piece, so that an early failure becomes an error page.
const FIRST_PIECE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn file(page: Page, Query(location): Query<Location>) -> Reply {
    let (snapshot, mut permit) = open(&page, &location, 1).await?;
    let path = location.path();
    let EntryKind::File { size, content, .. } = snapshot.lookup(&path).await?.entry.kind else {
        let refusal = invalid(format!("{} is not a regular file.", shown(&path)));
        return Err(refusal.with_hint("Restore it instead.").into());
    };
    if matches!(content, Content::Node(_)) {
        permit.merge(admit(LARGE_FILE_WEIGHT - 1)?);
    }
    let name = names(&path).pop().unwrap_or_default();
    let write = |writer| async move {
        let _permit = permit;
        snapshot
            .read_file(&path, writer)
            .await
            .map(drop)
            .map_err(Fault::from)
    };
    respond(name, Some(size), write).await
}

pub(super) async fn directory(page: Page, Query(location): Query<Location>) -> Reply {
    let (snapshot, permit) = open(&page, &location, ARCHIVE_WEIGHT).await?;
    let (path, root) = (location.path(), &snapshot.root().clear);
    let mut name = names(&path)
        .pop()
        .unwrap_or_else(|| root.source.source.as_str().into());
    if root.partial {
        name.extend(b"-partial");
    }
    name.extend(b".tar.gz");
    let write = |writer: PieceWriter| async move {
        let _permit = permit;
        let archive = Archive {
            encoder: GzEncoder::new(Vec::new(), Compression::fast()),
            writer,
        };
        let archive = snapshot.write_tar(&path, archive).await?;
        let finished = tokio::task::spawn_blocking(|| archive.finish()).await;
        finished
            .map_err(io::Error::from)
            .flatten()
            .map_err(fault::io("finish the archive"))
    };
    respond(name, None, write).await
}

fn admit(weight: u32) -> Result<SemaphorePermit<'static>, Fault> {
    DOWNLOADS.try_acquire_many(weight).map_err(|_| {
        conflict("Too many downloads are already running.")
            .with_hint("Wait for one to finish, or cancel one in the browser.")
    })
}

async fn open(
    page: &Page,
    location: &Location,
    weight: u32,
) -> Result<(Snapshot, SemaphorePermit<'static>), Fault> {
    let permit = admit(weight)?;
    let cluster = page.cluster().for_request();
    let row = location.resolve(&cluster).await?;
    // Open separate connections, so that a stalled download does not delay other pages.
    let snapshot = location::open(&cluster, &Opener::new(&cluster).await?, &row).await?;
    Ok((snapshot, permit))
}

/// Responds with the data that `write` produces in another task.
async fn respond<F>(name: Vec<u8>, len: Option<u64>, write: impl FnOnce(PieceWriter) -> F) -> Reply
where
    F: Future<Output = Result<(), Fault>> + Send + 'static,
{
    let disposition = disposition(&name);
    let (sender, mut receiver) = mpsc::channel(PIECES_QUEUED);
    let writing = write(PieceWriter {
        sender: sender.clone(),
        pending: Vec::new(),
        remaining: len,
    });
    tokio::spawn(async move {
        if let Err(fault) = writing.await
            && !sender.is_closed()
        {
            // The browser cannot show the reason once the transfer has begun.
            message!(
                "error: the download of {} failed: {}",
                shown(&name),
                fault.message
            );
            let _ = sender.send(Err(fault)).await;
        }
    });
    let first = tokio::time::timeout(FIRST_PIECE_TIMEOUT, receiver.recv()).await;
    let first = first.unwrap_or_default().transpose()?;
    let rest = stream::poll_fn(move |context| receiver.poll_recv(context));
    let pieces = stream::iter(first.map(Ok)).chain(rest);
    let body = Body::from_stream(pieces.map(|piece| piece.map_err(|fault| io::Error::other(fault.message))));
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, disposition),
    ];
    let length = len.map(|len| [(header::CONTENT_LENGTH, len.to_string())]);
    Ok((headers, length, body).into_response())
}

/// Builds the `Content-Disposition` header (RFC 6266). Control characters and direction overrides in the name are
/// escaped, so that they cannot disguise the extension.
fn disposition(name: &[u8]) -> String {
    let name = shown(name).replace('\\', "_");
    let ascii = name.replace(|c: char| !c.is_ascii_alphanumeric() && !"-. ".contains(c), "_");
    let encoded = utf8_percent_encode(&name, NON_ALPHANUMERIC);
    format!("attachment; filename=\"{ascii}\"; filename*=UTF-8''{encoded}")
}

/// Compresses an archive. The encoder writes to a buffer, because it adds its trailer even when it is dropped after a
/// failure.
struct Archive {
    encoder: GzEncoder<Vec<u8>>,
    writer: PieceWriter,
}

impl Archive {
    fn finish(mut self) -> io::Result<()> {
        self.writer.write_all(&self.encoder.finish()?)?;
        self.writer.flush()
    }
}

impl Write for Archive {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = self.encoder.write(bytes)?;
        self.writer.write_all(self.encoder.get_ref())?;
        self.encoder.get_mut().clear();
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Passes a file to the response in pieces. It keeps the last piece until `flush`, which the reader calls only after success.
struct PieceWriter {
    sender: mpsc::Sender<Result<Bytes, Fault>>,
    pending: Vec<u8>,
    /// Bytes that the declared length still allows, if there is one.
    remaining: Option<u64>,
}

impl PieceWriter {
    fn send(&mut self) -> io::Result<()> {
        let piece = std::mem::take(&mut self.pending);
        self.sender
            .blocking_send(Ok(piece.into()))
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for PieceWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Fail before buffering anything that exceeds the declared length.
        if self.remaining.is_some_and(|left| left < bytes.len() as u64) {
            return Err(io::Error::other(
                "the content is longer than the file's recorded size",
            ));
        }
        if self.pending.len() == PIECE_LEN && !bytes.is_empty() {
            self.send()?;
        }
        let len = bytes.len().min(PIECE_LEN - self.pending.len());
        self.pending.extend_from_slice(&bytes[..len]);
        self.remaining = self.remaining.map(|left| left - len as u64);
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.remaining.is_some_and(|left| left > 0) {
            return Err(io::Error::other(
                "the content is shorter than the file's recorded size",
            ));
        }
        self.send()
    }
}
