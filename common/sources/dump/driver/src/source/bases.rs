//! Makes a dump a *base*: a starting point for replaying the stream.

use super::{
    export::{Export, Locked, SERVER_QUERY, Snapshot},
    prober::check_obstacles,
    sequences::SequenceValues,
    slot::query,
};
use holdfast_core::{Result, SnapshotId, SourceRef, StreamId, StreamPosition, UnixMillis, fault};
use holdfast_driver_postgres::source::LogicalConnection;
use holdfast_dump::{
    DumpError, Server, Settings,
    changes::{
        Base, ROW_ESTIMATES_QUERY, StoredBase,
        range::{Cursor, Origin},
        readiness::ServerState,
        schema::Schema,
    },
};
use holdfast_engine::state::State;
use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};
use tokio::{runtime::Handle, sync::watch};

/// How long a backup waits for the follower to have a range with the current schema.
const WAIT_MAX: Duration = Duration::from_secs(45);
/// How often it reads the schema meanwhile.
const SCHEMA_INTERVAL: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What the follower is doing.
#[derive(Clone)]
pub(super) enum Following {
    /// It is connecting, or waiting for the next range.
    Connecting,
    /// It has failed for some time, so a backup does not wait for it.
    Failing,
    /// It is streaming this range. The cursor is durable, and follows a `Vouch`. The number identifies the server.
    Range(Cursor, i64),
}

/// The state that a follower shares with the source's backups.
pub(super) struct Bases {
    /// A backup subscribes while it waits for a range.
    following: watch::Sender<Following>,
    dump_ms: AtomicU64,
    /// The LSN of the last base.
    base_lsn: AtomicU64,
    /// The receiver's problems and warnings, which the prober reports with its own.
    findings: Mutex<(Vec<String>, Vec<String>)>,
}

impl Bases {
    pub fn new(dump_ms: u64) -> Self {
        Self {
            following: watch::Sender::new(Following::Connecting),
            dump_ms: dump_ms.into(),
            base_lsn: AtomicU64::default(),
            findings: Mutex::default(),
        }
    }

    pub fn set(&self, following: Following) {
        self.following.send_replace(following);
    }

    /// Whether a backup waits for a range. A new range then costs no additional dump.
    pub fn is_awaited(&self) -> bool {
        self.following.receiver_count() > 0
    }

    /// How long the last dump took.
    pub fn dump_ms(&self) -> u64 {
        self.dump_ms.load(Relaxed)
    }

    pub fn base_lsn(&self) -> u64 {
        self.base_lsn.load(Relaxed)
    }

    pub fn set_findings(&self, problems: Vec<String>, warnings: Vec<String>) {
        *self.findings.lock().unwrap_or_else(PoisonError::into_inner) = (problems, warnings);
    }

