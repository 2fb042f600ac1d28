//! Looks for sessions that wait for a lock of a dump, on one connection that lasts as long as the dump.

use crate::{Client, DumpError, Result, sql::literal};
use std::{
    io::{BufRead as _, BufReader, Write as _},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, Thread},
    time::{Duration, Instant},
};

/// The pause between two checks. It is well below `deadlock_timeout`, so the server does not abort the other session.
const PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_millis(600));
/// Within those limits, the pause is this many times as long as a check.
const PAUSE_PER_CHECK: u32 = 10;
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);

/// The check stops when this is dropped.
pub(super) struct Waiters {
    shared: Arc<Shared>,
    stop: Arc<AtomicBool>,
    thread: Option<Thread>,
}

#[derive(Default)]
struct Shared {
    /// Set when a session waits. It has the table, unless the session waits for another kind of lock.
    found: OnceLock<Option<String>>,
    /// The first failure of the check.
    error: OnceLock<DumpError>,
}

impl Waiters {
    /// Starts to check for sessions that wait for the connections with this application name.
    pub fn start(client: &Client, application: &str) -> Self {
        let (shared, mut client) = (Arc::new(Shared::default()), client.clone());
        client.cancel = Arc::default();
        let (stop, results) = (Arc::clone(&client.cancel), Arc::clone(&shared));
        let query = format!(
            "SELECT to_json(ARRAY(SELECT c.oid::regclass::text \
             FROM pg_locks l JOIN pg_stat_activity a ON a.application_name = {} \
             LEFT JOIN pg_class c ON c.oid = l.relation AND c.relkind IN ('r', 'p', 'm') \
             WHERE NOT l.granted AND a.pid = ANY (pg_blocking_pids(l.pid)) ORDER BY 1 LIMIT 1));\n",
            literal(application)
        );
        let spawned = thread::Builder::new().spawn(move || {
            while let Err(error) = check_repeatedly(&client, &query, &results) {
                if client.cancel.load(Relaxed) {
                    break;
                }
                results.error.get_or_init(|| {
                    tracing::warn!(%error, "cannot check for sessions that wait for the dump");
                    error
                });
                thread::park_timeout(RECONNECT_PAUSE);
            }
        });
        let thread = spawned.map_err(|error| shared.error.set(error.into())).ok();
        let thread = thread.map(|handle| handle.thread().clone());
        Self { shared, stop, thread }
    }

    pub fn has_found(&self) -> bool {
        self.shared.found.get().is_some()
    }

    /// The qualified name of the table that a session has waited for.
    pub fn table(&self) -> Option<&str> {
        self.shared.found.get()?.as_deref()
    }

    pub fn error(&self) -> Option<DumpError> {
        self.shared.error.get().cloned()
    }
}

impl Drop for Waiters {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
        self.thread.iter().for_each(Thread::unpark);
    }
}

/// Returns when a session waits, or the client is cancelled.
fn check_repeatedly(client: &Client, query: &str, shared: &Shared) -> Result<()> {
    let client = client
        .with_setting("search_path", "pg_catalog")
        .with_setting("jit", "off");
    client.psql()?.run(
        || Ok(()),
        |mut stdin, stdout| {
            let mut lines = BufReader::new(stdout).lines();
            while !client.cancel.load(Relaxed) {
                let started = Instant::now();
                stdin.write_all(query.as_bytes())?;
                let line = lines
                    .next()
                    .ok_or_else(|| DumpError::unavailable("the connection has ended"))??;
                let mut tables: Vec<Option<String>> = serde_json::from_str(&line)
                    .map_err(|_| DumpError::unsupported("the server's answer is not understood"))?;
                if let Some(table) = tables.pop() {
                    tracing::info!("another session is waiting for a lock that the dump holds");
                    shared.found.get_or_init(|| table);
                    break;
                }
                thread::park_timeout((started.elapsed() * PAUSE_PER_CHECK).clamp(PAUSE.0, PAUSE.1));
            }
            Ok(())
        },
    )
}
