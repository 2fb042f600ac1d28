//! The threads that follow one Redis server, together called an *attachment*. They read the server's replication link,
//! sample its state and watch Sentinel, and send their results to the follower as events.

use super::{logins, modules::ModuleCheck};
use holdfast_core::{ErrorKind, UnixMillis};
use holdfast_redis::{
    Address, Client, InstanceConfig, RedisError,
    guard::LinkGuard,
    link::{self, Link},
    topology::{Mode, Topology},
    upstream::{self, Monitor, Sample},
};
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::park_timeout,
    time::{Duration, Instant},
};
use tokio::sync::mpsc;

/// Maximum number of bytes read from the link at a time. Each read becomes one journal record.
const READ_LEN: usize = 256 << 10;
/// Maximum number of events queued for the journal. Beyond that, the server buffers the stream.
const EVENTS_MAX: usize = 16;
/// Pause after a short read, so that a busy server does not yield one record per command.
const READ_PAUSE: Duration = Duration::from_millis(2);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a server may fail to respond while its link stays open.
const SILENCE_MAX: Duration = Duration::from_secs(10);
const SENTINEL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum pause between two renewals of the server's backlog.
const RENEWAL_PAUSE: Duration = Duration::from_secs(1);
/// How often the server's modules are listed.
const MODULES_INTERVAL: Duration = Duration::from_secs(30);
/// How often the login is tried on the replicas of a Sentinel group.
const LOGINS_INTERVAL: Duration = Duration::from_secs(10);
/// While the primary is followed instead of a replica, one in this many Sentinel queries searches for a replica.
const REPLICA_SEARCH_PERIOD: u32 = 10;

pub(super) enum Event {
    Bytes(Vec<u8>),
    /// A sample of the server's state, with the wall-clock time and the monotonic time just before it was taken.
    Sampled(Box<Sample>, UnixMillis, Instant),
    /// The server's modules have changed. Carries the problem that this causes for restores, if any.
    Modules(Option<String>),
    /// The attachment has ended with this error, and a server must be selected again.
    Ended(RedisError),
}

/// The threads of one attachment. Dropping it stops them and closes their connections.
pub(super) struct Attachment {
    pub events: mpsc::Receiver<Event>,
    sender: mpsc::Sender<Event>,
    cancel: Arc<AtomicBool>,
}

impl Attachment {
    pub fn new() -> Self {
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        Self {
            events,
            sender,
            cancel: Arc::default(),
        }
    }

