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

mod archive_contents;
mod backup_label;
mod command;
mod control_file;
mod error;
mod fields;
mod gaps;
mod generation;
mod history;
mod includes;
mod last_part;
mod layout;
mod live_timeline;
mod lsn;
mod minimal_wal;
mod page;
mod parse;
mod recoverable;
mod recovery;
mod relation_file;
mod replication;
mod restored_settings;
mod segment;
mod settings;
mod standby_limits;
mod standby_names;
mod stream_start;
mod streamed;
mod tablespace_map;
mod unfinished;
mod unlogged;
mod version;
mod wal;
mod wal_check;
mod wal_file;
mod wal_pages;
mod wal_plan;
mod wal_records;
mod wal_survey;
mod wal_target;

pub use archive_contents::{TimelineContents, contents};
pub use backup_label::{BackupLabel, BackupMethod, IncrementalFrom};
pub use command::{archive_command, command_word, restore_command};
pub use control_file::{
    CONTROL_FILE_LEN, Checkpoint, ControlFile, DbState, RecoveryBounds, StandbyLimits, WalLevel,
};
pub use error::PgError;
pub use gaps::{Archive, ArchivedSegments, Coverage, Need, Run, needed_segments};
pub use generation::Generation;
pub use history::{Branch, Leg, Switch, TimelineHistory};
pub use includes::{ConfigFiles, ConfigSyntax, FlatConfig};
pub use last_part::{LastPart, partial_end};
pub use layout::{EntryKind, LOST_AND_FOUND, Layout, Place, Treatment};
pub use live_timeline::{KnownTimeline, LiveTimeline, RivalTimelines, TimelineActivity, live_timeline};
pub use lsn::{Lsn, SystemId, TimelineId};
pub use minimal_wal::MinimalWalScan;
pub use page::{BadPage, PAGE_LEN, PageCheck, PageFault, page_checksum, page_lsn};
pub use recoverable::{ArchiveState, ArchivedFile, BaseBackup, Limit, Recoverable, ServerState, recoverable};
pub use recovery::{
    Recovery, RecoveryMode, RecoveryTarget, TargetAction, TargetTimeline, forget_recovery,
    is_recovery_setting, recovery_settings_in,
};
pub use relation_file::{Fork, RelationFile};
pub use replication::{Authentication, ServerIdentity, ServerMessage, standby_status};
pub use restored_settings::{Adjustments, RESTORED_SETTING, adjust_settings};
pub use segment::{Segment, SegmentSize, Segments};
pub use settings::{SettingsFile, quote_setting};
pub use standby_limits::LimitTooLow;
pub use standby_names::StandbyNames;
pub use stream_start::{StreamStart, streamed_leg};
pub use streamed::{StreamedSegment, StreamedWal, segment_size_of, segments_of_range};
pub use tablespace_map::{MappedTablespace, TablespaceMap};
pub use unfinished::is_unfinished;
pub use unlogged::UnloggedRelations;
pub use version::PgVersion;
pub use wal::{Cluster, WAL_HEADER_LEN, WalHeader};
pub use wal_check::WalBreak;
pub use wal_file::WalFile;
pub use wal_plan::{BackupRange, WalPlan, plan_wal};
pub use wal_survey::{Commit, MadeTablespace, WalSurvey};
pub use wal_target::TargetScan;
