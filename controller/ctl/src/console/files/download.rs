//! Streams one file of a snapshot as an attachment.
//!
//! The response declares the file's length, and its last bytes are sent only after the whole file has been verified. A failure
//! therefore ends the connection early, and the browser reports an incomplete download.

use super::{
    super::{failure::Reply, page::Page},
    location::{self, Location},
};
use crate::error::{fault, invalid, lift};
use axum::{body::Body, extract::Query, http::header, response::IntoResponse as _};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use holdfast_client::data::Opener;
use holdfast_core::{ErrorKind, message};
use holdfast_net::Fault;
use holdfast_repo::EntryKind;
use holdfast_restore::{names, shown};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use std::io::{self, Write};
use tokio::sync::{Semaphore, mpsc};

/// Number of bytes passed to the connection at once.
const PIECE_LEN: usize = 256 * 1024;
/// Maximum number of pieces queued for a slow browser.
const PIECES_QUEUED: usize = 4;
/// Maximum number of concurrent downloads. Each holds a thread and a region of the file.
const DOWNLOADS_MAX: usize = 8;
static DOWNLOADS: Semaphore = Semaphore::const_new(DOWNLOADS_MAX);

pub(super) async fn file(page: Page, Query(location): Query<Location>) -> Reply {
    let permit = DOWNLOADS.try_acquire().map_err(|_| {
        fault(
            ErrorKind::Conflict,
            format!("{DOWNLOADS_MAX} downloads are already running."),
        )
        .with_hint("Wait for one to finish, or cancel one in the browser.")
    })?;
    let cluster = page.cluster().for_request();
    let row = location.resolve(&cluster).await?;
    // Open separate connections, so that a stalled download does not delay other pages.
    let snapshot = location::open(&cluster, &Opener::new(&cluster).await?, &row).await?;
    let path = location.path();
    let EntryKind::File { size, .. } = snapshot.lookup(&path).await.map_err(lift)?.entry.kind else {
        let refusal = invalid(format!("{} is not a regular file.", shown(&path)));
        return Err(refusal.with_hint("Restore it instead.").into());
    };
    let disposition = disposition(&names(&path).pop().unwrap_or_default());
    let (sender, mut receiver) = mpsc::channel(PIECES_QUEUED);
    let writer = PieceWriter {
        sender: sender.clone(),
        pending: Vec::new(),
        remaining: size,
    };
    tokio::spawn(async move {
        let _permit = permit;
        if let Err(fault) = snapshot.read_file(&path, writer).await.map_err(lift)
            && !sender.is_closed()
        {
            // The browser cannot show the reason once the transfer has begun.
            message!(
                "error: the download of {} failed: {}",
                shown(&path),
                fault.message
            );
            let _ = sender.send(Err(fault)).await;
        }
    });
    // Wait for the first piece before responding, so that an early failure becomes an error page.
    let first = receiver.recv().await.transpose()?;
    let rest = stream::poll_fn(move |context| receiver.poll_recv(context));
    let pieces = stream::iter(first.map(Ok)).chain(rest);
    let body = Body::from_stream(pieces.map(|piece| piece.map_err(|fault| io::Error::other(fault.message))));
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, disposition),
        (header::CONTENT_LENGTH, size.to_string()),
    ];
    Ok((headers, body).into_response())
}

/// Builds the `Content-Disposition` header (RFC 6266). Control characters and direction overrides in the name are
/// escaped, so that they cannot disguise the extension.
fn disposition(name: &[u8]) -> String {
    let name = shown(name).replace('\\', "_");
    let ascii = name.replace(|c: char| !c.is_ascii_alphanumeric() && !"-. ".contains(c), "_");
    let encoded = utf8_percent_encode(&name, NON_ALPHANUMERIC);
    format!("attachment; filename=\"{ascii}\"; filename*=UTF-8''{encoded}")
}

/// Passes a file to the response in pieces. It keeps the last piece until `flush`, which the reader calls only after success.
struct PieceWriter {
    sender: mpsc::Sender<Result<Bytes, Fault>>,
    pending: Vec<u8>,
    /// Bytes that the declared length still allows.
    remaining: u64,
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
        let left = self.remaining.checked_sub(bytes.len() as u64);
        left.ok_or_else(|| io::Error::other("the content is longer than the file's recorded size"))?;
        if self.pending.len() == PIECE_LEN && !bytes.is_empty() {
            self.send()?;
        }
        let len = bytes.len().min(PIECE_LEN - self.pending.len());
        self.pending.extend_from_slice(&bytes[..len]);
        self.remaining -= len as u64;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.remaining > 0 {
            return Err(io::Error::other(
                "the content is shorter than the file's recorded size",
            ));
        }
        self.send()
    }
}
