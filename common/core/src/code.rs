//! The codes by which programs recognise findings and failures. No decision searches the text of a message.

use serde::{Deserialize, Serialize, de::IntoDeserializer as _};

/// What a finding reports, or why an operation failed. The names appear in the catalog and in JSON, and are stable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Code {
    /// A problem with the subject of the finding.
    Problem,
    /// What the job did, in one sentence.
    Result,
    Note,
    Warning,
    /// The snapshot is suspect.
    Anomaly,
    /// A section of the plan of a file restore.
    Plan,
    /// The target refused to set modes or times.
    MetadataRefused,
    /// An account differs from the one in the snapshot.
    Owner,
    /// Privileges were not restored.
    Privileges,
    /// The target keeps paths that the snapshot lacks.
    ExtraPaths,
    /// What a dry run would change.
    PlannedChange,
    /// A trial start needs attention.
    TrialWarning,
    /// A replaced database was kept under another name.
    DatabaseRenamed,
    /// How to configure or start the restored server.
    ManualStart,
    /// The restored server is not isolated.
    Production,
    /// The time up to which a stream was replayed, in RFC 3339.
    RecoveryPoint,
    /// A restored path or volume, for `protect recovered`.
    RestoredItem,
    /// How the source selected those items, as JSON.
    RestoredSelection,
    /// The report of an undo, as JSON.
    UndoReport,
    /// The numbers of restored, unchanged and recreated files, as a JSON array.
    UndoCounts,
    /// A file that an undo restored.
    UndoRestored,
    /// A deleted file that exists again.
    UndoRecreated,
    /// A test found a flaw of the source's schema, which the backup reproduces faithfully.
    Schema,
    /// A test found a flaw of the WAL after the backup.
    LaterWal,
    /// A test found a flaw of the host on which it ran.
    TestHost,
    /// A condition that may keep a plan's step from succeeding.
    StepWarning,
    /// A plan's step would fail now, but an earlier step could change that.
    StepObstacle,
    /// The target is outside `restore_targets`. The subject is the configuration file, unless it is the default.
    NotRestoreTarget,
    /// The snapshot lacks the path that is the subject.
    NoSuchPath,
    /// The object is not in the user's vaults.
    OutOfScope,
    /// A forced failover has replaced the controller.
    OldGeneration,
    /// A store accepts only small objects.
    LargeUploadRefused,
    /// A dump was aborted for another session.
    Yielded,
    /// The key epoch of the data is not available.
    UnknownKey,
    /// A store or controller could not be verified.
    NotVerified,
    /// A backup has left an application stopped or unreachable.
    Disruption,
    /// Where a restore has saved the files that it replaced.
    Saved,
    /// The new snapshot lacks data, or its copy is doubtful.
    Gap,
    /// The failure of a restore advises `--in-place`.
    NeedsInPlace,
    /// It advises `--replace`.
    NeedsReplace,
    /// It advises `--as`.
    NeedsRename,
    /// It advises `--as` or `--replace`.
    NeedsRenameOrReplace,
    /// It advises `--existing`.
    NeedsExisting,
    /// It advises `--no-owner`.
    NeedsNoOwner,
    /// It advises `--tablespace`.
    NeedsTablespace,
    /// It advises `--accept-loss`.
    NeedsAcceptLoss,
}

impl Code {
    pub fn from_name(name: &str) -> Option<Self> {
        let parsed: Result<_, serde::de::value::Error> = Self::deserialize(name.into_deserializer());
        parsed.ok()
    }
}

impl std::fmt::Display for Code {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}
