//! Anomaly detection: compares each backup with the history of its source.
//!
//! Controllers run this while they apply a log entry, so it uses only integers, and a change of its results needs a new
//! cluster level. Agents supply the numbers, so all arithmetic saturates.

mod measures;
#[cfg(test)]
mod tests;

pub use measures::{Backup, DENSITY_PERCENT, DataKind, Measures, Tally};

use crate::lost_most;
use holdfast_core::format_size;
use measures::Profile;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The number of normal backups that form the baseline.
const WINDOW: usize = 5;
/// Counts of files, repositories or objects below this fluctuate in ordinary use.
const FEW_FILES: u64 = 10;
/// The corresponding threshold for Git objects.
const FEW_GIT_OBJECTS: u64 = 30;
/// The corresponding threshold for keys and rows.
const FEW_ITEMS: u64 = 100;
/// The corresponding threshold for bytes.
const FEW_BYTES: u64 = 64 << 10;
/// The corresponding threshold for the output of a command, which has no other measure.
const FEW_OUTPUT_BYTES: u64 = 1 << 10;
/// A source with few files is compared by size only from this size on.
const LARGE_FILES_BYTES: u64 = 16 << 20;
/// Rotation with compression can shrink a directory of logs by more than the usual factor of ten.
const FILE_BYTES_FACTOR: u64 = 100;

/// What is counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Unit {
    /// Bytes of data.
    Bytes,
    /// Bytes that a command wrote.
    Output,
    /// Regular files.
    Files,
    /// Git repositories.
    Repositories,
    /// Kubernetes objects.
    Objects,
    /// Git objects.
    GitObjects,
    /// Redis keys.
    Keys,
    /// Table rows, estimated.
    Rows,
}

/// Why a backup is suspect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Anomaly {
    /// Most of the data is missing.
    Collapse {
        /// What was counted.
        unit: Unit,
        /// The count in normal backups.
        before: u64,
        /// The count in this backup.
        now: u64,
    },
    /// Data was replaced by data that looks encrypted.
    Incompressible {
        /// Bytes or files.
        unit: Unit,
        /// How much was replaced.
        replaced: u64,
    },
}

/// The result of a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Assessment {
    /// Nothing unusual was found.
    Normal,
    /// The previous backup was suspect, and this one contains the former data again.
    Recovered,
    /// The first suspect backup after a normal one.
    Began(Anomaly),
    /// Another suspect backup.
    Persists(Anomaly),
}

/// The baseline of a source's normal contents. Suspect backups do not change it, however many follow.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The last normal backups, oldest first.
    normal: Vec<Profile>,
    /// The last backup, if it is suspect.
    suspect: Option<(Profile, Anomaly)>,
}

impl History {
    /// Compares the next backup with the history, and records it.
    pub fn assess(&mut self, backup: &Backup) -> Assessment {
        let suspect = self.suspect.take();
        let Some(good) = self.normal.last().copied() else {
            self.normal.push(Profile::after(None, backup));
            return Assessment::Normal;
        };
        let now = Profile::after(Some(suspect.as_ref().map_or(&good, |(last, _)| last)), backup);
        let found = suspect
            .and_then(|(_, anomaly)| persisting_anomaly(anomaly, &good, &now))
            .or_else(|| self.detect_collapse(&good, &now))
            .or_else(|| detect_encryption(&good, &now).filter(|_| is_rewritten(&good, &now)));
        if let Some(anomaly) = found {
            self.suspect = Some((now, anomaly));
            return match suspect {
                Some(_) => Assessment::Persists(anomaly),
                None => Assessment::Began(anomaly),
            };
        }
        if !now.is_comparable_to(&good) {
            self.normal.clear();
        }
        self.normal.push(now);
        self.normal.drain(..self.normal.len().saturating_sub(WINDOW));
        match suspect {
            Some((last, anomaly)) if has_returned(anomaly, &good, &last, &now) => Assessment::Recovered,
            _ => Assessment::Normal,
        }
    }

    /// Makes the last backup the only reference, if it is suspect.
    pub fn accept(&mut self) {
        if let Some((profile, _)) = self.suspect.take() {
            self.normal = vec![profile];
        }
    }

