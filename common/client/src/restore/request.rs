//! The request for a restore. The command line and the console both parse their options into these types.

use crate::address::{Address, parse_at, parse_time};
use clap::{Args, ValueEnum};
use holdfast_core::{Name, Result, StreamPosition, fault::invalid};
use holdfast_driver_postgres::restore::{
    Lsn, NO_ARCHIVE, Published, Recovery, RecoveryMode, RecoveryTarget, TargetAction, TargetTimeline,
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

/// Options that select the files to restore, their destination, and the handling of existing files.
#[derive(Debug, Clone, Default, Args)]
pub struct FileOptions {
    /// Restore only this path, or the paths that match a pattern (*, ?, or ** for any number of directories). May be
    /// repeated.
    #[arg(long = "path")]
    pub paths: Vec<OsString>,
    /// Relocate a PostgreSQL tablespace, as OID=DIR, NAME=DIR or LOCATION=DIR. May be repeated. Other tablespaces
    /// return to their original locations, which must be empty.
    #[arg(
        long = "tablespace",
        value_name = "TABLESPACE=DIR",
        conflicts_with = "paths",
        help_heading = "PostgreSQL"
    )]
    pub tablespaces: Vec<OsString>,
    /// Layout of the restored data. By default, a PostgreSQL or Redis backup becomes a data directory that a server can
    /// start from.
    #[arg(long, default_value = "auto")]
    pub layout: RestoreLayout,
    /// Restore over existing files, replacing those that differ, or resume an interrupted restore. For files and
    /// PostgreSQL, only the data that differs is fetched.
    #[arg(long)]
    pub in_place: bool,
    /// Restore ownership by numeric UID and GID instead of by name.
    #[arg(long)]
    pub numeric_owner: bool,
    /// Restore the contents of this snapshot directory directly into --to, without its leading path.
    #[arg(long, value_name = "DIR")]
    pub strip_prefix: Option<PathBuf>,
    /// With --in-place: replace only files whose modification time is earlier than in the snapshot.
    #[arg(long, requires = "in_place", conflicts_with = "only_missing")]
    pub keep_newer: bool,
    /// With --in-place: restore only missing files and keep all existing ones.
    #[arg(long, requires = "in_place")]
    pub only_missing: bool,
    /// With --in-place: do not save the files that are replaced or deleted, and overwrite large files directly. This needs
    /// less space, but after an interruption those files are unusable until the restore is repeated.
    #[arg(long, requires = "in_place")]
    pub overwrite: bool,
    /// Show the plan without changing anything.
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
}

/// The layout of the restored data.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RestoreLayout {
    /// Choose the layout from the source kind.
    #[default]
    Auto,
    /// Restore plain files under their paths in the snapshot.
    Files,
}

impl FileOptions {
    /// Whether the restore may replace current files with older ones.
    pub fn overwrites(&self) -> bool {
        self.in_place && !self.only_missing && !self.keep_newer
    }

