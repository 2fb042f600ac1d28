//! Decodes `global/pg_control`, which holds a PostgreSQL cluster's identity, settings, and checkpoint and recovery
//! state.
//!
//! Offsets are those of 64-bit little-endian servers. They were found by locating the values that `pg_controldata` and
//! the `pg_control_*` functions report in files from all supported versions (`tests/golden`). The offsets in this file
//! are those of PostgreSQL 13, and `version.rs` records which have moved since.

use crate::{
    error::{PgError, malformed},
    fields::Fields,
    segment::SegmentSize,
    version::PgVersion,
};
use holdfast_job::wal::{Lsn, SystemId, TimelineId};
use std::fmt;

/// Length of the file in bytes, in every version.
pub const CONTROL_FILE_LEN: usize = 8192;
/// The constant that the server stores so that readers can check its floating-point format.
const FLOAT_FORMAT: f64 = 1_234_567.0;
const FORMAT_NAME: &str = "pg_control";

/// The cluster state that the server recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DbState {
    /// Starting up, or created by `initdb` and never started.
    Startup,
    /// Shut down cleanly.
    ShutDown,
    /// Shut down cleanly as a standby or during recovery.
    ShutDownInRecovery,
    /// Shutting down.
    ShuttingDown,
    /// Replaying its own WAL after a crash.
    InCrashRecovery,
    /// Replaying archived or streamed WAL.
    InArchiveRecovery,
    /// Accepting writes, or crashed in that state.
    InProduction,
}

impl DbState {
    /// The states, indexed by the number that the file stores.
    const ALL: [(Self, &'static str); 7] = [
        (Self::Startup, "starting up"),
        (Self::ShutDown, "shut down"),
        (Self::ShutDownInRecovery, "shut down in recovery"),
        (Self::ShuttingDown, "shutting down"),
        (Self::InCrashRecovery, "in crash recovery"),
        (Self::InArchiveRecovery, "in archive recovery"),
        (Self::InProduction, "in production"),
    ];
}

impl fmt::Display for DbState {
    /// Uses the English wording of `pg_controldata`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::ALL[*self as usize].1)
    }
}

/// The `wal_level` setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WalLevel {
    /// Only enough for crash recovery, so no backup can be taken.
    Minimal,
    /// Enough for WAL archiving and standbys.
    Replica,
    /// Also enough for logical decoding.
    Logical,
}

/// Settings of the primary that must be at least as high on a standby, or the standby stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StandbyLimits {
    /// `max_connections`.
    pub max_connections: u32,
    /// `max_worker_processes`.
    pub max_worker_processes: u32,
    /// `max_wal_senders`.
    pub max_wal_senders: u32,
    /// `max_prepared_transactions`.
    pub max_prepared_transactions: u32,
    /// `max_locks_per_transaction`.
    pub max_locks_per_transaction: u32,
}

/// The last checkpoint, from which crash recovery would start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checkpoint {
    /// The position of the checkpoint record.
    pub lsn: Lsn,
    /// Where replay begins.
    pub redo: Lsn,
    /// Its timeline.
    pub timeline: TimelineId,
    /// The previous timeline if this checkpoint started a new one, otherwise the same as `timeline`.
    pub previous_timeline: TimelineId,
    /// Whether full page images were written to the WAL.
    pub full_page_writes: bool,
    /// The next transaction id, with its epoch in the upper half.
    pub next_xid: u64,
    /// The time of the checkpoint, in seconds since 1970.
    pub unix_secs: i64,
}

/// How far WAL replay must get before the files are consistent. All zero outside recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecoveryBounds {
    /// The minimum recovery point.
    pub min_lsn: Lsn,
    /// The timeline of `min_lsn`; `None` if `min_lsn` is zero.
    pub min_timeline: Option<TimelineId>,
    /// The start of the backup that is being recovered; zero once replay has reached its end.
    pub backup_start: Lsn,
    /// The end of the backup, if it was taken from a standby.
    pub backup_end: Lsn,
    /// Whether replay must reach the end-of-backup record first.
    pub backup_end_required: bool,
}

/// A decoded `pg_control` with a valid checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ControlFile {
    /// The cluster's system identifier.
    pub system_id: SystemId,
    /// The server's major version, derived from the control file and catalog versions.
    pub version: PgVersion,
    /// The state in which the server left the cluster.
    pub state: DbState,
    /// When the file was last written, in seconds since 1970.
    pub written_unix_secs: i64,
    /// The last checkpoint.
    pub checkpoint: Checkpoint,
    /// The fake LSN counter for unlogged relations.
    pub unlogged_lsn: Lsn,
    /// How far WAL replay must get.
    pub recovery: RecoveryBounds,
    /// `wal_level`.
    pub wal_level: WalLevel,
    /// `wal_log_hints`.
    pub wal_log_hints: bool,
    /// `track_commit_timestamp`.
    pub track_commit_timestamp: bool,
    /// The minimum settings for a standby.
    pub limits: StandbyLimits,
    /// Size of a data page in bytes.
    pub block_len: u32,
    /// Number of pages in each segment file of a large relation.
    pub blocks_per_file: u32,
    /// Size of a WAL page in bytes.
    pub wal_block_len: u32,
    /// Size of WAL segments.
    pub wal_segment_size: SegmentSize,
    /// Whether pages carry checksums.
    pub data_checksums: bool,
}