    pub fn findings(&self) -> (Vec<String>, Vec<String>) {
        self.findings
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

/// What a backup needs to make its dump a base. Its functions block.
#[derive(Clone)]
pub(super) struct Exporter {
    pub runtime: Handle,
    pub state: Arc<State>,
    pub source: SourceRef,
    pub server: Server,
    pub settings: Settings,
    pub cancel: Arc<AtomicBool>,
}

/// An exported snapshot, and the base that a dump of it would be.
pub(super) struct Candidate {
    pub snapshot: Snapshot,
    /// It keeps the snapshot valid, until it is released.
    export: Option<Export>,
    locked: Option<Result<Locked>>,
    base: Base,
    system_id: u64,
    started: Instant,
}

/// A dump that has become a base.
#[derive(Clone)]
pub(super) struct FinishedBase {
    pub stored: StoredBase,
    /// The time of its snapshot; `None` if only the times after its end are exact.
    pub state_at: Option<UnixMillis>,
}

impl Exporter {
    /// Exports a snapshot whose position in the stream is known. `previous` is the source's last snapshot.
    pub fn export(&self, previous: Option<SnapshotId>) -> Result<Candidate> {
        let cancelled = async {
            while !self.cancel.load(Relaxed) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        self.runtime.block_on(async {
            tokio::select! {
                result = self.export_in_range(previous) => result,
                () = cancelled => Err(DumpError::cancelled().into()),
            }
        })
    }

    /// Releases the snapshot. Call this when the dump has locked its tables.
    pub fn release(&self, candidate: &mut Candidate) {
        if let Some(export) = candidate.export.take() {
            candidate.locked = Some(self.runtime.block_on(export.release(&self.settings)));
        }
    }

    /// Returns the base after the dump has finished, or the reason why the dump is none.
    pub fn finish(&self, candidate: Candidate) -> Result<std::result::Result<FinishedBase, String>> {
        let Candidate {
            snapshot,
            base,
            system_id,
            ..
        } = candidate;
        let locked = candidate
            .locked
            .ok_or_else(|| fault::internal("the dump has no archive"))??;
        let has_same_schema = [&snapshot.fingerprint, &locked.schema.fingerprint] == [&base.fingerprint; 2];
        let base = match (has_same_schema, locked.new_files.is_empty()) {
            (true, true) => Ok(StoredBase::new(base, snapshot.cut, system_id, &locked.schema)),
            (true, false) => Err("a table was truncated or rewritten as the dump began".into()),
            (false, true) => Err("the schema changed as the dump began".into()),
            (false, false) => {
                return Err(fault::unavailable(
                    "a table was altered as the dump began, so the dump may lack its rows; run the backup again",
                ));
            }
        };
        if let Some(bases) = self.state.followers.get::<Bases>(&self.source) {
            (bases.dump_ms).store(candidate.started.elapsed().as_millis() as u64, Relaxed);
            if let Ok(stored) = &base {
                bases.base_lsn.store(stored.base.lsn, Relaxed);
            }
        }
        Ok(base.map(|stored| {
            let time_us = u64::try_from(stored.base.time_us)
                .ok()
                .filter(|_| locked.has_kept_sequences);
            FinishedBase {
                state_at: time_us.map(|time_us| time_us.div_ceil(1000)),
                stored,
            }
        }))
    }

    /// Logs in as the follower does. Its TLS library and authentication methods are not those of `psql`.
    pub fn try_login(&self) -> Result<()> {
        self.runtime.block_on(async {
            LogicalConnection::connect(&self.server, self.database(), true)
                .await?
                .close()
                .await;
            Ok(())
        })
    }

    pub fn database(&self) -> &str {
        self.settings.databases.first().map_or("", String::as_str)
    }

    async fn export_in_range(&self, previous: Option<SnapshotId>) -> Result<Candidate> {
        let mut session = LogicalConnection::connect(&self.server, self.database(), false).await?;
        check_obstacles(&query(&mut session, &ServerState::query("")).await?)?;
        let (server, started) = (query(&mut session, SERVER_QUERY).await?, Instant::now());
        // A probe has seen every transaction before the range's boundary, so the snapshot will see them too.
        let (schema, range) = loop {
            let schema = query::<Schema>(&mut session, &Schema::query())
                .await?
                .select(&self.settings);
            match tokio::time::timeout(SCHEMA_INTERVAL, self.range_of(server, &schema)).await {
                Ok(Some(range)) => break (schema, range),
                Err(_) if started.elapsed() < WAIT_MAX => {}
                _ => return Err(fault::unavailable("the stream is not being stored")),
            }
        };
        let row_estimates = query(&mut session, ROW_ESTIMATES_QUERY).await?;
        let sequences = SequenceValues::read(&mut session, schema.sequences.clone()).await;
        let mut export = Export::begin(session).await?;
        export.sequences = sequences.ok();
        let base = Base {
            position: StreamPosition {
                stream: StreamId(range.began_at),
                offset: range.boundary,
            },
            lsn: 0,
            time_us: 0,
            fingerprint: range.origin.fingerprint,
            from_dump: schema.unstreamed(),
            row_estimates,
            previous,
        };
        Ok(Candidate {
            snapshot: export.snapshot.clone(),
            export: Some(export),
            locked: None,
            base,
            system_id: range.origin.server.0,
            started: Instant::now(),
        })
    }

    /// Waits until the follower streams this server with this schema. Returns `None` if the follower is failing.
    async fn range_of(&self, server: i64, schema: &Schema) -> Option<Cursor> {
        let is_wanted =
            |origin: &Origin| *origin == Origin::new(origin.server, &self.settings, &schema.fingerprint);
        loop {
            // The follower may not have started yet, or may be restarted.
            let following = self
                .state
                .followers
                .get::<Bases>(&self.source)
                .map(|bases| bases.following.subscribe());
            let current = following.as_ref().map(|following| following.borrow().clone());
            match current {
                Some(Following::Range(cursor, streamed))
                    if streamed == server && is_wanted(&cursor.origin) =>
                {
                    return Some(cursor);
                }
                Some(Following::Failing) => return None,
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}
