//! Checks and prepares the locations of tablespaces that are created during WAL replay.
//!
//! The restored server creates such a tablespace at the path that the original server used. On the original host, that
//! is the original server's own directory.

use crate::restore::{
    Plan, Request,
    error::PostgresError,
    files::{self, Owner, failed},
    locked_data_dir,
    plan::{confine, inspect},
};
use holdfast_postgres::{MadeTablespace, Segment, SegmentSize, WalSurvey};
use holdfast_restore::{AllowedTargets, RestoreError, Result, target_dir};
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Write as _},
    os::{
        fd::{AsFd as _, AsRawFd as _},
        unix::ffi::OsStrExt as _,
    },
    path::{Path, PathBuf},
};

/// Size of the read buffer, in bytes.
const READ_BUFFER_LEN: usize = 1 << 20;

/// Selects the segments that a server would replay, in replay order. For each segment number, the newest timeline wins.
pub(super) fn segments_to_replay(names: impl IntoIterator<Item = String>, size: SegmentSize) -> Vec<Segment> {
    let mut newest = BTreeMap::new();
    for segment in names
        .into_iter()
        .filter_map(|name| Segment::parse(&name, size).ok())
    {
        let best = newest.entry(segment.number()).or_insert(segment);
        *best = segment.max(*best);
    }
    newest.into_values().collect()
}

/// Feeds a segment file to `survey` until the valid WAL in it ends.
pub(crate) fn survey_segment(survey: &mut WalSurvey, segment: Segment, file: io::Result<File>) -> Result<()> {
    survey.begin(segment);
    let read = file.and_then(|file| {
        let mut file = BufReader::with_capacity(READ_BUFFER_LEN, file);
        while !survey.is_at_end() && !file.fill_buf()?.is_empty() {
            let len = survey.write(file.buffer())?;
            file.consume(len);
        }
        Ok(())
    });
    read.map_err(|source| RestoreError::io("read", segment.to_string(), source))
}

/// The tablespaces in the survey that are outside the data directory, or whose location is unreadable.
pub(crate) fn external_tablespaces(survey: &WalSurvey) -> impl Iterator<Item = &MadeTablespace> {
    survey.tablespaces().iter().filter(|tablespace| {
        tablespace
            .location
            .as_ref()
            .is_none_or(|location| !location.is_empty())
    })
}

/// The locations of tablespaces that were created after the backup began.
pub(crate) struct WalTablespaces<'y> {
    /// Each location, and whether it holds files of the cluster that is being replaced.
    locations: Vec<(PathBuf, bool)>,
    allowed: Option<&'y AllowedTargets>,
}

impl<'y> WalTablespaces<'y> {
    /// Refuses WAL that creates a tablespace in a directory that holds unrelated files or is not an allowed target.
    pub fn check(plan: &Plan, survey: &WalSurvey, request: &'y Request) -> Result<Self> {
        let allowed = request.allowed.as_ref();
        let path_of =
            |created: &MadeTablespace| Some(PathBuf::from(OsStr::from_bytes(created.location.as_ref()?)));
        let data = target_dir::open_existing(&plan.dir, allowed)?;
        // The locations to which the replaced cluster links. They are compared by path, because a tablespace that was
        // dropped and recreated has a different OID at the same location.
        let linked: Vec<PathBuf> = external_tablespaces(survey)
            .filter_map(|created| inspect::tablespace_link(data.as_ref()?.as_fd(), created.oid))
            .collect();
        let mut locations = Vec::new();
        for created in external_tablespaces(survey).filter(|_| request.guards_tablespaces) {
            let oid = created.oid;
            let conflict = |location: &Path| PostgresError::MakesTablespace {
                oid,
                place: location.display().to_string(),
                dir: plan.dir.display().to_string(),
            };
            let location = path_of(created).filter(|location| location.is_absolute());
            let location = location.ok_or_else(|| conflict(Path::new("an unreadable location")))?;
            if let Some(allowed) = allowed {
                confine::check_dir(
                    allowed,
                    &format!("tablespace {oid}, which is created during WAL replay,"),
                    &location,
                )?;
            }
            // A tablespace created at the start of the backup is in both the backup and the WAL. That is no conflict,
            // because replay runs over the restored files.
            if plan
                .tablespaces
                .iter()
                .any(|target| target.dir == location && !target.moved)
            {
                continue;
            }
            let is_replaced = linked.contains(&location);
            let is_free = plan.tablespaces.iter().all(|target| target.dir != location)
                && target_dir::open_existing(&location, allowed)?
                    .is_none_or(|dir| files::is_empty_except(dir.as_fd(), b"").unwrap_or(false));
            if !is_replaced && !is_free {
                return Err(conflict(&location).into());
            }
            locations.push((location, is_replaced));
        }
        Ok(Self { locations, allowed })
    }

    /// Removes the replaced cluster's `version_dir` from each location. Replay recreates its contents.
    pub fn clear(&self, version_dir: &str) -> Result<()> {
        for (location, _) in self.locations.iter().filter(|(_, is_replaced)| *is_replaced) {
            let dir = locked_data_dir::open_or_create(location, self.allowed)?;
            // Go through the open handle, in case the path is swapped. Symlinks below it are not followed.
            match fs::remove_dir_all(format!("/proc/self/fd/{}/{version_dir}", dir.as_raw_fd())) {
                Err(source) if source.kind() != io::ErrorKind::NotFound => {
                    return Err(RestoreError::io("empty", location.display().to_string(), source));
                }
                _ => rustix::fs::fsync(&dir).map_err(failed("sync", location.as_os_str().as_bytes()))?,
            }
        }
        Ok(())
    }

    /// Creates the directories, which the server expects to exist.
    pub(crate) fn create_dirs(&self, owner: Owner) -> Result<()> {
        for (location, _) in &self.locations {
            let dir = locked_data_dir::open_or_create(location, self.allowed)?;
            let result = owner
                .apply_to(dir.as_fd(), owner.dir_mode())
                .and_then(|()| rustix::fs::fsync(&dir));
            result.map_err(failed("set the owner of", location.as_os_str().as_bytes()))?;
        }
        Ok(())
    }
}
