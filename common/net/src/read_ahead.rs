//! Buffers socket reads. rustls reads 4 KiB at a time, and that many system calls would take longer than decrypting the
//! data.

use bytes::{Buf as _, BytesMut};
use holdfast_core::limits::UNSENT_MAX;
use socket2::SockRef;
use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_util::io::poll_read_buf;

/// Maximum number of bytes per read from the socket.
const READ_SIZE_MAX: usize = 128 * 1024;

/// A socket with a read buffer. The buffer is freed when no data is available, because a controller has thousands of
/// mostly idle connections.
#[derive(Debug)]
pub(crate) struct ReadAhead<S> {
    socket: S,
    buffer: BytesMut,
}

impl<S> ReadAhead<S> {
    fn new(socket: S) -> Self {
        Self {
            socket,
            buffer: BytesMut::new(),
        }
    }
}

impl ReadAhead<TcpStream> {
    /// Wraps a socket, disables Nagle's algorithm and limits the unsent data in the kernel.
    pub(crate) fn of(socket: TcpStream) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        if let Err(error) = SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_MAX) {
            tracing::debug!(%error, "cannot limit unsent data in the kernel");
        }
        Ok(Self::new(socket))
    }

    /// Lets the calling runtime wait for the socket, instead of the one that accepted it.
    pub(crate) fn move_to_current_runtime(&mut self) -> io::Result<()> {
        self.socket = TcpStream::from_std(SockRef::from(&self.socket).try_clone()?.into())?;
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAhead<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self {
            socket,
            buffer: ahead,
        } = self.get_mut();
        if ahead.is_empty() {
            ahead.reserve(READ_SIZE_MAX);
            let read = poll_read_buf(Pin::new(socket), cx, ahead);
            if ahead.is_empty() {
                *ahead = BytesMut::new();
            }
            ready!(read)?;
        }
        let len = ahead.len().min(buf.remaining());
        buf.put_slice(&ahead[..len]);
        ahead.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadAhead<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    fn run<T>(work: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(work)
    }

    proptest! {
        #[test]
        fn reads_of_any_size_return_the_sent_data(
            sent in proptest::collection::vec(any::<u8>(), 0..5000),
            pipe in 1_usize..2000,
            read_sizes in proptest::collection::vec(1_usize..700, 1..20),
        ) {
            let got = run(async {
                let (mut local, remote) = tokio::io::duplex(pipe);
                let content = sent.clone();
                let send = async move { local.write_all(&content).await.unwrap() };
                let receive = async {
                    let mut reading = ReadAhead::new(remote);
                    let (mut got, mut sizes) = (Vec::new(), read_sizes.iter().cycle());
                    loop {
                        let mut piece = vec![0; *sizes.next().unwrap()];
                        let len = reading.read(&mut piece).await.unwrap();
                        if len == 0 {
                            break got;
                        }
                        got.extend_from_slice(&piece[..len]);
                    }
                };
                tokio::join!(send, receive).1
            });
            prop_assert_eq!(got, sent);
        }
    }

    #[test]
    fn small_reads_are_buffered_and_idle_sockets_hold_no_buffer() {
        run(async {
            let (mut local, remote) = tokio::io::duplex(READ_SIZE_MAX);
            let mut reader = ReadAhead::new(remote);
            local.write_all(&[7; 10_000]).await.unwrap();
            let mut piece = [0; 4096];
            assert_eq!(reader.read(&mut piece).await.unwrap(), 4096);
            assert_eq!(reader.buffer.len(), 10_000 - 4096);
            reader.read_exact(&mut [0; 10_000 - 4096]).await.unwrap();
            let idle_read = futures::poll!(std::pin::pin!(reader.read(&mut piece)));
            assert!(idle_read.is_pending());
            assert_eq!(reader.buffer.capacity(), 0);
            local.write_all(b"again").await.unwrap();
            assert_eq!(reader.read(&mut piece).await.unwrap(), 5);
        });
    }
}
