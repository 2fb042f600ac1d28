//! The inputs of anomaly detection, which compares a backup with earlier ones to notice lost or encrypted data.
//!
//! An agent reports [`Measures`] of the data that it read. A *profile* extends them to the whole source, by estimating
//! how well the unchanged files compress.

use super::Unit;
use serde::{Deserialize, Serialize};

/// The thresholds of the density classes. Density is the compressed size as a percentage of the original size, so dense
/// data compresses badly. Ciphertext has a density of about 50 in hexadecimal, 75 in Base64, and 100 in binary form.
pub const DENSITY_PERCENT: [u64; 4] = [30, 45, 62, 85];

/// The kind of a source, which determines what is counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DataKind {
    /// Directory trees.
    #[default]
    Files,
    /// The files of a PostgreSQL cluster.
    Postgres,
    /// PostgreSQL dumps.
    Dump,
    /// Redis or Valkey.
    Redis,
    /// Git repositories.
    Git,
    /// Kubernetes objects.
    Kubernetes,
    /// The output of a command.
    Command,
    /// Any other kind. Only its bytes are compared.
    Other,
}

/// Amounts of a backup's data, counted either in bytes or in files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// All data.
    pub total: u64,
    /// The part that was unchanged, and therefore not read.
    pub kept: u64,
    /// For each threshold of [`DENSITY_PERCENT`], the part that was read and is at least that dense. Known compressed
    /// formats are not counted.
    pub dense: [u64; 4],
}

/// The data of a backup that consists only of zero bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Zeroed {
    /// The number of such files, for kinds that store the user's own files. Empty files are not counted.
    pub files: u64,
    /// The size of such files and streams.
    pub bytes: u64,
}

/// What an agent measured during a backup. The default stands for an agent that measures nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measures {
    /// A hash of the settings that select the data. It is 0 only if the agent measured nothing.
    pub selection: u64,
    /// Keys, rows or Git objects, if they are known.
    pub items: Option<u64>,
    /// Whether a decrease of `items` may only mean that the server has reset its statistics. The decrease then counts
    /// only if the size has fallen too.
    #[serde(default)]
    pub items_may_reset: bool,
    /// Whether maintenance can shrink the data without losing any, as `VACUUM FULL` and `git gc` do.
    pub may_compact: bool,
    /// The bytes of user data.
    pub bytes: Tally,
    /// The files, for kinds that store the user's own files.
    pub files: Tally,
    /// The part of the data that was read and consists only of zeros.
    #[serde(default, skip_serializing_if = "Zeroed::is_none")]
    pub zeroed: Zeroed,
}

/// A backup as anomaly detection sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Backup {
    /// The kind of its source.
    pub kind: DataKind,
    /// Its files, repositories or Kubernetes objects.
    pub entries: u64,
    /// Its total size.
    pub bytes: u64,
    /// The bytes that the vault did not have before.
    pub new_bytes: u64,
    /// What its agent measured.
    pub measures: Measures,
    /// Whether a drop in a count is ignored if most bytes remain. Controllers below cluster level 7 lack this rule.
    pub allows_clean_up: bool,
}

/// The state of a source at one backup. Its tallies include an estimate for the files that were not read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Profile {
    pub kind: DataKind,
    pub selection: u64,
    pub entries: u64,
    pub items: Option<u64>,
    #[serde(default)]
    pub items_may_reset: bool,
    pub may_compact: bool,
    pub new_bytes: u64,
    pub bytes: Tally,
    pub files: Tally,
    #[serde(default, skip_serializing_if = "Zeroed::is_none")]
    pub zeroed: Zeroed,
}

impl Zeroed {
    fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

impl DataKind {
    pub(super) fn is_database(self) -> bool {
        matches!(self, Self::Postgres | Self::Dump | Self::Redis)
    }

    /// Whether any backup may consist of new data only, because the server rewrites all of it.
    pub(super) fn is_rewritten(self) -> bool {
        self == Self::Redis
    }

