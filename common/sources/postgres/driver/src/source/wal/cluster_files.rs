//! Opens and validates the files in a running server's `pg_wal`, for archiving.
//!
//! The *client* is the `wal push` command that the server runs. It specifies the data directory, which the agent checks
//! against `agent.toml`.

use holdfast_core::{ErrorKind, Result, fault};
use holdfast_engine::{
    journal::{Encoding, FileMetadata, PageFile},
    selection::{open_allowed, open_beneath},
};
use holdfast_postgres::{
    CONTROL_FILE_LEN, Cluster, ControlFile, DbState, Lsn, MinimalWalScan, PAGE_LEN, PgError, Segment,
    SegmentSize, TimelineHistory, TimelineId, WAL_HEADER_LEN, WalFile, WalHeader, is_unfinished,
};
use rustix::fs::{AtFlags, OFlags};
use std::{
    collections::BTreeSet,
    fs::File,
    io::Read as _,
    os::{
        fd::OwnedFd,
        unix::{ffi::OsStrExt as _, fs::FileExt as _},
    },
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

pub(super) const CONTROL_PATH: &str = "global/pg_control";
const STATUS_DIR: &str = "archive_status";
const READY_SUFFIX: &str = ".ready";
/// Maximum number of attempts to read a control file whose checksum does not match.
const CONTROL_READ_ATTEMPTS: usize = 20;
/// The pause between those attempts.
const CONTROL_READ_PAUSE: Duration = Duration::from_millis(20);

/// Maximum number of bytes read from `postmaster.pid`.
const PID_FILE_MAX: u64 = 8192;
/// Maximum number of segments from before a promotion that are looked up in the journal. The newest ones are chosen.
const INHERITED_MAX: usize = 65_536;

/// The contents of `postmaster.pid`, or the default if there is no such file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::source) struct Postmaster {
    pid: u32,
    started_at: u64,
    pub is_stopping: bool,
}

impl Postmaster {
    /// Whether the server has neither stopped nor begun to shut down.
    pub fn is_serving(&self) -> bool {
        self.pid != 0 && !self.is_stopping
    }

    /// Whether the process exists. The caller must have the server's user and PID namespace.
    pub fn is_alive(&self) -> bool {
        let pid = i32::try_from(self.pid)
            .ok()
            .and_then(rustix::process::Pid::from_raw);
        pid.is_some_and(|pid| rustix::process::test_kill_process(pid).is_ok())
    }
}

/// A summary of the files that a server has marked as ready for archiving.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ReadySummary {
    pub files: u64,
    /// Their size, assuming that all are segments.
    pub bytes: u64,
    /// How long the oldest file has waited.
    pub age: Duration,
}

/// The data directory that a client specified, and its WAL directory.
pub(super) struct ClusterFiles {
    pub cluster: Cluster,
    pub segment_size: SegmentSize,
    /// The data directory as the client specified it, and the client's UID.
    pub data_dir_and_uid: (PathBuf, u32),
    /// The server process that runs on the directory.
    pub postmaster: Postmaster,
    /// The timeline that the server writes; `None` while it is in recovery.
    written_timeline: Option<TimelineId>,
    wal: OwnedFd,
    wal_path: PathBuf,
    /// The user who must own the files, so that a caller cannot use the agent to read other users' files. `None` for
    /// root.
    owner: Option<u32>,
}

/// An open, validated file that can be archived.
pub(super) struct Candidate {
    pub name: WalFile,
    pub file: File,
    pub len: u64,
    stamp: Stamp,
}

/// Distinguishes a file from a later one with the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    inode: u64,
    len: i64,
    mtime: (i64, u64),
}

impl Candidate {
    /// The stamp that the file had when it was opened.
    pub fn stamp(&self) -> Stamp {
        self.stamp
    }

    /// Opens a file without validating it.
    #[cfg(test)]
    pub fn of(name: WalFile, path: &Path) -> Self {
        let file = File::open(path).unwrap();
        let stat = rustix::fs::fstat(&file).unwrap();
        Self {
            name,
            file,
            len: stat.st_size.cast_unsigned(),
            stamp: stamp(&stat),
        }
    }

    /// Whether the file is unchanged since it was opened.
    pub fn is_unchanged(&self) -> bool {
        rustix::fs::fstat(&self.file).is_ok_and(|stat| stamp(&stat) == self.stamp)
    }
}

impl PageFile for Candidate {
    fn name(&self) -> String {
        self.name.to_string()
    }

    fn size(&self) -> u64 {
        self.len
    }

    fn read_piece(&self, offset: u64, len: usize, out: &mut Vec<u8>) -> std::io::Result<Encoding> {
        Encoding::read_plain(&self.file, offset, len, out)
    }