    /// The size to which [`crate::ChangeBaseline`] compares the new data of the last backup, whose total size is
    /// `bytes`. Returns `u64::MAX` if the backup cannot be a surge: it only added data, or rewrote a database or a
    /// repository.
    #[must_use]
    pub fn surge_base(&self, bytes: u64) -> u64 {
        let may_surge = match (&self.suspect, &self.normal[..]) {
            (None, [.., before, now]) => {
                let old = now.bytes.total.saturating_sub(now.new_bytes);
                !now.may_compact
                    && now.kind != DataKind::Redis
                    && old <= before.bytes.total / 3 * 2
                    && now.files.kept <= before.files.total / 3 * 2
            }
            _ => false,
        };
        if may_surge { bytes } else { u64::MAX }
    }

    fn detect_collapse(&self, good: &Profile, now: &Profile) -> Option<Anomaly> {
        now.kind.units().iter().find_map(|&unit| {
            let (last, count) = (good.count(unit)?, now.count(unit)?);
            if unit == Unit::Rows && now.items_may_reset && now.bytes.total > good.bytes.total / 2 {
                return None;
            }
            let usual = self.median(unit);
            let before = if count == 0 && last > 0 && is_emptied(unit, good, now) {
                last
            } else if now.is_comparable_to(good) {
                collapsed_from(unit, usual, good, now)?
            } else {
                return None;
            };
            Some(Anomaly::Collapse {
                unit,
                before,
                now: count,
            })
        })
    }

    fn median(&self, unit: Unit) -> u64 {
        let mut counts: Vec<u64> = self.normal.iter().filter_map(|one| one.count(unit)).collect();
        counts.sort_unstable();
        counts.get(counts.len() / 2).copied().unwrap_or(0)
    }
}

/// Whether a count of zero is suspect, although the source may be small.
fn is_emptied(unit: Unit, good: &Profile, now: &Profile) -> bool {
    match unit {
        Unit::Files | Unit::Repositories | Unit::Objects | Unit::GitObjects => true,
        Unit::Keys | Unit::Rows => good.items >= Some(FEW_FILES) || good.bytes.total >= FEW_BYTES,
        Unit::Bytes | Unit::Output => good.bytes.total >= FEW_BYTES && now.is_comparable_to(good),
    }
}

/// Returns the former count if the current one has collapsed.
fn collapsed_from(unit: Unit, usual: u64, good: &Profile, now: &Profile) -> Option<u64> {
    let (last, count) = (good.count(unit)?, now.count(unit)?);
    // The median reveals a deletion that was in progress during the last backup.
    let (high, low) = (last.max(usual), last.min(usual));
    let minimum = match unit {
        Unit::Files | Unit::Repositories | Unit::Objects => FEW_FILES,
        Unit::GitObjects => FEW_GIT_OBJECTS,
        Unit::Keys | Unit::Rows => FEW_ITEMS,
        Unit::Output => FEW_OUTPUT_BYTES,
        // The removal of a few large files is ordinary.
        Unit::Bytes if now.kind == DataKind::Files => {
            let is_significant =
                low >= LARGE_FILES_BYTES || (low >= FEW_BYTES && good.files.total >= FEW_FILES);
            let is_widespread = now.files.kept.saturating_mul(2) < good.files.total;
            return (is_significant && is_widespread && count.saturating_mul(FILE_BYTES_FACTOR) < low)
                .then_some(low);
        }
        // Compaction keeps the items, so the size matters only if they have decreased too.
        Unit::Bytes if now.may_compact => {
            let has_collapsed = match good.items.zip(now.items) {
                Some((before, items)) => items.saturating_mul(2) < before && lost_most(last, count),
                None => count.saturating_mul(FILE_BYTES_FACTOR) < last,
            };
            return (last >= FEW_BYTES && has_collapsed).then_some(last);
        }
        Unit::Bytes => FEW_BYTES,
    };
    (high >= minimum && lost_most(high, count)).then_some(high)
}

/// A collapse lasts until half of the former count is back, so that a source that refills slowly remains suspect.
fn persisting_anomaly(anomaly: Anomaly, good: &Profile, now: &Profile) -> Option<Anomaly> {
    match anomaly {
        Anomaly::Collapse { unit, before, .. } => match now.count(unit) {
            Some(0) => Some(0),
            Some(count) => (count.saturating_mul(2) < before && !is_tiny(good)).then_some(count),
            None => return Some(anomaly),
        }
        .map(|now| Anomaly::Collapse { unit, before, now }),
        Anomaly::Incompressible { .. } if now.is_comparable_to(good) => detect_encryption(good, now),
        Anomaly::Incompressible { .. } => Some(anomaly),
    }
}