impl ControlFile {
    /// Decodes the whole file. The server writes it in one call, but not atomically with respect to readers, so the
    /// caller should read it again after `ChecksumWrong`.
    pub fn decode(bytes: &[u8]) -> Result<Self, PgError> {
        if bytes.len() < CONTROL_FILE_LEN {
            return Err(malformed(
                FORMAT_NAME,
                "it is too short: servers write 8192 bytes",
            ));
        }
        if bytes.len() > CONTROL_FILE_LEN {
            return Err(malformed(FORMAT_NAME, "it is too long: servers write 8192 bytes"));
        }
        if bytes.iter().all(|byte| *byte == 0) {
            return Err(malformed(FORMAT_NAME, "it contains only zeros"));
        }
        let fields = Fields::new(FORMAT_NAME, bytes);
        // Read the version first, because the checksum's offset depends on it.
        let version = PgVersion::from_control(fields.u32(8)?, fields.u32(12)?)?;
        let layout = version.control_layout();
        // The number of bytes by which this version has moved the later fields.
        let shift = layout.shift;
        let (stored, computed) = (
            fields.u32(layout.crc)?,
            crc32c::crc32c(bytes.get(..layout.crc).unwrap_or_default()),
        );
        if stored != computed {
            return Err(PgError::ChecksumWrong {
                what: FORMAT_NAME,
                stored,
                computed,
            });
        }
        check_platform(&fields, shift)?;
        Ok(Self {
            system_id: SystemId(fields.u64(0)?),
            version,
            state: decode_state(&fields)?,
            written_unix_secs: fields.i64(24)?,
            checkpoint: decode_checkpoint(&fields, shift)?,
            unlogged_lsn: Lsn(fields.u64(128 + shift)?),
            recovery: RecoveryBounds {
                min_lsn: Lsn(fields.u64(136 + shift)?),
                min_timeline: TimelineId::new(fields.u32(144 + shift)?),
                backup_start: Lsn(fields.u64(152 + shift)?),
                backup_end: Lsn(fields.u64(160 + shift)?),
                backup_end_required: fields.flag(168 + shift)?,
            },
            wal_level: match fields.u32(172 + shift)? {
                0 => WalLevel::Minimal,
                1 => WalLevel::Replica,
                2 => WalLevel::Logical,
                _ => return Err(fields.malformed("its wal_level is invalid")),
            },
            wal_log_hints: fields.flag(176 + shift)?,
            limits: StandbyLimits {
                max_connections: fields.count(180 + shift)?,
                max_worker_processes: fields.count(184 + shift)?,
                max_wal_senders: fields.count(188 + shift)?,
                max_prepared_transactions: fields.count(192 + shift)?,
                max_locks_per_transaction: fields.count(196 + shift)?,
            },
            track_commit_timestamp: fields.flag(200 + shift)?,
            block_len: decode_block_len(&fields, 216 + shift, 1 << 15)?,
            blocks_per_file: fields.u32(220 + shift)?,
            wal_block_len: decode_block_len(&fields, layout.wal_block_len, 1 << 16)?,
            wal_segment_size: SegmentSize::new(u64::from(fields.u32(layout.wal_block_len + 4)?))?,
            data_checksums: match fields.u32(layout.data_checksums)? {
                0 => false,
                1 => true,
                _ => return Err(fields.malformed("its page checksums are of an unknown kind")),
            },
        })
    }
}

/// Rejects files from other platforms. Their layout differs, although the first fields may look valid.
fn check_platform(fields: &Fields<'_>, shift: usize) -> Result<(), PgError> {
    // The two fields are the maximum alignment and the floating-point test value.
    if fields.u32(204 + shift)? == 8 && fields.u64(208 + shift)? == FLOAT_FORMAT.to_bits() {
        Ok(())
    } else {
        Err(fields.malformed("it was written on a different architecture"))
    }
}

fn decode_state(fields: &Fields<'_>) -> Result<DbState, PgError> {
    let number = fields.u32(16)? as usize;
    DbState::ALL
        .get(number)
        .map(|(state, _)| *state)
        .ok_or_else(|| fields.malformed("its state is invalid"))
}

