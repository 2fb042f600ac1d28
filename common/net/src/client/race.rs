//! Attempts that begin one after the other and run side by side: an address that swallows all packets costs a moment, not a timeout.

use crate::error::{NetError, Result};
use std::{collections::VecDeque, future::Future, time::Duration};
use tokio::task::JoinSet;

/// How long an attempt runs alone before the next one begins beside it, as RFC 8305 has it.
const HEAD_START: Duration = Duration::from_millis(250);

/// The first attempt that succeeds, with its place; or why each failed. The others are given up.
pub(super) async fn race<T, F>(attempts: Vec<F>) -> std::result::Result<(usize, T), Vec<NetError>>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let mut failures: Vec<Option<NetError>> = attempts.iter().map(|_| None).collect();
    let mut waiting: VecDeque<_> = attempts.into_iter().enumerate().collect();
    let mut running = JoinSet::new();
    loop {
        if let Some((at, attempt)) = waiting.pop_front() {
            running.spawn(async move { (at, attempt.await) });
        }
        let ended = tokio::select! {
            ended = running.join_next() => ended,
            () = tokio::time::sleep(HEAD_START), if !waiting.is_empty() => continue,
        };
        match ended {
            Some(Ok((at, Ok(found)))) => return Ok((at, found)),
            Some(Ok((at, Err(error)))) => failures[at] = Some(error),
            Some(Err(_)) => {}
            None if waiting.is_empty() => break,
            None => {}
        }
    }
    let died = || NetError::Internal("a connection task failed".into());
    Err(failures
        .into_iter()
        .map(|failure| failure.unwrap_or_else(died))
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
    async fn a_silent_address_keeps_nobody_from_the_next() {
        let silent = || std::future::pending().boxed();
        let good = async { Ok(7) }.boxed();
        let first = race::<u8, Attempt>(vec![silent(), fails(), good, silent()]).await;
        assert!(matches!(first, Ok((2, 7))));
        let failures = race::<u8, Attempt>(vec![fails(), fails()]).await.unwrap_err();
        assert_eq!(failures.len(), 2);
        assert!(race::<u8, Attempt>(Vec::new()).await.unwrap_err().is_empty());
    }
}
