//! Serves a connection on a thread of its own, because a database's commits wait for it.
//!
//! On a shared runtime, a request moves between threads four times, which takes longer than the sync of a fast disk.

use crate::read_ahead::ReadAhead;
use std::{cell::Cell, io};
use tokio::{
    net::TcpStream,
    runtime::Builder,
    sync::{Semaphore, SemaphorePermit, oneshot},
};
use tokio_rustls::server::TlsStream;

/// Maximum number of such threads. Further connections share the runtime of all others.
const THREADS_MAX: usize = 128;

static THREADS: Semaphore = Semaphore::const_new(THREADS_MAX);

thread_local! {
    static IS_OWN: Cell<bool> = const { Cell::new(false) };
}

type Stream = TlsStream<ReadAhead<TcpStream>>;

/// Whether the caller runs on the thread of one connection, so that blocking delays no other.
pub fn has_own_thread() -> bool {
    IS_OWN.get()
}

/// The right to start a thread.
pub(super) struct OwnThread(SemaphorePermit<'static>);

impl OwnThread {
    pub fn reserve() -> Option<Self> {
        THREADS.try_acquire().ok().map(Self)
    }

    /// Runs `serve` on a new thread, and waits for its end.
    pub async fn run<F: Future<Output = ()>>(
        self,
        mut stream: Stream,
        serve: impl FnOnce(Stream) -> F + Send + 'static,
    ) -> io::Result<()> {
        let (sender, outcome) = oneshot::channel();
        let work = move || {
            let _permit = self.0;
            IS_OWN.set(true);
            Builder::new_current_thread()
                .enable_all()
                .build()?
                .block_on(async {
                    stream.get_mut().0.move_to_current_runtime()?;
                    serve(stream).await;
                    Ok(())
                })
        };
        let thread = std::thread::Builder::new().name("commits".into());
        thread.spawn(move || drop(sender.send(work())))?;
        outcome.await.map_err(io::Error::other)?
    }
}
