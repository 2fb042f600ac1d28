//! A Redis load generator that numbers its writes and records when it sent them.

use holdfast_integration::{harness::redis::Client, wait};
use std::{
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

/// The database that receives the writes.
const DATABASE: u32 = 3;
/// The agent's estimate of the controller's clock can be off by the delay of one message.
const CLOCK_ERROR_MS: u64 = 250;

pub(super) fn now() -> u64 {
    holdfast_core::unix_millis(holdfast_core::now())
}

/// For each write, the times at which it was sent and acknowledged, in Unix milliseconds.
#[derive(Default, Clone)]
pub(super) struct WriteLog(Vec<(u64, u64)>);

impl WriteLog {
    /// Asserts that the server has a prefix of the writes: all up to `complete_until`, and none after `target`.
    pub fn assert_matches(&self, server: &Client, complete_until: u64, target: u64) {
        let (found, allowed) = (writes(server), self.allowed(complete_until, target));
        assert!(
            allowed.contains(&found),
            "{found} writes at {target}, not {allowed:?}"
        );
    }

    /// The numbers of writes that [`Self::assert_matches`] accepts.
    pub fn allowed(&self, complete_until: u64, target: u64) -> RangeInclusive<usize> {
        let acknowledged_before = |time: u64| {
            self.0
                .iter()
                .filter(|(_, acked)| acked.saturating_add(CLOCK_ERROR_MS) < time)
                .count()
        };
        let sent = self.0.iter().filter(|(sent, _)| *sent <= target + CLOCK_ERROR_MS);
        acknowledged_before(complete_until)..=sent.count()
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }
}

/// The number of writes on a server. Asserts that they are consecutive and that each transaction is complete.
pub(super) fn writes(server: &Client) -> usize {
    let list: Vec<usize> = server.query(&format!("SELECT {DATABASE}; LRANGE list 0 -1"));
    let counter: Option<usize> = server.query(&format!("SELECT {DATABASE}; GET counter"));
    assert!(
        list.iter().copied().eq(0..counter.unwrap_or(0)),
        "{counter:?} {list:?}"
    );
    list.len()
}

pub(super) struct Load {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<WriteLog>,
}

impl Load {
    /// Starts writing, continuing after the server's last write. Writes that a failover has discarded are removed from
    /// `record`.
    pub fn start(server: &Client, mut record: WriteLog) -> Self {
        record.0.truncate(writes(server));
        let (mut connection, stop) = (server.connect(), Arc::new(AtomicBool::new(false)));
        redis::cmd("SELECT").arg(DATABASE).exec(&mut connection).unwrap();
        let is_stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            while !is_stopped.load(Ordering::Relaxed) {
                let (mut transaction, sent) = (redis::pipe(), now());
                transaction.atomic().rpush("list", record.count());
                transaction.publish("news", "message").incr("counter", 1);
                // A primary that is demoted closes its connections.
                if transaction.exec(&mut connection).is_err() {
                    // The write may have been replicated, although it is never acknowledged.
                    record.0.push((sent, u64::MAX));
                    break;
                }
                record.0.push((sent, now()));
                wait::pause_for(Duration::from_millis(2));
            }
            record
        });
        Self { stop, thread }
    }

    pub fn stop(self) -> WriteLog {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}