    fn about(&self) -> Result<FileMetadata> {
        if !self.is_unchanged() {
            let message = format!(
                "{} changed while it was being read; the server will retry",
                self.name
            );
            return Err(fault::server(ErrorKind::Unavailable, "archive WAL", message));
        }
        FileMetadata::of(&self.file, &self.name.to_string())
    }
}

fn stamp(stat: &rustix::fs::Stat) -> Stamp {
    Stamp {
        inode: stat.st_ino,
        len: stat.st_size,
        mtime: (stat.st_mtime, stat.st_mtime_nsec),
    }
}

impl ClusterFiles {
    /// Opens the directories of a cluster on behalf of the user `uid`.
    pub fn open(data: &Path, uid: u32, allow: &[PathBuf]) -> Result<Self> {
        let data_dir_and_uid = (data.to_owned(), uid);
        let (data_dir, data_path) = open_allowed(data, allow)?;
        let control = read_control_file(&data_dir, &data_path)?;
        let (wal, wal_path) = open_allowed(&data_path.join("pg_wal"), allow)?;
        Ok(Self {
            cluster: Cluster {
                system_id: control.system_id,
                version: control.version,
            },
            segment_size: control.wal_segment_size,
            data_dir_and_uid,
            postmaster: read_postmaster(&data_dir).unwrap_or_default(),
            // Until the first checkpoint after a promotion, the control file names the previous timeline. `min_lsn` is
            // not zero during that time.
            written_timeline: (control.state == DbState::InProduction && control.recovery.min_lsn.is_zero())
                .then_some(control.checkpoint.timeline),
            wal,
            wal_path,
            owner: (uid != 0).then_some(uid),
        })
    }

    /// Parses the path that the server pushed. It must name an archivable kind of file in `pg_wal`.
    pub fn name_of(&self, data: &Path, path: &Path) -> Result<WalFile> {
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        let name = WalFile::parse(name, self.segment_size)?;
        let dir = data.join(path.parent().unwrap_or(Path::new("")));
        let is_in_wal_dir = dir.canonicalize().is_ok_and(|dir| dir == self.wal_path);
        if !is_in_wal_dir {
            return Err(fault::invalid(format!(
                "{} is not in the server's WAL directory {}",
                path.display(),
                self.wal_path.display()
            )));
        }
        Ok(name)
    }

    /// Opens a file, and checks that its content matches its name and this cluster.
    pub fn open_candidate(&self, name: WalFile) -> Result<Candidate> {
        let text = name.to_string();
        let display_path = self.wal_path.join(&text);
        let (file, stat) = open_regular(&self.wal, &text, &display_path)?;
        if self.owner.is_some_and(|owner| owner != stat.st_uid) {
            return Err(fault::denied(format!(
                "{} is not owned by the requesting user",
                display_path.display()
            )));
        }
        let len = stat.st_size.cast_unsigned();
        if len > name.len_max() as u64 {
            return Err(PgError::TooLarge {
                what: "a file to archive",
                limit: name.len_max(),
            }
            .into());
        }
        let candidate = Candidate {
            name,
            file: File::from(file),
            len,
            stamp: stamp(&stat),
        };
        self.check_content(&candidate).map_err(|error| match error {
            error if error.io_error().is_some() => error,
            error => {
                let message = format!("{}: {error}", display_path.display());
                fault::server(error.kind, "archive WAL", message)
            }
        })?;
        Ok(candidate)
    }

    fn check_content(&self, candidate: &Candidate) -> Result<()> {
        let display_path = || self.wal_path.join(candidate.name.to_string());
        match candidate.name {
            WalFile::Segment(segment) | WalFile::Partial(segment) => {
                let mut head = [0; WAL_HEADER_LEN];
                let read = candidate
                    .file
                    .read_at(&mut head, 0)
                    .map_err(fault::io_at("read", &display_path()))?;
                let header = WalHeader::decode(head.get(..read).unwrap_or_default())?;
                Ok(header.check(segment, candidate.len, &self.cluster)?)
            }
            WalFile::History(timeline) => self.read_history(timeline, candidate).map(|_| ()),
            // A backup history file is only informational, and may be empty after a server crash. It is archived
            // unchecked.
            WalFile::Backup { .. } => Ok(()),
        }
    }

    fn read_history(&self, timeline: TimelineId, candidate: &Candidate) -> Result<TimelineHistory> {
        let display_path = self.wal_path.join(candidate.name.to_string());
        let mut bytes = vec![0; usize::try_from(candidate.len).unwrap_or(0)];
        candidate
            .file
            .read_exact_at(&mut bytes, 0)
            .map_err(fault::io_at("read", &display_path))?;
        Ok(TimelineHistory::parse(timeline, &bytes)?)
    }

