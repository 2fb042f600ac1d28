//! The parameters of a restore, independent of how the user entered them.

use crate::address::{Address, parse_at, parse_time};
use holdfast_core::{Name, Result, StreamPosition, fault::invalid};
use holdfast_driver_postgres::restore::{
    Lsn, NO_ARCHIVE, Recovery, RecoveryMode, RecoveryTarget, TargetAction, TargetTimeline,
};
use holdfast_restore::latest::Scope;
use std::{ffi::OsString, path::PathBuf};

/// A restore into a directory.
#[derive(Debug, Clone)]
pub struct RestoreRequest {
    /// The snapshot, or the source and the time that select it.
    pub address: Address,
    /// The agent that restores on its host; `None` restores to this machine.
    pub agent: Option<Name>,
    /// The target directory.
    pub to: PathBuf,
    /// Delete files that are not in the snapshot.
    pub delete: bool,
    pub files: FileOptions,
    /// The items that the options select. The loss of another item does not affect the choice of the snapshot.
    pub scope: Scope,
    pub recovery: RecoveryOptions,
}

/// Which files are restored, and how. The fields correspond to the options of `holdfastctl restore`.
#[derive(Debug, Clone, Default)]
pub struct FileOptions {
    pub paths: Vec<OsString>,
    pub tablespaces: Vec<OsString>,
    /// Restore plain files, whatever the source kind (`--layout files`).
    pub as_files: bool,
    pub in_place: bool,
    pub numeric_owner: bool,
    pub strip_prefix: Option<PathBuf>,
    pub keep_newer: bool,
    pub only_missing: bool,
    pub overwrite: bool,
    pub dry_run: bool,
    pub no_space_check: bool,
}

impl FileOptions {
    /// Whether the restore may replace current files with older ones.
    pub fn overwrites(&self) -> bool {
        self.in_place && !self.only_missing && !self.keep_newer
    }

    /// Whether the complete snapshot is restored in the layout of its source kind.
    pub fn is_whole(&self) -> bool {
        self.paths.is_empty() && !self.as_files
    }

    /// Rejects options that do not apply to this restore, which is of a PostgreSQL cluster if `is_postgres` is set, and
    /// otherwise of files.
    pub(super) fn check(&self, is_postgres: bool) -> Result<()> {
        if is_postgres && (self.keep_newer || self.only_missing || self.strip_prefix.is_some()) {
            return Err(invalid(
                "--keep-newer, --only-missing and --strip-prefix apply only to files; a PostgreSQL cluster is \
                 restored in full",
            )
            .with_hint("omit them, or add --layout files"));
        }
        if self
            .strip_prefix
            .as_ref()
            .is_some_and(|prefix| !prefix.is_absolute())
        {
            return Err(
                invalid("--strip-prefix requires an absolute path within the snapshot")
                    .with_hint("list the paths with holdfastctl ls SOURCE"),
            );
        }
        Ok(())
    }
}

/// The PostgreSQL recovery target and settings. The fields correspond to the options of `holdfastctl restore`.
#[derive(Debug, Clone, Default)]
pub struct RecoveryOptions {
    pub at: Option<String>,
    /// The position of a Redis flush, before which replay stops.
    pub before: Option<StreamPosition>,
    pub xid: Option<u64>,
    pub lsn: Option<String>,
    pub name: Option<String>,
    pub immediate: bool,
    pub latest: bool,
    pub accept_loss: bool,
    pub exclusive: bool,
    /// `None` promotes the server.
    pub action: Option<TargetAction>,
    pub timeline: Option<TargetTimeline>,
    pub standby: bool,
    pub primary: Option<String>,
    pub restore_command: Option<String>,
    pub start: bool,
    /// Start the server before its data has been fetched.
    pub instant: bool,
    pub server_options: Option<String>,
    /// Do not isolate the restored server, because it replaces the original.
    pub production: bool,
}

impl RecoveryOptions {
    /// The target that the options specify.
    pub fn target(&self) -> Result<Option<RecoveryTarget>> {
        if let Some(text) = &self.at {
            return parse_target_time(text).map(Some);
        }
        if let Some(xid) = self.xid {
            return Ok(Some(RecoveryTarget::Xid(xid)));
        }
        if let Some(lsn) = &self.lsn {
            let lsn: Lsn = lsn.parse().map_err(|error| invalid(format!("--lsn: {error}")))?;
            return Ok(Some(RecoveryTarget::Lsn(lsn)));
        }
        if let Some(name) = &self.name {
            return Ok(Some(RecoveryTarget::Name(name.clone())));
        }
        Ok(if self.immediate {
            Some(RecoveryTarget::Immediate)
        } else if self.latest || self.standby {
            Some(RecoveryTarget::Latest)
        } else {
            None
        })
    }

    /// Returns `Latest` if a timeline or an action other than promotion is specified, because these options imply a
    /// replay to the end of the WAL.
    pub fn implied_target(&self) -> Option<RecoveryTarget> {
        let is_implied = self.timeline.is_some() || self.target_action() != TargetAction::Promote;
        is_implied.then_some(RecoveryTarget::Latest)
    }

    /// Whether the options specify or imply a target.
    pub fn has_target(&self) -> Result<bool> {
        Ok(self.target()?.or_else(|| self.implied_target()).is_some())
    }

    /// The recovery settings for a target. Contradictory options are rejected before anything is read.
    pub fn recovery(&self, target: RecoveryTarget) -> Result<Recovery> {
        let timeline = match target {
            RecoveryTarget::Immediate => TargetTimeline::Current,
            _ => self.timeline.unwrap_or(TargetTimeline::Latest),
        };
        let recovery = Recovery {
            mode: if self.standby {
                RecoveryMode::Standby
            } else {
                RecoveryMode::Primary
            },
            primary: self.primary.clone(),
            restore_command: self.restore_command.clone().unwrap_or_else(|| NO_ARCHIVE.into()),
            target,
            inclusive: !self.exclusive,
            action: self.target_action(),
            timeline,
            keeps_archiving: self.standby,
        };
        // Called only to validate the options.
        recovery.settings().map_err(|error| invalid(error.to_string()))?;
        Ok(recovery)
    }

    pub(super) fn target_action(&self) -> TargetAction {
        self.action.unwrap_or(TargetAction::Promote)
    }
}

/// Parses a target time. Keeps all digits, because PostgreSQL has microsecond resolution.
fn parse_target_time(text: &str) -> Result<RecoveryTarget> {
    // Called for its error message about a missing time zone.
    parse_at(text)?;
    let at = parse_time(text).ok_or_else(|| invalid(format!("--at {text:?} is not a valid time")))?;
    Ok(RecoveryTarget::Time(at))
}