    /// The units that are compared, in order.
    pub(super) fn units(self) -> &'static [Unit] {
        match self {
            Self::Files => &[Unit::Files, Unit::Bytes],
            Self::Postgres | Self::Dump => &[Unit::Rows, Unit::Bytes],
            Self::Redis => &[Unit::Keys, Unit::Bytes],
            Self::Git => &[Unit::Repositories, Unit::GitObjects, Unit::Bytes],
            Self::Kubernetes => &[Unit::Objects, Unit::Bytes],
            Self::Command => &[Unit::Output],
            Self::Other => &[Unit::Bytes],
        }
    }
}

impl Tally {
    /// Adds the dense data of `previous` that must still be in the unchanged files, which this backup did not read.
    /// Dense data is assumed to be replaced first, so that an encrypted file that is rewritten every day is not counted
    /// repeatedly.
    fn with_surviving_dense(self, previous: Self) -> Self {
        let replaced_or_deleted = previous.total.saturating_sub(self.kept);
        let dense = std::array::from_fn(|class| {
            let survived = previous.dense[class].saturating_sub(replaced_or_deleted);
            self.dense[class].saturating_add(survived).min(self.total)
        });
        Self { dense, ..self }
    }
}

impl Profile {
    /// Builds the profile of `backup`. `previous`, the profile of the backup before it, supplies the density of
    /// unchanged files.
    pub fn after(previous: Option<&Self>, backup: &Backup) -> Self {
        let Measures {
            selection,
            items,
            items_may_reset,
            may_compact,
            mut bytes,
            files,
            zeroed,
        } = backup.measures;
        // The agent measured nothing, so only the backup's total size is known.
        if selection == 0 {
            bytes.total = backup.bytes;
        }
        Self {
            kind: backup.kind,
            selection,
            entries: backup.entries,
            items,
            items_may_reset,
            may_compact: may_compact || matches!(backup.kind, DataKind::Postgres | DataKind::Git),
            new_bytes: backup.new_bytes,
            bytes: bytes.with_surviving_dense(previous.map(|previous| previous.bytes).unwrap_or_default()),
            files: files.with_surviving_dense(previous.map(|previous| previous.files).unwrap_or_default()),
            zeroed,
        }
    }

    /// Adds the zeroed data of `previous` that is estimated to be in the unchanged files.
    ///
    /// Normally it is assumed to survive, so that preallocated files do not look newly zeroed when they are read again.
    /// While it `is_suspect`, it is assumed to be replaced first, so that a restore of the files ends the anomaly.
    pub fn with_surviving_zeros(self, previous: &Self, is_suspect: bool) -> Self {
        let estimate = |read: u64, before: u64, previous: Tally, now: Tally| {
            if is_suspect {
                let replaced_or_deleted = previous.total.saturating_sub(now.kept);
                read.saturating_add(before.saturating_sub(replaced_or_deleted))
            } else {
                read.max(before.min(now.kept.saturating_add(read)))
            }
        };
        let zeroed = Zeroed {
            files: estimate(
                self.zeroed.files,
                previous.zeroed.files,
                previous.files,
                self.files,
            ),
            bytes: estimate(
                self.zeroed.bytes,
                previous.zeroed.bytes,
                previous.bytes,
                self.bytes,
            ),
        };
        Self { zeroed, ..self }
    }

    /// Whether both profiles describe the same kind and selection of data. An older agent reports the selection as 0,
    /// which matches any.
    pub fn is_comparable_to(&self, other: &Self) -> bool {
        self.kind == other.kind
            && (self.selection == other.selection || self.selection == 0 || other.selection == 0)
    }

    /// The amount of data in `unit`; `None` if it is unknown.
    pub fn count(&self, unit: Unit) -> Option<u64> {
        match unit {
            Unit::Files | Unit::Repositories | Unit::Objects => Some(self.entries),
            Unit::Keys | Unit::Rows | Unit::GitObjects => self.items,
            // Without the agent's measures, only the backup's total size is known. For these kinds, it is not the size
            // of the user's data.
            Unit::Bytes
                if self.selection == 0 && matches!(self.kind, DataKind::Files | DataKind::Postgres) =>
            {
                None
            }
            Unit::Bytes | Unit::Output => Some(self.bytes.total),
        }
    }
}