    /// The flag that cancels the calls of this attachment's client.
    pub fn cancel_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.cancel)
    }

    /// Starts the thread that reads the replication link.
    pub fn read(&self, mut link: Link, guard: LinkGuard) -> Result<(), RedisError> {
        let mut buffer = vec![0; READ_LEN];
        let mut is_drained = false;
        self.spawn_loop(move || {
            if is_drained {
                park_timeout(READ_PAUSE);
            }
            let len = link.read(&mut buffer).map_err(|error| guard.explain(error))?;
            // A read this short means that no more data is waiting. The threshold is below 16 KiB, the most that TLS
            // delivers at a time.
            is_drained = len < 4096;
            Ok((len > 0).then(|| Event::Bytes(buffer[..len].to_vec())))
        })
    }

    /// Renews the server's replication backlog periodically. Without a link, the server would discard the backlog and
    /// its replication ID after `repl-backlog-ttl`.
    pub fn keep_backlog(&self, client: Client, address: Address, id: String) -> Result<(), RedisError> {
        let (mut renewed_at, mut interval) = (Instant::now(), Duration::ZERO);
        self.spawn_loop(move || {
            if renewed_at.elapsed() >= interval {
                interval = link::renew_backlog(client.connect(&address)?, &id)?;
                renewed_at = Instant::now();
            }
            park_timeout(RENEWAL_PAUSE);
            Ok(None)
        })
    }

    /// Starts the thread that samples the server's state.
    pub fn sample(
        &self,
        client: Client,
        mut monitor: Monitor,
        now: impl Fn() -> UnixMillis + Send + 'static,
    ) -> Result<(), RedisError> {
        let (mut pause, mut answered_at) = (Duration::ZERO, Instant::now());
        self.spawn_loop(move || {
            park_timeout(std::mem::replace(&mut pause, SAMPLE_INTERVAL));
            let (instant, time) = (Instant::now(), now());
            match monitor.sample(&client) {
                Ok(sample) => {
                    answered_at = Instant::now();
                    Ok(Some(Event::Sampled(Box::new(sample), time, instant)))
                }
                // Tolerate failures for a while, because the link of a server that has died may still hold its last
                // commands.
                Err(_) if answered_at.elapsed() < SILENCE_MAX => Ok(None),
                Err(error) => Err(error),
            }
        })
    }

    /// Starts the thread that reports changes in the server's modules.
    pub fn watch_modules(
        &self,
        client: Client,
        address: Address,
        check: ModuleCheck,
    ) -> Result<(), RedisError> {
        let (cancel, mut known_modules, mut next_check) =
            (self.cancel_flag(), BTreeSet::new(), Instant::now());
        self.spawn_loop(move || {
            if Instant::now() < next_check {
                park_timeout(SAMPLE_INTERVAL);
                return Ok(None);
            }
            next_check = Instant::now() + MODULES_INTERVAL;
            // Errors are ignored, because the sampling thread reports a server that does not respond.
            let info = client.connect(&address).and_then(|mut server| server.info());
            Ok(info
                .ok()
                .filter(|info| info.modules() != known_modules)
                .map(|info| {
                    known_modules = info.modules();
                    Event::Modules(check.problem(&info, &cancel))
                }))
        })
    }

    /// Starts the thread that ends the attachment when Sentinel names another server to follow.
    pub fn watch_sentinel(
        &self,
        client: Client,
        primary: Address,
        seeks_replica: bool,
    ) -> Result<(), RedisError> {
        let mut round = 0;
        self.spawn_loop(move || {
            park_timeout(SENTINEL_INTERVAL);
            round = (round + 1) % REPLICA_SEARCH_PERIOD;
            if upstream::has_moved(&client, &primary, seeks_replica && round == 0) {
                let message = "Sentinel names another server to follow";
                return Err(RedisError::new(ErrorKind::Unavailable, message));
            }
            Ok(None)
        })
    }

    /// Starts the thread that maintains a warning for each replica of a Sentinel group on which the login fails.
    pub fn watch_logins(&self, instance: InstanceConfig) -> Result<Arc<Mutex<Vec<String>>>, RedisError> {
        let warnings = Arc::new(Mutex::new(Vec::new()));
        let (shared, cancel, mut may_be_group) = (Arc::clone(&warnings), self.cancel_flag(), true);
        self.spawn_loop(move || {
            if may_be_group
                && let Ok(client) = Client::new(&instance, Arc::clone(&cancel))
                && let Ok(topology) = Topology::discover(&client)
            {
                may_be_group = topology.mode == Mode::Sentinel;
                let findings = logins::check(&client, &instance, &topology).into_iter();
                *shared.lock() = findings
                    .map(|finding| format!("{}; {}", finding.why, finding.fix))
                    .collect();
            }
            park_timeout(LOGINS_INTERVAL);
            Ok(None)
        })?;
        Ok(warnings)
    }

    /// Calls `step` on a new thread until it fails or the attachment is dropped.
    fn spawn_loop(
        &self,
        mut step: impl FnMut() -> Result<Option<Event>, RedisError> + Send + 'static,
    ) -> Result<(), RedisError> {
        let sender = self.sender.clone();
        let work = move || {
            while !sender.is_closed() {
                // A send fails only if the attachment was dropped.
                match step() {
                    Ok(Some(event)) => drop(sender.blocking_send(event)),
                    Ok(None) => {}
                    Err(error) => return drop(sender.blocking_send(Event::Ended(error))),
                }
            }
        };
        std::thread::Builder::new()
            .name("redis-follower".into())
            .spawn(work)?;
        Ok(())
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.cancel.store(true, Ordering::Relaxed);
    }
}
