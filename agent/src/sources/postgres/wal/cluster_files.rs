//! Files of a running server's `pg_wal`, reached by what a client says and checked for what they are.

use crate::{
    error::{AgentError, Result},
    journal::{About, PageFile},
    selection::{open_allowed, open_beneath},
};
use holdfast_core::{ErrorKind, HasKind as _};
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

const CONTROL: &str = "global/pg_control";
const STATUS: &str = "archive_status";
const READY: &str = ".ready";
/// Times that the control file is read while it does not match its checksum.
const TRIES: usize = 20;
/// Between them.
const PAUSE: Duration = Duration::from_millis(20);

/// Longest `postmaster.pid` that is read.
const PID_FILE_MAX: u64 = 8192;
/// Most segments from before a promotion that are looked for in the journal: the newest.
const INHERITED_MAX: usize = 65_536;

/// What `postmaster.pid` says; the default where there is none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Postmaster {
    pid: u32,
    started_at: u64,
    pub is_stopping: bool,
}

/// The files that a server has ready for its archive.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Ready {
    pub files: u64,
    /// As if all were segments.
    pub bytes: u64,
    /// How long the first one has waited.
    pub age: Duration,
}

/// The data directory that a client named, and its WAL.
pub(super) struct ClusterFiles {
    /// The cluster.
    pub cluster: Cluster,
    /// Bytes of its segments.
    pub size: SegmentSize,
    /// Where the data directory is, as the client said, and whose client that was.
    pub place: (PathBuf, u32),
    /// The server that runs on it.
    pub postmaster: Postmaster,
    /// The timeline that the server writes; none while it is in recovery.
    written_timeline: Option<TimelineId>,
    wal: OwnedFd,
    wal_path: PathBuf,
    /// Files must belong to this user: nobody has the agent read what it may not read itself.
    owner: Option<u32>,
}

/// A file that may be kept.
pub(super) struct Candidate {
    /// What it is.
    pub name: WalFile,
    /// Open for reading.
    pub file: File,
    /// Bytes.
    pub len: u64,
    stamp: Stamp,
}

/// Tells a file from another one that came under its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    inode: u64,
    len: i64,
    changed: (i64, u64),
}

impl Candidate {
    /// What tells it from other files of its name.
    pub fn stamp(&self) -> Stamp {
        self.stamp
    }

    /// A file at a path, unchecked.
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

    /// Whether it is still as it was when it was opened.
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

    fn read_into(&self, out: &mut [u8], offset: u64) -> std::io::Result<()> {
        self.file.read_exact_at(out, offset)
    }

    fn about(&self) -> Result<About> {
        if !self.is_unchanged() {
            return Err(AgentError::Server {
                action: "archive WAL",
                message: format!(
                    "{} changed while it was being read; the server will retry",
                    self.name
                ),
                kind: ErrorKind::Unavailable,
            });
        }
        About::of(&self.file, &self.name.to_string())
    }
}

fn stamp(stat: &rustix::fs::Stat) -> Stamp {
    Stamp {
        inode: stat.st_ino,
        len: stat.st_size,
        changed: (stat.st_mtime, stat.st_mtime_nsec),
    }
}

impl ClusterFiles {
    /// Opens the directories of a cluster for a caller of that user.
    ///
    /// # Errors
    /// `NotAllowed` for directories that `agent.toml` does not allow; `Io`; what is wrong with the control file.
    pub fn open(data: &Path, uid: u32, allow: &[PathBuf]) -> Result<Self> {
        let place = (data.to_owned(), uid);
        let (data_dir, data) = open_allowed(data, allow)?;
        let control = control_file(&data_dir, &data)?;
        let (wal, wal_path) = open_allowed(&data.join("pg_wal"), allow)?;
        Ok(Self {
            cluster: Cluster {
                system_id: control.system_id,
                version: control.version,
            },
            size: control.wal_segment_size,
            place,
            postmaster: postmaster(&data_dir).unwrap_or_default(),
            // Until the first checkpoint after a promotion, the control file names the previous timeline.
            written_timeline: (control.state == DbState::InProduction && control.recovery.min_lsn.is_zero())
                .then_some(control.checkpoint.timeline),
            wal,
            wal_path,
            owner: (uid != 0).then_some(uid),
        })
    }

    /// The name of the file at a path that the server gave: one in `pg_wal`, and of a kind that servers archive.
    ///
    /// # Errors
    /// `Invalid` for anything else.
    pub fn name_of(&self, data: &Path, path: &Path) -> Result<WalFile> {
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        let name = WalFile::parse(name, self.size)?;
        let dir = data.join(path.parent().unwrap_or(Path::new("")));
        let is_ours = dir.canonicalize().is_ok_and(|dir| dir == self.wal_path);
        if !is_ours {
            return Err(AgentError::Invalid(format!(
                "{} is not in the server's WAL directory {}",
                path.display(),
                self.wal_path.display()
            )));
        }
        Ok(name)
    }