    /// Returns the positions inside a segment at which its timeline ended, according to the server's history files. A
    /// server never removes its history files.
    pub fn switch_points_in(&self, segment: Segment) -> Result<BTreeSet<Lsn>> {
        let list_error = |error| fault::io_at("list", &self.wal_path)(error);
        let mut switch_points = BTreeSet::new();
        for entry in rustix::fs::Dir::read_from(&self.wal).map_err(list_error)? {
            let entry = entry.map_err(list_error)?;
            let name = entry.file_name().to_str().unwrap_or_default();
            let Ok(WalFile::History(timeline)) = WalFile::parse(name, self.segment_size) else {
                continue;
            };
            let history = match self.history_of(timeline) {
                Err(error) if error.kind == ErrorKind::Io => return Err(error),
                // Skip invalid history files.
                Err(_) => continue,
                Ok(history) => history,
            };
            let is_inside = |at: Lsn| segment.holds(at) && at > segment.start();
            let branches = history.branches().iter();
            let inside =
                branches.filter(|branch| branch.timeline == segment.timeline() && is_inside(branch.left_at));
            switch_points.extend(inside.map(|branch| branch.left_at));
        }
        Ok(switch_points)
    }

    /// The server's history of a timeline.
    pub fn history_of(&self, timeline: TimelineId) -> Result<TimelineHistory> {
        self.read_history(timeline, &self.open_candidate(WalFile::History(timeline))?)
    }

    /// Lists the segments of earlier timelines that the server has replayed to their end, oldest first.
    pub fn inherited_segments(&self, history: &TimelineHistory) -> Result<Vec<WalFile>> {
        let list_error = |error| fault::io_at("list", &self.wal_path)(error);
        let is_inherited = |segment: &Segment| {
            segment.timeline() < history.timeline()
                && segment
                    .end()
                    .is_some_and(|end| history.holds_until(segment.timeline(), end))
        };
        let mut found = BTreeSet::new();
        for entry in rustix::fs::Dir::read_from(&self.wal).map_err(list_error)? {
            let entry = entry.map_err(list_error)?;
            let name = entry.file_name().to_str().unwrap_or_default();
            found.extend(Segment::parse(name, self.segment_size).ok().filter(is_inherited));
            if found.len() > INHERITED_MAX {
                found.pop_first();
            }
        }
        Ok(found.into_iter().map(WalFile::Segment).collect())
    }

    /// Whether a file is a segment that the server may have received or fetched. Segments that it writes itself are
    /// always finished.
    pub fn may_be_unfinished(&self, name: WalFile) -> bool {
        matches!(name, WalFile::Segment(segment) if self.written_timeline != Some(segment.timeline()))
    }

    /// Whether a file is a received or fetched segment whose WAL ends early. A read error yields `false` here, and is
    /// reported when the file is archived.
    pub fn is_unfinished(&self, name: WalFile) -> bool {
        let WalFile::Segment(segment) = name else {
            return false;
        };
        let ends_early = |candidate: Candidate| {
            is_unfinished(segment, |page, offset| candidate.file.read_exact_at(page, offset)).unwrap_or(false)
        };
        self.may_be_unfinished(name) && self.open_candidate(name).is_ok_and(ends_early)
    }

    /// Whether `wal_level` becomes minimal in a segment. Only the first page is scanned unless `scan_all` is set.
    pub fn becomes_minimal(&self, segment: Segment, scan_all: bool) -> Result<bool> {
        let candidate = self.open_candidate(WalFile::Segment(segment))?;
        let display_path = self.wal_path.join(segment.to_string());
        let (mut scan, mut page) = (MinimalWalScan::default(), [0; PAGE_LEN]);
        for offset in (0..candidate.len).step_by(PAGE_LEN) {
            candidate
                .file
                .read_exact_at(&mut page, offset)
                .map_err(fault::io_at("read", &display_path))?;
            if !scan.page(&page, segment.start().0 + offset) || !scan_all {
                break;
            }
        }
        Ok(scan.is_found())
    }

