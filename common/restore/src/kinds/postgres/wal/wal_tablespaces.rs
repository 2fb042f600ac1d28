//! Tablespaces that the WAL of a restored cluster makes: a server that replays it makes them where its origin has them, which
//! on the origin's host is the origin's own directory.

use crate::{
    AllowedTargets, RestoreError, Result,
    error::postgres::PostgresError,
    kinds::postgres::{
        Plan, Request,
        files::{self, Owner, failed},
        locked_data_dir,
        plan::{confine, inspect},
    },
    target_dir,
};
use holdfast_postgres::{MadeTablespace, Segment, SegmentSize, WalSurvey};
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

/// Read at a time.
const READ: usize = 1 << 20;

/// The segments among these names that a server reads, in its order: of each number that of the newest timeline.
pub(super) fn replayed(names: impl IntoIterator<Item = String>, size: SegmentSize) -> Vec<Segment> {
    let mut newest = BTreeMap::new();
    for segment in names
        .into_iter()
        .filter_map(|name| Segment::parse(&name, size).ok())
    {
        let known = newest.entry(segment.number()).or_insert(segment);
        *known = segment.max(*known);
    }
    newest.into_values().collect()
}

/// Reads a segment as far as it has WAL.
pub(super) fn look_through(survey: &mut WalSurvey, segment: Segment, file: io::Result<File>) -> Result<()> {
    survey.begin(segment);
    let read = file.and_then(|file| {
        let mut file = BufReader::with_capacity(READ, file);
        while !survey.is_at_end() && !file.fill_buf()?.is_empty() {
            let len = survey.write(file.buffer())?;
            file.consume(len);
        }
        Ok(())
    });
    read.map_err(|source| RestoreError::Io {
        doing: "read",
        what: segment.to_string(),
        source,
    })
}

/// Those that lie outside of the data directory, or whose place cannot be read.
pub(crate) fn outside(survey: &WalSurvey) -> impl Iterator<Item = &MadeTablespace> {
    survey
        .tablespaces()
        .iter()
        .filter(|made| made.location.as_ref().is_none_or(|location| !location.is_empty()))
}

/// The locations of tablespaces that are younger than the backup.
pub(crate) struct YoungTablespaces<'y> {
    /// With each, whether the cluster that is replaced has its files there.
    locations: Vec<(PathBuf, bool)>,
    allowed: Option<&'y AllowedTargets>,
}

impl<'y> YoungTablespaces<'y> {
    /// Refuses WAL that makes a tablespace where something lies that is not this cluster's, or where none may be.
    pub(crate) fn check(plan: &Plan, survey: &WalSurvey, request: &'y Request) -> Result<Self> {
        let allowed = request.allowed.as_ref();
        let path_of = |made: &MadeTablespace| Some(PathBuf::from(OsStr::from_bytes(made.location.as_ref()?)));
        let data = target_dir::look(&plan.dir, allowed)?;
        // A tablespace that was dropped and made again has another number at the same location.
        let linked: Vec<PathBuf> = outside(survey)
            .filter_map(|made| inspect::link(data.as_ref()?.as_fd(), made.oid))
            .collect();
        let mut locations = Vec::new();
        for made in outside(survey).filter(|_| request.guards_tablespaces) {
            let oid = made.oid;
            let taken = |place: &Path| PostgresError::MakesTablespace {
                oid,
                place: place.display().to_string(),
                dir: plan.dir.display().to_string(),
            };
            let place = path_of(made).filter(|place| place.is_absolute());
            let place = place.ok_or_else(|| taken(Path::new("an unreadable location")))?;
            if let Some(allowed) = allowed {
                confine::place(
                    allowed,
                    &format!("tablespace {oid}, which is created during WAL replay,"),
                    &place,
                )?;
            }
            // Made while the backup began: it is in both, and replayed over what was restored.
            if plan
                .tablespaces
                .iter()
                .any(|target| target.dir == place && !target.moved)
            {
                continue;
            }
            let is_ours = linked.contains(&place);
            let is_free = plan.tablespaces.iter().all(|target| target.dir != place)
                && target_dir::look(&place, allowed)?
                    .is_none_or(|dir| files::is_empty_but(dir.as_fd(), b"").unwrap_or(false));
            if !is_ours && !is_free {
                return Err(taken(&place).into());
            }
            locations.push((place, is_ours));
        }
        Ok(Self { locations, allowed })
    }

    /// Removes what the replaced cluster has there, in the directory of its version: replay makes all of it anew.
    pub(crate) fn clear(&self, version_dir: &str) -> Result<()> {
        for (place, _) in self.locations.iter().filter(|(_, is_ours)| *is_ours) {
            let dir = locked_data_dir::make(place, self.allowed)?;
            // By the handle, whatever becomes of the path. No link below it is followed.
            match fs::remove_dir_all(format!("/proc/self/fd/{}/{version_dir}", dir.as_raw_fd())) {
                Err(source) if source.kind() != io::ErrorKind::NotFound => {
                    return Err(RestoreError::Io {
                        doing: "empty",
                        what: place.display().to_string(),
                        source,
                    });
                }
                _ => rustix::fs::fsync(&dir).map_err(failed("sync", place.as_os_str().as_bytes()))?,
            }
        }
        Ok(())
    }

    /// Makes the directories, which servers expect to find.
    pub(crate) fn make(&self, owner: Owner) -> Result<()> {
        for (place, _) in &self.locations {
            let dir = locked_data_dir::make(place, self.allowed)?;
            let given = owner
                .give(dir.as_fd(), owner.dir_mode())
                .and_then(|()| rustix::fs::fsync(&dir));
            given.map_err(failed("set the owner of", place.as_os_str().as_bytes()))?;
        }
        Ok(())
    }
}