    /// Opens a file and looks whether it is what its name says, of this cluster.
    ///
    /// # Errors
    /// `Io`, `NotAllowed` for files of other users, and what is wrong with it.
    pub fn candidate(&self, name: WalFile) -> Result<Candidate> {
        let text = name.to_string();
        let shown = self.wal_path.join(&text);
        let file = open_beneath(&self.wal, Path::new(&text), OFlags::RDONLY | OFlags::NONBLOCK)
            .map_err(AgentError::io("open", &shown))?;
        let stat = rustix::fs::fstat(&file).map_err(AgentError::io("inspect", &shown))?;
        if !rustix::fs::FileType::from_raw_mode(stat.st_mode).is_file() {
            return Err(AgentError::Invalid(format!(
                "{} is not a regular file",
                shown.display()
            )));
        }
        if self.owner.is_some_and(|owner| owner != stat.st_uid) {
            return Err(AgentError::NotAllowed(format!(
                "{} is not owned by the requesting user",
                shown.display()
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
        self.check(&candidate).map_err(|error| match error {
            AgentError::Io { .. } => error,
            error => AgentError::Server {
                action: "archive WAL",
                message: format!("{}: {error}", shown.display()),
                kind: error.kind(),
            },
        })?;
        Ok(candidate)
    }

    fn check(&self, candidate: &Candidate) -> Result<()> {
        let shown = || self.wal_path.join(candidate.name.to_string());
        match candidate.name {
            WalFile::Segment(segment) | WalFile::Partial(segment) => {
                let mut head = [0; WAL_HEADER_LEN];
                let read = candidate
                    .file
                    .read_at(&mut head, 0)
                    .map_err(AgentError::io("read", &shown()))?;
                let header = WalHeader::decode(head.get(..read).unwrap_or_default())?;
                Ok(header.check(segment, candidate.len, &self.cluster)?)
            }
            WalFile::History(timeline) => self.history(timeline, candidate).map(|_| ()),
            // A note for people, which may be empty after a crash of the server: kept as it is.
            WalFile::Backup { .. } => Ok(()),
        }
    }

    fn history(&self, timeline: TimelineId, candidate: &Candidate) -> Result<TimelineHistory> {
        let shown = self.wal_path.join(candidate.name.to_string());
        let mut bytes = vec![0; usize::try_from(candidate.len).unwrap_or(0)];
        candidate
            .file
            .read_exact_at(&mut bytes, 0)
            .map_err(AgentError::io("read", &shown))?;
        Ok(TimelineHistory::parse(timeline, &bytes)?)
    }

    /// Where the timeline of a segment was left in the middle of it, by the histories that the server has. It keeps them all.
    ///
    /// # Errors
    /// When these cannot be read.
    pub fn left_in(&self, segment: Segment) -> Result<BTreeSet<Lsn>> {
        let failed = |error| AgentError::io("list", &self.wal_path)(error);
        let mut left = BTreeSet::new();
        for entry in rustix::fs::Dir::read_from(&self.wal).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let name = entry.file_name().to_str().unwrap_or_default();
            let Ok(WalFile::History(timeline)) = WalFile::parse(name, self.size) else {
                continue;
            };
            let history = match self.history_of(timeline) {
                Err(error) if error.kind() == ErrorKind::Io => return Err(error),
                // What is no history says nothing.
                Err(_) => continue,
                Ok(history) => history,
            };
            let is_here = |at: Lsn| segment.holds(at) && at > segment.start();
            let branches = history.branches().iter();
            let here =
                branches.filter(|branch| branch.timeline == segment.timeline() && is_here(branch.left_at));
            left.extend(here.map(|branch| branch.left_at));
        }
        Ok(left)
    }

    /// The server's history of a timeline.
    pub fn history_of(&self, timeline: TimelineId) -> Result<TimelineHistory> {
        self.history(timeline, &self.candidate(WalFile::History(timeline))?)
    }

    /// Segments of earlier timelines that the server has replayed to their end, oldest first.
    pub fn inherited(&self, history: &TimelineHistory) -> Result<Vec<WalFile>> {
        let failed = |error| AgentError::io("list", &self.wal_path)(error);
        let is_inherited = |segment: &Segment| {
            segment.timeline() < history.timeline()
                && segment
                    .end()
                    .is_some_and(|end| history.holds_until(segment.timeline(), end))
        };
        let mut found = BTreeSet::new();
        for entry in rustix::fs::Dir::read_from(&self.wal).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let name = entry.file_name().to_str().unwrap_or_default();
            found.extend(Segment::parse(name, self.size).ok().filter(is_inherited));
            if found.len() > INHERITED_MAX {
                found.pop_first();
            }
        }
        Ok(found.into_iter().map(WalFile::Segment).collect())
    }

    /// Whether a file is a segment that the server may have received or fetched. It finishes those that it writes itself.
    pub fn may_be_unfinished(&self, name: WalFile) -> bool {
        matches!(name, WalFile::Segment(segment) if self.written_timeline != Some(segment.timeline()))
    }

    /// Whether a file is such a segment and ends early. A failure to read it is reported when it is archived.
    pub fn is_unfinished(&self, name: WalFile) -> bool {
        let WalFile::Segment(segment) = name else {
            return false;
        };
        let ends_early = |candidate: Candidate| {
            is_unfinished(segment, |page, offset| candidate.file.read_exact_at(page, offset)).unwrap_or(false)
        };
        self.may_be_unfinished(name) && self.candidate(name).is_ok_and(ends_early)
    }

    /// Whether `wal_level` becomes minimal in a segment, or only on its first page.
    pub fn becomes_minimal(&self, segment: Segment, is_whole: bool) -> Result<bool> {
        let candidate = self.candidate(WalFile::Segment(segment))?;
        let shown = self.wal_path.join(segment.to_string());
        let (mut scan, mut page) = (MinimalWalScan::default(), [0; PAGE_LEN]);
        for offset in (0..candidate.len).step_by(PAGE_LEN) {
            candidate
                .file
                .read_exact_at(&mut page, offset)
                .map_err(AgentError::io("read", &shown))?;
            if !scan.page(&page, segment.start().0 + offset) || !is_whole {
                break;
            }
        }
        Ok(scan.is_found())
    }

    /// How many files the server has ready for its archive, and since when.
    pub fn ready_summary(&self) -> Ready {
        let Ok(dir) = open_beneath(&self.wal, Path::new(STATUS), OFlags::RDONLY | OFlags::DIRECTORY) else {
            return Ready::default();
        };
        let mut files = 0_u64;
        let entries = rustix::fs::Dir::read_from(&dir).into_iter().flatten().flatten();
        let ready = entries.filter(|entry| entry.file_name().to_bytes().ends_with(READY.as_bytes()));
        // Names rise with time.
        let first = ready
            .inspect(|_| files += 1)
            .min_by(|one, other| one.file_name().cmp(other.file_name()));
        let age = first.and_then(|first| {
            let stat = rustix::fs::statat(&dir, first.file_name(), AtFlags::SYMLINK_NOFOLLOW).ok()?;
            let now = holdfast_core::now().duration_since(std::time::UNIX_EPOCH).ok()?;
            now.checked_sub(Duration::from_secs(stat.st_mtime.try_into().ok()?))
        });
        Ready {
            files,
            bytes: files.saturating_mul(u64::from(self.size.bytes())),
            age: age.unwrap_or_default(),
        }
    }

    /// What the server has ready beside that file, in the order in which it archives: at most `most`, histories first.
    pub fn ready(&self, but: WalFile, most: usize) -> Vec<WalFile> {
        let Ok(dir) = open_beneath(&self.wal, Path::new(STATUS), OFlags::RDONLY | OFlags::DIRECTORY) else {
            return Vec::new();
        };
        let Ok(entries) = rustix::fs::Dir::read_from(&dir) else {
            return Vec::new();
        };
        // The first names only, whatever lies there: after a long outage these are very many.
        let mut first: BTreeSet<(bool, String)> = BTreeSet::new();
        for entry in entries.flatten() {
            let name = Path::new(std::ffi::OsStr::from_bytes(entry.file_name().to_bytes()));
            let Some(name) = name.to_str().and_then(|name| name.strip_suffix(READY)) else {
                continue;
            };
            first.insert((!name.ends_with(".history"), name.to_owned()));
            if first.len() > most + 1 {
                first.pop_last();
            }
        }
        let names = first
            .into_iter()
            .filter_map(|(_, name)| WalFile::parse(&name, self.size).ok());
        // An unfinished segment is judged when the server pushes it.
        let names = names.filter(|name| *name != but && !self.is_unfinished(*name));
        names.take(most).collect()
    }
}

fn postmaster(data: &OwnedFd) -> Option<Postmaster> {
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
    Some(Postmaster {
        pid: lines.first()?.parse().ok()?,
        started_at: lines.get(2)?.parse().ok()?,
        is_stopping: lines.get(7) == Some(&"stopping"),
    })
}

fn control_file(data: &OwnedFd, shown: &Path) -> Result<ControlFile> {
    let shown = shown.join(CONTROL);
    let mut tries = TRIES;
    loop {
        // It may be anything that its owner put there: neither is it waited for, nor read if it is no file.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK;
        let file = open_beneath(data, Path::new(CONTROL), flags).map_err(AgentError::io("open", &shown))?;
        let about = rustix::fs::fstat(&file).map_err(AgentError::io("inspect", &shown))?;
        if !rustix::fs::FileType::from_raw_mode(about.st_mode).is_file() {
            return Err(AgentError::Invalid(format!(
                "{} is not a regular file",
                shown.display()
            )));
        }
        let mut bytes = Vec::with_capacity(CONTROL_FILE_LEN + 1);
        File::from(file)
            .take(CONTROL_FILE_LEN as u64 + 1)
            .read_to_end(&mut bytes)
            .map_err(AgentError::io("read", &shown))?;
        match ControlFile::decode(&bytes) {
            Ok(control) => return Ok(control),
            Err(PgError::ChecksumWrong { .. }) if tries > 1 => {}
            Err(error) => return Err(error.into()),
        }
        tries -= 1;
        thread::park_timeout(PAUSE);
    }
}
