//! What Holdfast knows of PostgreSQL: what of a cluster is backed up and whether its pages are whole, the WAL that it
//! needs, and the settings with which a copy recovers.
//!
//! Pure: no I/O, no network, no clock and no threads. Callers read files, ask servers and tell the time.
//!
//! Versions 13 to 19 differ in few numbers (`version.rs`). `pg_control` and the headers of WAL segments are tested
//! with files that servers of these versions made (`tests/golden`). Layout, pages, labels, settings, commands and a
//! recovery with all of these are tested with a running server, which is of version 15 (`tests/real_server`).
//! Little-endian, 64-bit servers with pages of 8 KiB.

#![forbid(unsafe_code)]
#![cfg_attr(
    test,
    allow(
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::panic,
        reason = "tests fail by panicking"
    )
)]

mod archive;
mod config;
mod control_file;
mod data_dir;
mod error;
mod fields;
mod lsn;
mod parse;
mod replay;
mod segment;
mod settings_file;
mod streaming;
mod version;
mod wal;

pub use archive::{
    command::{archive_command, command_word, restore_command},
    contents::{TimelineContents, contents},
    gaps::{Archive, ArchivedSegments, Coverage, Need, Run, needed_segments},
};
pub use config::{
    includes::{ConfigFiles, ConfigSyntax, FlatConfig},
    restored_settings::{Adjustments, RESTORED_SETTING, adjust_settings},
    standby_limits::LimitTooLow,
    standby_names::StandbyNames,
};
pub use control_file::{
    CONTROL_FILE_LEN, Checkpoint, ControlFile, DbState, RecoveryBounds, StandbyLimits, WalLevel,
};
pub use data_dir::{
    backup_label::{BackupLabel, BackupMethod, IncrementalFrom},
    layout::{EntryKind, LOST_AND_FOUND, Layout, Place, Treatment},
    page::{BadPage, PageCheck, PageFault, page_checksum, page_lsn},
    relation_file::{Fork, RelationFile},
    tablespace_map::{MappedTablespace, TablespaceMap},
    unlogged::UnloggedRelations,
};
pub use error::PgError;
pub use holdfast_core::Generation;
pub use lsn::{Lsn, SystemId, TimelineId};
pub use replay::{
    last_part::{LastPart, partial_end},
    live_timeline::{KnownTimeline, LiveTimeline, RivalTimelines, TimelineActivity, live_timeline},
    plan::{BackupRange, WalPlan, plan_wal},
    recoverable::{ArchiveState, ArchivedFile, BaseBackup, Limit, Recoverable, ServerState, recoverable},
    recovery::{
        Recovery, RecoveryMode, RecoveryTarget, TargetAction, TargetTimeline, forget_recovery,
        is_recovery_setting, recovery_settings_in,
    },
    target::TargetScan,
};
pub use segment::{Segment, SegmentSize, Segments};
pub use settings_file::{SettingsFile, quote_setting};
pub use streaming::{
    replication::{Authentication, ServerIdentity, ServerMessage, standby_status},
    start::{StreamStart, streamed_leg},
    streamed::{StreamedSegment, StreamedWal, segment_size_of, segments_of_range},
};
pub use version::{PAGE_LEN, PgVersion};
pub use wal::{
    check::WalBreak,
    file_name::WalFile,
    header::{Cluster, WAL_HEADER_LEN, WalHeader},
    history::{Branch, Leg, Switch, TimelineHistory},
    minimal_wal::MinimalWalScan,
    survey::{Commit, MadeTablespace, WalSurvey},
    unfinished::is_unfinished,
};