fn decode_checkpoint(fields: &Fields<'_>, shift: usize) -> Result<Checkpoint, PgError> {
    let timeline = |at| {
        TimelineId::new(fields.u32(at)?).ok_or_else(|| fields.malformed("its checkpoint is on timeline 0"))
    };
    Ok(Checkpoint {
        lsn: Lsn(fields.u64(32)?),
        redo: Lsn(fields.u64(40)?),
        timeline: timeline(48)?,
        previous_timeline: timeline(52)?,
        full_page_writes: fields.flag(56)?,
        next_xid: fields.u64(64 + shift)?,
        unix_secs: fields.i64(104 + shift)?,
    })
}

fn decode_block_len(fields: &Fields<'_>, at: usize, max: u32) -> Result<u32, PgError> {
    let len = fields.u32(at)?;
    if len.is_power_of_two() && (1 << 10..=max).contains(&len) {
        Ok(len)
    } else {
        Err(fields.malformed("its block size is invalid"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    /// Offset of the checksum in PostgreSQL 15.
    const CRC_OFFSET: usize = 288;

    /// Returns the file that a server of this version wrote, and the values that its `pg_control_*()` functions
    /// reported.
    fn golden(version: PgVersion) -> (Vec<u8>, BTreeMap<&'static str, &'static str>) {
        let (head, reported): (&[u8], &str) = match version {
            PgVersion::V13 => (
                include_bytes!("../tests/golden/pg_control-13.bin"),
                include_str!("../tests/golden/pg_control-13.txt"),
            ),
            PgVersion::V14 => (
                include_bytes!("../tests/golden/pg_control-14.bin"),
                include_str!("../tests/golden/pg_control-14.txt"),
            ),
            PgVersion::V15 => (
                include_bytes!("../tests/golden/pg_control-15.bin"),
                include_str!("../tests/golden/pg_control-15.txt"),
            ),
            PgVersion::V16 => (
                include_bytes!("../tests/golden/pg_control-16.bin"),
                include_str!("../tests/golden/pg_control-16.txt"),
            ),
            PgVersion::V17 => (
                include_bytes!("../tests/golden/pg_control-17.bin"),
                include_str!("../tests/golden/pg_control-17.txt"),
            ),
            PgVersion::V18 => (
                include_bytes!("../tests/golden/pg_control-18.bin"),
                include_str!("../tests/golden/pg_control-18.txt"),
            ),
            PgVersion::V19 => (
                include_bytes!("../tests/golden/pg_control-19.bin"),
                include_str!("../tests/golden/pg_control-19.txt"),
            ),
        };
        let mut file = head.to_vec();
        file.resize(CONTROL_FILE_LEN, 0);
        (
            file,
            reported.lines().filter_map(|line| line.split_once('=')).collect(),
        )
    }

    /// Returns a file with `bytes` written at offset `at`, and a valid checksum.
    fn patched(at: usize, bytes: &[u8]) -> Vec<u8> {
        let (mut file, _) = golden(PgVersion::V15);
        file[at..at + bytes.len()].copy_from_slice(bytes);
        let crc = crc32c::crc32c(&file[..CRC_OFFSET]);
        file[CRC_OFFSET..CRC_OFFSET + 4].copy_from_slice(&crc.to_le_bytes());
        file
    }

    #[test]
    fn decoded_fields_match_the_servers_report_in_every_version() {
        for version in PgVersion::ALL {
            let (file, reported) = golden(version);
            let control = ControlFile::decode(&file).unwrap();
            let check = |key: &str, value: &dyn fmt::Display| {
                // PostgreSQL 19 pads LSNs with zeros.
                let reported = reported[key]
                    .parse()
                    .map_or(reported[key].to_owned(), |lsn: Lsn| lsn.to_string());
                assert_eq!(reported, value.to_string(), "{version} {key}")
            };
            assert_eq!(control.version, version);
            check("system_identifier", &control.system_id);
            check("pg_control_version", &version.control_version());
            check("catalog_version_no", &version.catalog_version());
            let checkpoint = control.checkpoint;
            check("checkpoint_lsn", &checkpoint.lsn);
            check("redo_lsn", &checkpoint.redo);
            check("timeline_id", &checkpoint.timeline);
            check("prev_timeline_id", &checkpoint.previous_timeline);
            check("full_page_writes", &checkpoint.full_page_writes);
            check(
                "next_xid",
                &format!(
                    "{}:{}",
                    checkpoint.next_xid >> 32,
                    checkpoint.next_xid & 0xffff_ffff
                ),
            );
            let segment = control
                .wal_segment_size
                .segment_at(checkpoint.timeline, checkpoint.redo);
            check("redo_wal_file", &segment);
            let time: jiff::Timestamp = reported["checkpoint_time"].parse().unwrap();
            assert_eq!(checkpoint.unix_secs, time.as_second());
            assert!((0..60).contains(&(control.written_unix_secs - checkpoint.unix_secs)));
            check("min_recovery_end_lsn", &control.recovery.min_lsn);
            check("backup_start_lsn", &control.recovery.backup_start);
            check("backup_end_lsn", &control.recovery.backup_end);
            check(
                "end_of_backup_record_required",
                &control.recovery.backup_end_required,
            );
            check("database_block_size", &control.block_len);
            check("blocks_per_segment", &control.blocks_per_file);
            check("wal_block_size", &control.wal_block_len);
            check("bytes_per_wal_segment", &control.wal_segment_size.bytes());
            check("data_page_checksum_version", &u32::from(control.data_checksums));
        }
    }

    #[test]
    fn settings_are_decoded_in_every_version() {
        for version in PgVersion::ALL {
            let control = ControlFile::decode(&golden(version).0).unwrap();
            let expected = StandbyLimits {
                max_connections: 37,
                max_worker_processes: 9,
                max_wal_senders: 5,
                max_prepared_transactions: 11,
                max_locks_per_transaction: 66,
            };
            assert_eq!(control.limits, expected, "{version}");
            assert_eq!(
                (control.wal_level, control.state),
                (WalLevel::Logical, DbState::InProduction)
            );
            assert!(control.wal_log_hints && control.track_commit_timestamp);
            assert_eq!(control.unlogged_lsn, Lsn(1000));
        }
    }

    #[test]
    fn short_long_and_zeroed_files_are_rejected() {
        let (file, _) = golden(PgVersion::V15);
        for len in [0, 8, 16, 292, CONTROL_FILE_LEN - 1] {
            let error = ControlFile::decode(&file[..len]).unwrap_err();
            assert!(error.to_string().contains("too short"), "{error}");
        }
        assert!(ControlFile::decode(&[&file[..], &[0]].concat()).is_err());
        let zeros = ControlFile::decode(&[0; CONTROL_FILE_LEN]).unwrap_err();
        assert!(zeros.to_string().contains("zeros"), "{zeros}");
    }

    #[test]
    fn an_unknown_version_is_named() {
        for (control, catalog) in [
            (1201, 201_909_212),
            (1800, 202_504_091),
            (1300, 202_406_171),
            (0x1405_0000, 0),
        ] {
            let head = [u32::to_le_bytes(control), u32::to_le_bytes(catalog)].concat();
            let error = ControlFile::decode(&patched(8, &head)).unwrap_err();
            assert!(matches!(error, PgError::UnknownVersion { .. }), "{error}");
            assert!(error.to_string().contains(&control.to_string()), "{error}");
        }
    }

    #[test]
    fn values_that_no_server_writes_are_refused() {
        // The offset of a field, and an invalid value for it.
        for (at, bytes) in [
            (16, &7_u32.to_le_bytes()[..]),
            (48, &[0; 4]),
            (52, &[0; 4]),
            (56, &[2]),
            (172, &[3]),
            (180, &(-1_i32).to_le_bytes()),
            (204, &[4]),
            (208, &[1]),
            (216, &[0; 4]),
            (216, &(1_u32 << 16).to_le_bytes()),
            (224, &3000_u32.to_le_bytes()),
            (228, &(1_u32 << 19).to_le_bytes()),
            (252, &[2]),
        ] {
            assert!(ControlFile::decode(&patched(at, bytes)).is_err(), "{at}");
        }
        assert!(ControlFile::decode(&patched(0, &[1])).is_ok());
    }

    #[test]
    fn recovery_bounds_are_read_from_the_right_offsets() {
        let bytes = [
            &0x1122_3344_5566_7788_u64.to_le_bytes()[..],
            &3_u64.to_le_bytes(),
            &5_u64.to_le_bytes(),
            &7_u64.to_le_bytes(),
            &[1],
        ]
        .concat();
        let expected = RecoveryBounds {
            min_lsn: Lsn(0x1122_3344_5566_7788),
            min_timeline: TimelineId::new(3),
            backup_start: Lsn(5),
            backup_end: Lsn(7),
            backup_end_required: true,
        };
        assert_eq!(
            ControlFile::decode(&patched(136, &bytes)).unwrap().recovery,
            expected
        );
    }

    proptest! {
        #[test]
        fn any_flipped_bit_before_the_checksum_is_found(at in 0..CRC_OFFSET + 4, bit in 0_u8..8) {
            let (mut file, _) = golden(PgVersion::V15);
            file[at] ^= 1 << bit;
            prop_assert!(ControlFile::decode(&file).is_err());
        }

        #[test]
        fn any_bytes_are_read_without_panic(at in 0..CRC_OFFSET, bytes in proptest::collection::vec(any::<u8>(), 0..8)) {
            let at = at.min(CRC_OFFSET - bytes.len());
            let _ = ControlFile::decode(&patched(at, &bytes));
        }
    }
}