    /// Counts the files that are ready for archiving, and finds the age of the oldest.
    pub fn ready_summary(&self) -> ReadySummary {
        let Ok(dir) = open_beneath(
            &self.wal,
            Path::new(STATUS_DIR),
            OFlags::RDONLY | OFlags::DIRECTORY,
        ) else {
            return ReadySummary::default();
        };
        let mut files = 0_u64;
        let entries = rustix::fs::Dir::read_from(&dir).into_iter().flatten().flatten();
        let ready = entries.filter(|entry| entry.file_name().to_bytes().ends_with(READY_SUFFIX.as_bytes()));
        // The lowest name is the oldest.
        let oldest = ready
            .inspect(|_| files += 1)
            .min_by(|one, other| one.file_name().cmp(other.file_name()));
        let age = oldest.and_then(|oldest| {
            let stat = rustix::fs::statat(&dir, oldest.file_name(), AtFlags::SYMLINK_NOFOLLOW).ok()?;
            let now = holdfast_core::now().duration_since(std::time::UNIX_EPOCH).ok()?;
            now.checked_sub(Duration::from_secs(stat.st_mtime.try_into().ok()?))
        });
        ReadySummary {
            files,
            bytes: files.saturating_mul(u64::from(self.segment_size.bytes())),
            age: age.unwrap_or_default(),
        }
    }

    /// Lists up to `limit` ready files other than `except`, in the server's archiving order: history files first.
    pub fn ready_files(&self, except: WalFile, limit: usize) -> Vec<WalFile> {
        let Ok(dir) = open_beneath(
            &self.wal,
            Path::new(STATUS_DIR),
            OFlags::RDONLY | OFlags::DIRECTORY,
        ) else {
            return Vec::new();
        };
        let Ok(entries) = rustix::fs::Dir::read_from(&dir) else {
            return Vec::new();
        };
        // Keep only the first names, because there can be very many after a long outage. The flag is false for history
        // files, so that they sort first.
        let mut first_names: BTreeSet<(bool, String)> = BTreeSet::new();
        for entry in entries.flatten() {
            let name = Path::new(std::ffi::OsStr::from_bytes(entry.file_name().to_bytes()));
            let Some(name) = name.to_str().and_then(|name| name.strip_suffix(READY_SUFFIX)) else {
                continue;
            };
            first_names.insert((!name.ends_with(".history"), name.to_owned()));
            if first_names.len() > limit + 1 {
                first_names.pop_last();
            }
        }
        let names = first_names
            .into_iter()
            .filter_map(|(_, name)| WalFile::parse(&name, self.segment_size).ok());
        // An unfinished segment is handled when the server pushes it.
        let names = names.filter(|name| *name != except && !self.is_unfinished(*name));
        names.take(limit).collect()
    }
}

pub(in crate::source) fn read_postmaster(data: &OwnedFd) -> Option<Postmaster> {
    let file = File::from(
        open_beneath(
            data,
            Path::new("postmaster.pid"),
            OFlags::RDONLY | OFlags::NONBLOCK,
        )
        .ok()?,
    );
    file.metadata().ok().filter(std::fs::Metadata::is_file)?;
    let mut bytes = Vec::new();
    file.take(PID_FILE_MAX).read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    // Line 1 is the process ID, line 3 the start time, and line 8 the status.
    Some(Postmaster {
        pid: lines.first()?.parse().ok()?,
        started_at: lines.get(2)?.parse().ok()?,
        is_stopping: lines.get(7) == Some(&"stopping"),
    })
}

/// Opens a regular file below `dir`. The owner could have put anything at this path, so it is opened without blocking.
pub(in crate::source) fn open_regular(
    dir: &OwnedFd,
    path: &str,
    display_path: &Path,
) -> Result<(OwnedFd, rustix::fs::Stat)> {
    let file = open_beneath(dir, Path::new(path), OFlags::RDONLY | OFlags::NONBLOCK)
        .map_err(fault::io_at("open", display_path))?;
    let stat = rustix::fs::fstat(&file).map_err(fault::io_at("inspect", display_path))?;
    if !rustix::fs::FileType::from_raw_mode(stat.st_mode).is_file() {
        return Err(fault::invalid(format!(
            "{} is not a regular file",
            display_path.display()
        )));
    }
    Ok((file, stat))
}

pub(in crate::source) fn read_control_file(data: &OwnedFd, display_path: &Path) -> Result<ControlFile> {
    let display_path = display_path.join(CONTROL_PATH);
    let mut attempts_left = CONTROL_READ_ATTEMPTS;
    loop {
        let (file, _) = open_regular(data, CONTROL_PATH, &display_path)?;
        let mut bytes = Vec::with_capacity(CONTROL_FILE_LEN + 1);
        File::from(file)
            .take(CONTROL_FILE_LEN as u64 + 1)
            .read_to_end(&mut bytes)
            .map_err(fault::io_at("read", &display_path))?;
        match ControlFile::decode(&bytes) {
            Ok(control) => return Ok(control),
            Err(PgError::ChecksumWrong { .. }) if attempts_left > 1 => {}
            Err(error) => return Err(error.into()),
        }
        attempts_left -= 1;
        thread::park_timeout(CONTROL_READ_PAUSE);
    }
}