    /// Whether the complete snapshot is restored in the layout of its source kind.
    pub fn is_whole(&self) -> bool {
        self.paths.is_empty() && self.layout == RestoreLayout::Auto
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

/// The recovery target of a PostgreSQL backup with archived WAL. The default is the end of the WAL, or for
/// SOURCE@SNAPSHOT the end of that backup.
#[derive(Debug, Clone, Default, Args)]
pub struct RecoveryOptions {
    /// Restore to a point in time, such as "2027-03-01 14:00 CET", "yesterday 14:00" or "1 hour ago". PostgreSQL and continuous sources recover every change
    /// up to that time; other sources use the newest snapshot at that time.
    #[arg(long, value_name = "TIME", group = "target", value_parser = pinned_time)]
    pub at: Option<String>,
    /// The position of an event in a stream, before which replay stops.
    #[arg(skip)]
    pub before: Option<StreamPosition>,
    /// The time of the event, if `lsn` is the position of one.
    #[arg(skip)]
    pub event_time: Option<holdfast_core::UnixMillis>,
    /// Whether a copy of PostgreSQL retains the original's port and sockets.
    #[arg(skip)]
    pub keeps_address: bool,
    /// Recover to the end of this transaction.
    #[arg(long, value_name = "XID", group = "target", help_heading = "PostgreSQL")]
    pub xid: Option<u64>,
    /// Recover to this WAL position.
    #[arg(long, value_name = "X/X", group = "target", help_heading = "PostgreSQL")]
    pub lsn: Option<String>,
    /// Recover to a restore point created with pg_create_restore_point.
    #[arg(long, value_name = "NAME", group = "target", help_heading = "PostgreSQL")]
    pub name: Option<String>,
    /// Recover to the end of the backup; the default for SOURCE@SNAPSHOT.
    #[arg(long, group = "target", help_heading = "PostgreSQL")]
    pub immediate: bool,
    /// Recover to the end of the WAL or of a continuous source's stream; the default for SOURCE.
    #[arg(long, group = "target", help_heading = "PostgreSQL")]
    pub latest: bool,
    /// Recover even if some WAL cannot be used; the restored copy then lacks those changes. This covers WAL that may
    /// still be in an agent's spool, WAL after a corrupt record, and unarchived WAL of the replaced cluster that
    /// follows a gap, is on a newer timeline or diverges from the archive. For a continuous source, accept a target in a gap or in a
    /// period whose times are uncertain.
    #[arg(long, help_heading = "PostgreSQL")]
    pub accept_loss: bool,
    /// Skip the free-space check, for example on a compressing file system, or to use the disk's reserve.
    #[arg(long)]
    pub no_space_check: bool,
    /// Stop just before the target time, transaction or position.
    #[arg(long, requires = "target", help_heading = "PostgreSQL")]
    pub exclusive: bool,
    /// What the server does when it reaches the target.
    #[arg(long, default_value = "promote", help_heading = "PostgreSQL")]
    pub action: Action,
    /// Timeline to follow: latest, current (the backup's timeline) or a number.
    #[arg(long, value_parser = timeline, help_heading = "PostgreSQL")]
    pub timeline: Option<TargetTimeline>,
    /// Restore as a standby, which keeps replaying WAL from its primary or from --restore-command.
    #[arg(long, group = "target", help_heading = "PostgreSQL")]
    pub standby: bool,
    /// With --standby: the connection string of the primary (primary_conninfo). Keep passwords in a passfile.
    #[arg(
        long,
        value_name = "CONNINFO",
        requires = "standby",
        help_heading = "PostgreSQL"
    )]
    pub primary: Option<String>,
    /// With --standby: the command that fetches archived WAL, such as "/usr/bin/holdfast-agent wal fetch --standby
    /// --source db1/main %f %p".
    #[arg(
        long,
        value_name = "COMMAND",
        requires = "standby",
        help_heading = "PostgreSQL"
    )]
    pub restore_command: Option<String>,
    /// Start a PostgreSQL or Redis server on the restored directory and wait until it is ready. With --dry-run, try
    /// the start without the data.
    #[arg(long)]
    pub start: bool,
    /// Restore the replacement of a failed server instead of an isolated copy. PostgreSQL then runs its subscriptions
    /// and background jobs and can be streamed. On the original's host and in its directory, it also archives WAL.
    #[arg(long, conflicts_with = "standby", help_heading = "PostgreSQL")]
    pub production: bool,
    /// With --start: start PostgreSQL before its data has been fetched. Blocks are fetched on demand and in the
    /// background, and one short restart then leaves an ordinary data directory. Requires FUSE.
    #[arg(long, requires = "start", help_heading = "PostgreSQL")]
    pub instant: bool,
    /// With --start: let a copy of PostgreSQL accept clients on this port of 127.0.0.1, or at IP:PORT. It still cannot
    /// open connections.
    #[arg(long, value_name = "PORT", requires = "start", conflicts_with_all = ["production", "standby"], help_heading = "PostgreSQL")]
    pub publish: Option<Published>,
    /// With --start: options for the server, such as "-c ssl=off" (PostgreSQL) or "--port 6380" (Redis).
    #[arg(long, value_name = "OPTIONS", requires = "start", allow_hyphen_values = true)]
    pub server_options: Option<String>,
}

/// What a server does when it reaches the recovery target.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Action {
    /// Accept writes on a new timeline.
    #[default]
    Promote,
    /// Pause recovery and accept read-only queries.
    Pause,
    /// Shut down.
    Shutdown,
}

fn pinned_time(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(crate::time::pinned(text))
}

fn timeline(text: &str) -> Result<TargetTimeline, String> {
    match text {
        "latest" => Ok(TargetTimeline::Latest),
        "current" => Ok(TargetTimeline::Current),
        number => (number.parse().map(TargetTimeline::Is))
            .map_err(|_| format!("{text:?} is not a valid timeline; use latest, current or a number")),
    }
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

    /// Whether the options name a time or a position, as opposed to the latest state.
    pub fn names_point(&self) -> bool {
        let names_time = self.at.as_deref().is_some_and(|text| text != "latest");
        names_time || self.xid.is_some() || self.lsn.is_some() || self.name.is_some()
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
        match self.action {
            Action::Promote => TargetAction::Promote,
            Action::Pause => TargetAction::Pause,
            Action::Shutdown => TargetAction::Shutdown,
        }
    }
}

/// Parses a target time. Keeps all digits, because PostgreSQL has microsecond resolution.
fn parse_target_time(text: &str) -> Result<RecoveryTarget> {
    // Called for its error message about a missing time zone.
    parse_at(text)?;
    let at = parse_time(text).ok_or_else(|| invalid(format!("--at {text:?} is not a valid time")))?;
    Ok(RecoveryTarget::Time(at))
}
