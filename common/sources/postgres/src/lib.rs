//! PostgreSQL formats and rules: which files of a cluster are backed up, page verification, the WAL that a backup
//! needs, and the recovery settings of a restored copy.
//!
//! The crate is pure: it uses no I/O, network, clock or threads. Callers read files, query servers and supply the time.
//!
//! Versions 13 to 19 differ in only a few constants (`version.rs`). `pg_control` and WAL segment headers are tested
//! with files from servers of these versions (`tests/golden`). The layout, pages, labels, settings, commands and a
//! complete recovery are tested with a running PostgreSQL 15 server (`tests/real_server`). Only little-endian, 64-bit
//! servers with 8 KiB pages are supported.

#![forbid(unsafe_code)]

mod archive;
mod changes;
mod config;
mod control_file;
mod data_dir;
mod error;
mod events;
mod fields;
mod parse;
pub mod quote;
mod replay;
mod segment;
mod settings_file;
mod streaming;
mod version;
mod wal;

pub use archive::{
    command::{archive_command, command_word, restore_command},
    contents::{TimelineContents, contents},
    gaps::{Archive, ArchivedSegments, Coverage, NeededRange, SegmentRun, needed_segments},
};
pub use changes::{ChangeScan, ChangedPages, PAGES_PER_MASK, RelationId, UnusableWal};
pub use config::{
    includes::{ConfigFiles, ConfigSyntax, FlatConfig},
    isolation::{Handling, Isolation, Location, OUTSIDE_SETTINGS, SAVED_PREFIX, is_on, isolating_settings},
    restored_settings::{
        Adjustments, Promotion, RESTORED_SETTING, RETURN_TO_PRODUCTION, ServerRole, adjust_settings, promote,
    },
    standby_limits::LimitTooLow,
    standby_names::StandbyNames,
};
pub use control_file::{
    CONTROL_FILE_LEN, Checkpoint, ControlFile, DbState, RecoveryBounds, StandbyLimits, WalLevel,
};
pub use data_dir::{
    backup_label::{BackupLabel, BackupMethod, IncrementalFrom},
    incremental_file::IncrementalFile,
    layout::{EntryKind, LOST_AND_FOUND, Layout, Place, Treatment},
    page::{BadPage, PageCheck, PageFault, page_checksum, page_lsn},
    relation_file::{Fork, RelationFile},
    tablespace_map::{MappedTablespace, TablespaceMap},
    unlogged::UnloggedRelations,
};
pub use error::PgError;
pub use events::{
    Accident, AccidentScan, BackupFiles, Damage, DamageKind, DatabaseFiles, Edge, Fate, Incident, LastBatch,
    LaterWork, LeftOut, LogicalScan, LogicalTable, LogicalTransaction, MarkScan, ScanEnd, Selected,
    Selection, Stamp, Step, Summary, Unresolved, Versions, place_of_key,
};
pub use holdfast_core::Generation;
pub use holdfast_job::wal::{Lsn, SystemId, TimelineId};
pub use quote::setting as quote_setting;
pub use replay::{
    last_part::{LastPart, partial_end},
    lineage::{BranchRecord, Inheritance, Lineage, RECORD_PREFIX},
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
pub use settings_file::SettingsFile;
pub use streaming::{
    replication::{Authentication, ServerIdentity, ServerMessage, standby_status},
    start::{StreamStart, streamed_leg},
    streamed::{StreamedSegment, StreamedWal, UNARCHIVED_SEGMENTS_MAX, segment_size_of, segments_of_range},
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
    watch::WalWatch,
};