/// Finds compressible data that has disappeared while incompressible data has appeared.
fn detect_encryption(good: &Profile, now: &Profile) -> Option<Anomaly> {
    // Compaction makes a database denser and smaller. Ciphertext is not smaller than its plaintext.
    let is_database = matches!(now.kind, DataKind::Postgres | DataKind::Redis | DataKind::Dump);
    if !now.is_comparable_to(good) || (is_database && now.bytes.total < good.bytes.total / 4 * 3) {
        return None;
    }
    [
        (Unit::Files, good.files, now.files, FEW_FILES),
        (Unit::Bytes, good.bytes, now.bytes, FEW_BYTES),
    ]
    .into_iter()
    .find_map(|(unit, before, now, minimum)| {
        let replaced = (1..DENSITY_PERCENT.len()).find_map(|level| {
            // One class lies between the two, so that data near a threshold does not count.
            let plain = |tally: Tally| tally.total.saturating_sub(tally.dense[level - 1]);
            let lost = plain(before).saturating_sub(plain(now));
            let gained = now.dense[level].saturating_sub(before.dense[level]);
            // Encryption programs may compress first, which leaves little but ciphertext.
            let is_all_dense = gained >= minimum / 8 && gained >= now.total / 10 * 9;
            (lost >= minimum.max(before.total / 10).max(plain(before) / 3)
                && (gained >= lost / 2 || (is_all_dense && unit == Unit::Bytes)))
                .then_some(lost)
        })?;
        Some(Anomaly::Incompressible { unit, replaced })
    })
}

/// The density of unchanged files is an estimate. It rises when they are only read again, for example after `chown`.
fn is_rewritten(good: &Profile, now: &Profile) -> bool {
    let gained =
        (now.bytes.dense.iter().zip(good.bytes.dense)).map(|(now, before)| now.saturating_sub(before));
    good.bytes.kept == 0 || now.new_bytes >= gained.max().unwrap_or(0) / 2
}

/// Whether the former data is back, and not other data of the same size: the vault already had its chunks.
fn has_returned(anomaly: Anomaly, good: &Profile, suspect: &Profile, now: &Profile) -> bool {
    let (missing, appeared) = match anomaly {
        Anomaly::Collapse { .. } if is_tiny(good) => return true,
        Anomaly::Collapse { .. } => (
            good.bytes.total.saturating_sub(suspect.bytes.total),
            now.bytes.total.saturating_sub(suspect.bytes.total),
        ),
        Anomaly::Incompressible { .. } => {
            let read = now.bytes.total.saturating_sub(now.bytes.kept);
            (read, read)
        }
    };
    missing > 0 && appeared.saturating_sub(now.new_bytes) >= missing / 4 * 3
}

/// A directory such as a spool, which is empty from time to time.
fn is_tiny(profile: &Profile) -> bool {
    profile.kind == DataKind::Files && profile.entries < FEW_FILES && profile.bytes.total < FEW_BYTES
}

impl Assessment {
    /// Why the backup is suspect, if it is.
    #[must_use]
    pub fn anomaly(self) -> Option<Anomaly> {
        match self {
            Self::Normal | Self::Recovered => None,
            Self::Began(anomaly) | Self::Persists(anomaly) => Some(anomaly),
        }
    }
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Collapse { unit, before, now } => {
                let noun = match unit {
                    Unit::Bytes | Unit::Output => {
                        let subject = if unit == Unit::Bytes {
                            "data"
                        } else {
                            "command's output"
                        };
                        let (before, now) = (format_size(before), format_size(now));
                        return write!(f, "the {subject} shrank from {before} to {now}");
                    }
                    Unit::Files => "files",
                    Unit::Repositories => "repositories",
                    Unit::Objects => "objects",
                    Unit::GitObjects => "Git objects",
                    Unit::Keys => "keys",
                    Unit::Rows => "rows (estimated)",
                };
                write!(f, "the number of {noun} fell from {before} to {now}")
            }
            Self::Incompressible {
                unit: Unit::Files,
                replaced,
            } => write!(f, "{replaced} files were replaced by data that looks encrypted"),
            Self::Incompressible { replaced, .. } => {
                write!(
                    f,
                    "{} were replaced by data that looks encrypted",
                    format_size(replaced)
                )
            }
        }
    }
}
