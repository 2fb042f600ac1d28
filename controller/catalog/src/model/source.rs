//! A source: its settings, and the state of its snapshots and its journal.

use super::{FilesSpec, Journal, JournalMode, PostgresSpec, SourceSpec, Streaming, TestSummary, is_zero};
use holdfast_core::Generation;
use holdfast_core::{HostLimits, JobId, Name, SessionId, SnapshotId, SourceRef, UnixMillis};
use serde::{Deserialize, Serialize};

/// One thing to protect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// Its address.
    pub source: SourceRef,
    /// The document as applied, as JSON.
    pub document: String,
    /// Settings taken from the document: of a files source …
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<FilesSpec>,
    /// … or of a PostgreSQL source …
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub postgres: Option<PostgresSpec>,
    /// … or of another kind. Exactly one of the three is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<SourceSpec>,
    /// What its jobs may take of their host.
    #[serde(default, skip_serializing_if = "HostLimits::is_none")]
    pub limits: HostLimits,
    /// When it was first applied.
    pub created_at: UnixMillis,
    /// When it last changed.
    pub changed_at: UnixMillis,
    /// The number that the next snapshot gets.
    pub next_sequence: u64,
    /// The newest visible snapshot.
    pub latest: Option<SnapshotId>,
    /// When that one finished; 0 when there is none.
    pub latest_at: UnixMillis,
    /// Visible snapshots.
    pub snapshots: u64,
    /// Its job that is not over yet.
    pub active_job: Option<JobId>,
    /// Its session that is not over yet.
    pub open_session: Option<SessionId>,
    /// When the last one ended.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub tried_at: UnixMillis,
    /// What changed after its snapshots; none while nothing was kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub journal: Option<Journal>,
    /// The PostgreSQL cluster of its snapshots; none before its first backup, and where an older agent made them all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system_id: Option<u64>,
    /// The last test restore of any of its snapshots that came to a verdict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_test: Option<TestSummary>,
}

impl Source {
    /// One without settings and without history.
    #[must_use]
    pub fn new(source: SourceRef, now: UnixMillis) -> Self {
        Self {
            source,
            document: String::new(),
            files: None,
            postgres: None,
            spec: None,
            limits: HostLimits::default(),
            created_at: now,
            changed_at: now,
            next_sequence: 1,
            latest: None,
            latest_at: 0,
            snapshots: 0,
            active_job: None,
            open_session: None,
            tried_at: 0,
            journal: None,
            system_id: None,
            last_test: None,
        }
    }

    /// The agents that may write to it: its own, then its members.
    pub fn agents(&self) -> impl Iterator<Item = &Name> {
        let members = self.postgres.iter().flat_map(|spec| &spec.members);
        let members = members.chain(self.spec.iter().flat_map(|spec| &spec.members));
        std::iter::once(&self.source.agent).chain(members)
    }

    /// Whether its kind archives changes between snapshots.
    #[must_use]
    pub fn has_journal(&self) -> bool {
        self.postgres.is_some() || self.journal_mode().is_some()
    }

    /// How its WAL is streamed, if it is a PostgreSQL source with streaming.
    #[must_use]
    pub fn streaming(&self) -> Option<Streaming> {
        self.postgres.as_ref()?.streaming
    }

    /// The journal of a source that is not PostgreSQL.
    #[must_use]
    pub fn journal_mode(&self) -> Option<JournalMode> {
        self.spec.as_ref()?.journal
    }

    /// Whether its agents run a follower that writes a stream.
    #[must_use]
    pub fn is_followed(&self) -> bool {
        (self.streaming().is_some() || self.journal_mode().is_some()) && !self.is_deleted()
    }

    /// Whether it was deleted, and remains only until its stream has expired.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.journal
            .as_ref()
            .is_some_and(|journal| journal.deleted.is_some())
    }

    /// Whether its journal holds only streams and no WAL. It may no longer be followed.
    #[must_use]
    pub fn has_stream_journal(&self) -> bool {
        self.spec.is_some() && self.journal.is_some()
    }

    /// Whether it has a journal and no snapshots.
    #[must_use]
    pub fn is_journal_only(&self) -> bool {
        self.journal_mode() == Some(JournalMode::Only)
    }

    /// The generation of its journal, and of the snapshots that are taken now.
    #[must_use]
    pub fn generation(&self) -> Generation {
        Generation::of_snapshot(self.next_sequence)
    }

    /// Whether an agent backs it up and archives into its journal.
    #[must_use]
    pub fn is_served_by(&self, agent: &Name) -> bool {
        self.agents().any(|serving| serving == agent)
    }
}
