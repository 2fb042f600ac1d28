//! Enforces time limits on a task that may be stuck in a system call while it holds a lock. The process exits when a
//! limit expires, which releases the lock.

use super::Failure;
use std::{
    sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel},
    time::{Duration, Instant},
};

/// A time limit, and the explanation of the failure if it expires.
#[derive(Clone, Copy)]
pub(super) struct Limit {
    pub duration: Duration,
    pub explanation: &'static str,
}

enum Event {
    Start(Limit, Instant),
    Stop,
    Finished(Result<(), Failure>),
}

pub(super) struct Watchdog(SyncSender<Event>);

impl Watchdog {
    /// Runs `work` within a time limit.
    pub fn within<T>(&self, limit: Limit, work: impl FnOnce() -> T) -> T {
        let _ = self.0.send(Event::Start(limit, Instant::now()));
        let result = work();
        let _ = self.0.send(Event::Stop);
        result
    }
}

/// Runs `task` on another thread, until it finishes or a limit expires. The caller must then exit.
pub(super) fn run(
    task: impl FnOnce(&Watchdog) -> Result<(), Failure> + Send + 'static,
) -> Result<(), Failure> {
    let (sender, events) = sync_channel(1);
    std::thread::Builder::new().spawn(move || {
        let watchdog = Watchdog(sender);
        let _ = watchdog.0.send(Event::Finished(task(&watchdog)));
    })?;
    watch(&events)
}

fn watch(events: &Receiver<Event>) -> Result<(), Failure> {
    let mut current: Option<(Limit, Instant)> = None;
    loop {
        let event = match current {
            Some((limit, started)) => events.recv_timeout(limit.duration.saturating_sub(started.elapsed())),
            None => events.recv().map_err(RecvTimeoutError::from),
        };
        current = match (event, current) {
            (Ok(Event::Start(limit, started)), _) => Some((limit, started)),
            (Ok(Event::Stop), _) => None,
            (Ok(Event::Finished(result)), _) => return result,
            (Err(RecvTimeoutError::Timeout), Some((limit, _))) => {
                return Err(Failure::Late(format!(
                    "it took more than {} s, {}",
                    limit.duration.as_secs(),
                    limit.explanation
                )));
            }
            (Err(_), _) => return Err(Failure::Incomplete("internal error; see the agent's log".into())),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stuck_task_is_abandoned_at_its_limit() {
        let limit = Limit {
            duration: Duration::ZERO,
            explanation: "the limit",
        };
        let (_keep_open, never) = sync_channel::<()>(1);
        let failure = run(move |watchdog| watchdog.within(limit, || never.recv()).or(Ok(()))).unwrap_err();
        assert_eq!(failure.to_string(), "it took more than 0 s, the limit");
    }
}
