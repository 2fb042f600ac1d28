//! Moves writes to another thread, so that the next content is fetched and verified while the last is consumed.

use std::{
    io::{self, Write},
    panic::resume_unwind,
    sync::mpsc::{SyncSender, sync_channel},
    thread,
};

/// Maximum length of a queued piece.
const PIECE_LEN_MAX: usize = 256 << 10;
/// Maximum number of queued pieces. They keep the consumer busy during one fetch.
const PIECES_MAX: usize = 32;

/// Calls `produce` with a writer that leads to `out`. Returns its result once `out` has received all that it wrote.
///
/// # Errors
/// If `out` fails. The later writes of `produce` then fail too.
pub fn write_behind<T>(
    out: &mut (impl Write + Send),
    produce: impl FnOnce(&mut dyn Write) -> T,
) -> io::Result<T> {
    let (sender, pieces) = sync_channel::<Vec<u8>>(PIECES_MAX);
    thread::scope(|scope| {
        let consumer = scope.spawn(move || {
            pieces.into_iter().try_for_each(|piece| out.write_all(&piece))?;
            out.flush()
        });
        let mut queue = Queue(sender);
        let produced = produce(&mut queue);
        drop(queue);
        let written: io::Result<()> = consumer.join().unwrap_or_else(|panic| resume_unwind(panic));
        written.map(|()| produced)
    })
}

struct Queue(SyncSender<Vec<u8>>);

impl Write for Queue {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(PIECE_LEN_MAX);
        let sent = self.0.send(bytes[..len].to_vec());
        sent.map(|()| len).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn more_than_the_queue() -> Vec<u8> {
        Vec::from_iter((0..251_u8).cycle().take(PIECE_LEN_MAX * (PIECES_MAX + 2) + 1))
    }

    #[test]
    fn all_bytes_arrive_in_order() {
        let (bytes, mut out) = (more_than_the_queue(), Vec::<u8>::new());
        let produced = write_behind(&mut out, |queue| queue.write_all(&bytes));
        produced.unwrap().unwrap();
        assert!(out == bytes);
    }

    #[test]
    fn a_failed_write_is_reported_with_its_cause() {
        for bytes in [vec![0; 2], more_than_the_queue()] {
            let produced = write_behind(&mut io::Cursor::new([0_u8; 1]), |queue| queue.write_all(&bytes));
            assert_eq!(produced.unwrap_err().kind(), io::ErrorKind::WriteZero);
        }
    }
}
