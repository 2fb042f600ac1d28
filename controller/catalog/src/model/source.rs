//! A source: its settings, and the state of its snapshots and its journal.

use super::{
    ClusterNodes, FilesSpec, Journal, JournalMode, Origin, PostgresSpec, SourceSpec, Streaming, Succession,
    TestSummary, is_zero,
};
use holdfast_core::{
    Generation, HostLimits, JobId, Name, SessionId, Size, SnapshotId, SourceRef, UnixMillis,
};
use holdfast_policy::Timing;
use serde::{Deserialize, Serialize};

/// A set of data to back up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// The source's name, `AGENT/NAME`.
    pub source: SourceRef,
    /// The document as applied, as JSON.
    pub document: String,
    /// The settings of a file source. Exactly one of `files`, `postgres` and `spec` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<FilesSpec>,
    /// The settings of a PostgreSQL source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub postgres: Option<PostgresSpec>,
    /// The settings of any other kind of source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<SourceSpec>,
    /// The resource limits of its jobs.
    #[serde(default, skip_serializing_if = "HostLimits::is_none")]
    pub limits: HostLimits,
    /// When it was first applied.
    pub created_at: UnixMillis,
    /// When it last changed.
    pub changed_at: UnixMillis,
    /// The sequence number of the next snapshot.
    pub next_sequence: u64,
    /// The newest visible snapshot.
    pub latest: Option<SnapshotId>,
    /// When the `latest` snapshot finished; 0 if there is none.
    pub latest_at: UnixMillis,
    /// The number of visible snapshots.
    pub snapshots: u64,
    /// Its unfinished backup job.
    pub active_job: Option<JobId>,
    /// Its open backup session.
    pub open_session: Option<SessionId>,
    /// When its last backup session ended.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub tried_at: UnixMillis,
    /// The archive of changes after its snapshots; `None` until the journal is first used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub journal: Option<Journal>,
    /// The system identifier of the PostgreSQL cluster that its snapshots belong to; `None` before its first backup, or
    /// if all its snapshots come from agents that did not report the identifier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system_id: Option<u64>,
    /// The last test restore of any of its snapshots that reached a verdict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_test: Option<TestSummary>,
    /// A test that did not pass, and that `last_test` does not supersede because it examined an older snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newer_failed_test: Option<Box<TestSummary>>,
    /// The recoveries of its data, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub successions: Vec<Succession>,
    /// The recovered data that `holdfast-agent protect recovered` last set it up for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// The measurements of its recent PostgreSQL test restores, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub timings: Vec<Timing>,
    /// The nodes of its PostgreSQL cluster, if that is replicated.
    #[serde(default, skip_serializing_if = "ClusterNodes::is_empty")]
    pub nodes: ClusterNodes,
}

impl Source {
    /// Creates a source without settings or history.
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
            newer_failed_test: None,
            successions: Vec::new(),
            origin: None,
            timings: Vec::new(),
            nodes: ClusterNodes::default(),
        }
    }

    /// The agents that may write to the source: the agent in its name, then the additional agents listed as `members`.
    pub fn agents(&self) -> impl Iterator<Item = &Name> {
        let members = self.postgres.iter().flat_map(|spec| &spec.members);
        let members = members.chain(self.spec.iter().flat_map(|spec| &spec.members));
        std::iter::once(&self.source.agent).chain(members)
    }

    /// The delay between a change to its files or volumes and their backup, if changes start backups.
    pub fn on_change(&self) -> Option<String> {
        if let Some(files) = &self.files {
            return Some(files.on_change.clone()).filter(|delay| !delay.is_empty());
        }
        let settings: serde_json::Value = serde_json::from_str(&self.spec.as_ref()?.settings).ok()?;
        settings["on_change"].as_str().map(str::to_owned)
    }

    /// The bytes of WAL that start an extra backup, if it is a PostgreSQL source with that setting.
    pub fn max_replay(&self) -> Option<u64> {
        let options: serde_json::Value = serde_json::from_str(&self.postgres.as_ref()?.options).ok()?;
        let Size(bytes) = options["max_replay"].as_str()?.parse::<Size>().ok()?;
        (bytes > 0).then_some(bytes)
    }

    /// Whether a standby is to take its backups while one is current.
    pub fn prefers_standby(&self) -> bool {
        let options = self.postgres.as_ref().map_or("", |spec| &spec.options);
        serde_json::from_str(options)
            .is_ok_and(|options: serde_json::Value| options["read_from"] == "prefer-replica")
    }

    /// The system identifier of its PostgreSQL cluster, according to its backups or else to its host.
    pub fn cluster_id(&self) -> Option<u64> {
        self.system_id
            .or(self.nodes.first.as_ref().map(|node| node.system_id))
    }

    /// The name of its kind, which is the key of its settings in its document.
    pub fn kind(&self) -> &str {
        match &self.spec {
            Some(spec) => spec.kind.as_str(),
            None if self.postgres.is_some() => "postgres",
            None => "files",
        }
    }

    /// Whether its application has moved to a successor, and has not come back.
    pub fn has_moved(&self) -> bool {
        holdfast_policy::succession::final_successor(&self.successions).is_some()
    }

    /// Whether its kind archives changes between snapshots.
    pub fn has_journal(&self) -> bool {
        self.postgres.is_some() || self.journal_mode().is_some()
    }

    /// How its WAL is streamed, if it is a PostgreSQL source with streaming.
    pub fn streaming(&self) -> Option<Streaming> {
        self.postgres.as_ref()?.streaming
    }

    /// The journal mode of a source that is not PostgreSQL.
    pub fn journal_mode(&self) -> Option<JournalMode> {
        self.spec.as_ref()?.journal
    }

    /// Whether its agents run a follower task, which continuously reads the source's changes into a stream.
    pub fn is_followed(&self) -> bool {
        (self.streaming().is_some() || self.journal_mode().is_some()) && !self.is_deleted()
    }

    /// Whether the source was deleted. The record then remains only until its stream has expired.
    pub fn is_deleted(&self) -> bool {
        self.journal
            .as_ref()
            .is_some_and(|journal| journal.deleted.is_some())
    }

    /// Whether its journal holds only streams and no WAL. This can be true even if the source is no longer followed.
    pub fn has_stream_journal(&self) -> bool {
        self.spec.is_some() && self.journal.is_some()
    }

    /// Whether it has a journal and no snapshots.
    pub fn is_journal_only(&self) -> bool {
        self.journal_mode() == Some(JournalMode::Only)
    }

    /// The current journal generation (the number of journal resets so far). New snapshots belong to it too.
    pub fn generation(&self) -> Generation {
        Generation::of_snapshot(self.next_sequence)
    }

    /// Whether `agent` may back up the source and write to its journal.
    pub fn is_served_by(&self, agent: &Name) -> bool {
        self.agents().any(|serving| serving == agent)
    }
}
