//! Runs staggered connection attempts concurrently, so that an address that drops all packets causes a short delay
//! instead of a timeout.

use crate::error::{NetError, Result};
use std::{collections::VecDeque, future::Future, time::Duration};
use tokio::task::JoinSet;

/// How long an attempt runs before the next one starts, as in RFC 8305.
const HEAD_START: Duration = Duration::from_millis(250);

/// Returns the index and result of the first attempt that succeeds, and cancels the others. If all fail, returns their
/// errors.
pub(super) async fn race<T, F>(attempts: Vec<F>) -> std::result::Result<(usize, T), Vec<NetError>>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let mut failures: Vec<Option<NetError>> = attempts.iter().map(|_| None).collect();
    let mut waiting: VecDeque<_> = attempts.into_iter().enumerate().collect();
    let mut running = JoinSet::new();
    loop {
        if let Some((index, attempt)) = waiting.pop_front() {
            running.spawn(async move { (index, attempt.await) });
        }
        let finished = tokio::select! {
            finished = running.join_next() => finished,
            () = tokio::time::sleep(HEAD_START), if !waiting.is_empty() => continue,
        };
        match finished {
            Some(Ok((index, Ok(found)))) => return Ok((index, found)),
            Some(Ok((index, Err(error)))) => failures[index] = Some(error),
            // The task panicked or was cancelled. It is reported as `task_failed` below.
            Some(Err(_)) => {}
            None if waiting.is_empty() => break,
            None => {}
        }
    }
    let task_failed = || NetError::Internal("a connection task failed".into());
    Err(failures
        .into_iter()
        .map(|failure| failure.unwrap_or_else(task_failed))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt as _, future::BoxFuture};

    type Attempt = BoxFuture<'static, Result<u8>>;

    fn fails() -> Attempt {
        async { Err(NetError::Unavailable("no".into())) }.boxed()
    }

    #[tokio::test]
    async fn a_silent_address_does_not_block_the_next() {
        let silent = || std::future::pending().boxed();
        let good = async { Ok(7) }.boxed();
        let first = race::<u8, Attempt>(vec![silent(), fails(), good, silent()]).await;
        assert!(matches!(first, Ok((2, 7))));
        let failures = race::<u8, Attempt>(vec![fails(), fails()]).await.unwrap_err();
        assert_eq!(failures.len(), 2);
        assert!(race::<u8, Attempt>(Vec::new()).await.unwrap_err().is_empty());
    }
}
