//! The store's directory on the server, as seen through one session: the marker, durable writes, reads and listings.

use super::{
    files::{Entry, RemoteFile, TemporaryPath, optional},
    session::{Failure, Outcome, Session},
};
use crate::{
    Area, Finished, Listed, MARKER, ObjectName, Space, StoreError,
    layout::{self, TMP, UPLOAD_PREFIX, is_foreign, is_layout_dir, marker_hint},
};
use bytes::Bytes;
use futures::{
    FutureExt as _,
    future::{join, try_join, try_join_all},
};
use holdfast_core::StoreId;
use openssh_sftp_client_lowlevel::{Extensions, SftpErrorKind};
use parking_lot::Mutex;
use std::{
    collections::HashSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// A temporary file that has not changed for this long belongs to an interrupted upload.
const UPLOAD_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Initial and maximum number of directories that are read concurrently. After the first ones, it is the number that
/// is expected to fill the page.
const CONCURRENT_DIRS_MIN: usize = 8;
const CONCURRENT_DIRS_MAX: usize = 128;
/// The flag of `statvfs@openssh.com` for a read-only file system.
const READ_ONLY: u64 = 1;
/// After a failed write, a file system counts as full if less than this is free in addition to the object's size.
const FULL_MARGIN: u64 = 1 << 20;

type Result<T> = std::result::Result<T, StoreError>;

#[derive(Debug, thiserror::Error)]
enum WriteError {
    /// The directory could not be confirmed to hold the expected store.
    #[error(transparent)]
    Marker(#[from] StoreError),
    #[error(transparent)]
    Request(#[from] Failure),
}

#[derive(Clone)]
pub(super) struct Directory {
    pub session: Arc<Session>,
    pub location: Arc<str>,
    pub root: Arc<Path>,
    /// Directories of the store whose existence has been made durable through this session.
    pub synced_dirs: Arc<Mutex<HashSet<String>>>,
}

impl Directory {
    /// Returns `None` if there is no marker.
    pub async fn read_marker(&self) -> Result<Option<StoreId>> {
        let text = self.read_small(MARKER, layout::MARKER_MAX as usize).await?;
        text.map(|text| layout::parse_marker(Path::new(&*self.location), &text[..]))
            .transpose()
    }

    /// Confirms that the directory still holds the store `id`. Otherwise its disk is probably not mounted, and a missing
    /// file implies nothing.
    pub async fn check_online(&self, id: StoreId) -> Result<()> {
        match self.read_marker().await? {
            Some(found) if found == id => Ok(()),
            Some(found) => Err(self.offline(format!("a different store ({found}) is at this location"))),
            None => Err(self.missing_marker(Some(id)).await),
        }
    }

    /// The error for a directory without a marker. `id` is the store that is expected there, if known.
    pub async fn missing_marker(&self, id: Option<StoreId>) -> StoreError {
        match (id, self.session.is_dir(&self.path(Area::Packs.dir())).await) {
            (Some(id), Ok(true)) => self.offline(format!("it has no {MARKER} ({})", marker_hint(id))),
            _ => self.offline(format!("it has no {MARKER}")),
        }
    }

    /// Reads the beginning of a small file in the store's root.
    pub async fn read_small(&self, name: &str, max: usize) -> Result<Option<Vec<u8>>> {
        let read = async { self.session.open(&self.path(name)).await?.read_start(max).await };
        optional(read.boxed().await).map_err(self.failed("reading", name))
    }

    /// Runs [`Self::read_small`], whose result is the inner one, together with [`Self::check_online`].
    pub async fn read_online(&self, id: StoreId, name: &str, max: usize) -> Result<Result<Option<Vec<u8>>>> {
        let read = async {
            let read = self.read_small(name, max).await;
            // Only a later check shows that the file is not missing because the disk was just unmounted.
            if !matches!(read, Ok(Some(_))) {
                self.check_online(id).await?;
            }
            Ok::<_, StoreError>(read)
        };
        Ok(try_join(read, self.check_online(id)).await?.0)
    }

    /// Checks that a store can be created here. Ignores the entries that an interrupted [`Self::create`] leaves.
    pub async fn check_creatable(&self) -> Result<()> {
        self.check_extensions()?;
        let parent = self.root.parent().filter(|parent| *parent != Path::new(""));
        let exists = self.session.is_dir(parent.unwrap_or(&self.root));
        let (exists, entries) = join(exists, self.entries("")).await;
        if !exists.map_err(self.failed("looking up", "the parent directory"))? {
            return Err(self.unusable(
                "its parent directory does not exist; a path below the home directory starts with /~/".into(),
            ));
        }
        for entry in entries? {
            let is_ours = entry.is_dir && (entry.name == TMP || is_layout_dir(&entry.name));
            let is_leftover =
                |entry: &Entry| entry.name.starts_with(UPLOAD_PREFIX) || is_foreign(entry.name.as_ref());
            let is_ignored = is_foreign(entry.name.as_ref())
                || (is_ours && self.entries(&entry.name).await?.iter().all(is_leftover));
            if !is_ignored {
                return Err(self.unusable(format!(
                    "it already contains {:?}; a new store needs an empty directory",
                    entry.name
                )));
            }
        }
        Ok(())
    }

    /// Creates the store's directories and, as the last step, its marker.
    pub async fn create(&self, id: StoreId) -> Result<()> {
        let created = async {
            let mut changed = vec![self.root.to_path_buf()];
            if !self.session.is_dir(&self.root).await? {
                self.session.ensure_dir(&self.root).await?;
                changed.push(self.root.parent().unwrap_or(&self.root).to_path_buf());
            }
            let mut creations = vec![self.ensure_dir(TMP)];
            for area in Area::ALL {
                creations.push(self.ensure_dir(area.dir()));
            }
            try_join_all(creations).await?;
            self.session.sync_dirs(&changed).await
        };
        created
            .boxed()
            .await
            .map_err(self.failed("creating", "the store's directories"))?;
        self.write(None, MARKER, &layout::marker_text(id).into(), false)
            .await
            .map(drop)
    }

    fn check_extensions(&self) -> Result<()> {
        if self
            .session
            .extensions
            .contains(Extensions::FSYNC | Extensions::POSIX_RENAME)
        {
            return Ok(());
        }
        Err(self.unusable(
            "the server cannot write durably, because it lacks the SFTP extension fsync@openssh.com or \
             posix-rename@openssh.com; use OpenSSH 6.5 or later"
                .into(),
        ))
    }

    /// Durably writes the file `name`. An existing file is kept unless `replaces` is set. `id` is the store that the
    /// directory must hold, unless it is being created.
    pub async fn write(
        &self,
        id: Option<StoreId>,
        name: &str,
        body: &Bytes,
        replaces: bool,
    ) -> Result<Finished> {
        self.check_extensions()?;
        let mut temporary = TemporaryPath {
            session: &self.session,
            path: self.path(&format!("{TMP}/{UPLOAD_PREFIX}{}", StoreId::generate())),
            is_gone: false,
        };
        let outcome = self
            .write_through(id, &temporary.path, name, body, replaces)
            .boxed()
            .await;
        let error = match outcome {
            Ok(finished) => {
                temporary.is_gone = true;
                return Ok(finished);
            }
            Err(error) => error,
        };
        // A directory may have been removed.
        self.synced_dirs.lock().clear();
        // SFTP version 3 has no status for a full disk.
        let is_full = matches!(
            error,
            WriteError::Request(Failure::Refused(SftpErrorKind::Failure, _))
        ) && self
            .space()
            .await
            .is_ok_and(|space| space.free < body.len() as u64 + FULL_MARGIN);
        temporary.is_gone = optional(self.session.remove(&temporary.path).await).is_ok();
        let failure = match error {
            WriteError::Marker(error) => return Err(error),
            WriteError::Request(failure) => failure,
        };
        let path = PathBuf::from(&*self.location);
        Err(match failure {
            _ if is_full => StoreError::NoSpace {
                doing: "writing an object",
                path,
            },
            Failure::Refused(..) => StoreError::NotWritable {
                path,
                reason: format!("writing {name} failed: {failure}; check the user's permissions and quota"),
            },
            Failure::Broken(_) => self.failed("writing", name)(failure),
        })
    }

    /// Fills the temporary file while the marker is read. Nothing else is changed before the marker is confirmed.
    async fn write_through(
        &self,
        id: Option<StoreId>,
        temporary: &Path,
        name: &str,
        body: &Bytes,
        replaces: bool,
    ) -> std::result::Result<Finished, WriteError> {
        let session = &self.session;
        let path = self.path(name);
        let new_dirs = self.unsynced_dirs_above(name);
        let prepare = async {
            self.check_expected(id).await?;
            for dir in &new_dirs {
                self.ensure_dir(dir).await?;
            }
            Ok::<_, WriteError>(())
        };
        let upload = async {
            let is_needed = replaces || session.file_len(&path).await?.is_none();
            if is_needed {
                let file = self.create_temporary(id, temporary).await?;
                file.write_durably(body).await?;
            }
            Ok::<_, WriteError>(is_needed)
        };
        let ((), is_uploaded) = try_join(prepare, upload).await?;
        let mut finished = Finished::AlreadyThere;
        if is_uploaded {
            match session.rename(temporary, &path, replaces).await {
                Ok(()) => finished = Finished::Created,
                // A concurrent upload created the file first.
                Err(Failure::Refused(..)) if !replaces && session.file_len(&path).await?.is_some() => {
                    session.remove(temporary).await?;
                }
                Err(failure) => return Err(failure.into()),
            }
        }
        // Sync even if the file and its directories existed: an earlier upload may have been interrupted before its sync.
        let mut changed = vec![self.path(parent_of(name))];
        changed.extend(new_dirs.iter().map(|dir| self.path(parent_of(dir))));
        session.sync_dirs(&changed).await?;
        self.synced_dirs.lock().extend(new_dirs);
        Ok(finished)
    }

    /// Creates a temporary file, and its directory if a copy of the store has omitted that.
    async fn create_temporary(
        &self,
        id: Option<StoreId>,
        path: &Path,
    ) -> std::result::Result<RemoteFile, WriteError> {
        match self.session.create(path).await {
            Err(Failure::Refused(..)) => {}
            file => return Ok(file?),
        }
        self.check_expected(id).await?;
        self.ensure_dir(TMP).await?;
        Ok(self.session.create(path).await?)
    }

    async fn check_expected(&self, id: Option<StoreId>) -> Result<()> {
        match id {
            Some(id) => self.check_online(id).await,
            None => Ok(()),
        }
    }

    async fn ensure_dir(&self, dir: &str) -> Outcome<()> {
        self.session.ensure_dir(&self.path(dir)).await
    }

    /// The directories in the path `name` that are not known to exist durably, outermost first.
    fn unsynced_dirs_above(&self, name: &str) -> Vec<String> {
        let synced = self.synced_dirs.lock();
        name.match_indices('/')
            .map(|(end, _)| name[..end].to_owned())
            .filter(|dir| !synced.contains(dir))
            .collect()
    }

    /// Durably deletes a file. Deleting a missing file succeeds.
    pub async fn delete(&self, name: &str, parent: &str) -> Result<()> {
        self.check_extensions()?;
        let deleted = async {
            optional(self.session.remove(&self.path(name)).await)?;
            optional(self.session.sync_dir(&self.path(parent)).await).map(drop)
        };
        deleted.await.map_err(self.failed("deleting", name))
    }

    /// Removes the temporary files of interrupted uploads. If the clocks differ so much that a running upload loses its
    /// file, that upload fails and is repeated.
    pub async fn remove_stale_uploads(&self, id: StoreId) -> Result<()> {
        let (online, entries) = join(self.check_online(id), self.entries(TMP)).await;
        online?;
        let now = holdfast_core::unix_millis(holdfast_core::now()) / 1000;
        for entry in entries? {
            let is_stale = |modified| u64::from(modified) + UPLOAD_AGE_MAX.as_secs() < now;
            if entry.name.starts_with(UPLOAD_PREFIX) && entry.modified.is_some_and(is_stale) {
                let name = format!("{TMP}/{}", entry.name);
                optional(self.session.remove(&self.path(&name)).await)
                    .map_err(self.failed("deleting", &name))?;
            }
        }
        Ok(())
    }

    pub async fn head(&self, id: StoreId, name: &ObjectName) -> Result<Option<u64>> {
        match self.session.file_len(&self.path(name.as_str())).await {
            Ok(None) => self.check_online(id).await.map(|()| None),
            Ok(len) => Ok(len),
            Err(failure) => Err(self.read_error(id, name, failure).await),
        }
    }

    /// Reads the range that `select` chooses, given the object's length, as an offset and a length.
    pub async fn read(
        &self,
        id: StoreId,
        name: &ObjectName,
        select: impl Fn(u64) -> Result<(u64, usize)>,
    ) -> Result<Bytes> {
        let path = self.path(name.as_str());
        let (found, file) = join(self.session.file_len(&path), self.session.open(&path)).await;
        let Ok(Some(object_len)) = found else {
            // The marker needs a handle too.
            drop(file);
            if let Err(failure) = found {
                return Err(self.read_error(id, name, failure).await);
            }
            self.check_online(id).await?;
            return Err(StoreError::NotFound(name.clone()));
        };
        let (offset, len) = select(object_len)?;
        let read = async move { file?.read(offset, len).await }.await;
        match read {
            Ok(body) if body.len() == len => Ok(body.into()),
            Ok(body) => Err(StoreError::Short {
                name: name.clone(),
                offset,
                len: len as u64,
                has: offset + body.len() as u64,
            }),
            Err(failure) => Err(self.read_error(id, name, failure).await),
        }
    }

    /// Distinguishes a missing or unreadable object from an outage.
    async fn read_error(&self, id: StoreId, name: &ObjectName, failure: Failure) -> StoreError {
        if let Failure::Broken(_) = failure {
            return self.failed("reading", name.as_str())(failure);
        }
        match self.check_online(id).await {
            Err(error) => error,
            Ok(()) if failure.is_missing() => StoreError::NotFound(name.clone()),
            Ok(()) => StoreError::Unreadable {
                name: name.clone(),
                reason: failure.to_string(),
                is_archived: false,
            },
        }
    }

    /// Lists the objects that follow `after`. Stops at the end of a directory once `limit` is reached.
    pub async fn list(&self, area: Area, after: Option<&ObjectName>, limit: usize) -> Result<Vec<Listed>> {
        let mut dirs = vec![area.dir().to_owned()];
        if area.is_nested() {
            let first = after.map_or("", ObjectName::parent);
            let all = self.entries(area.dir()).await?.into_iter();
            dirs = all
                .map(|entry| format!("{}/{}", area.dir(), entry.name))
                .filter(|dir| dir.as_str() >= first && is_layout_dir(dir))
                .collect();
        }
        let mut listed = Vec::new();
        let (mut concurrency, dir_count) = (CONCURRENT_DIRS_MIN, dirs.len());
        while listed.len() < limit && !dirs.is_empty() {
            let mut listings = Vec::new();
            for dir in dirs.drain(..concurrency.min(dirs.len())) {
                listings.push(self.objects_in(dir));
            }
            for objects in try_join_all(listings).await? {
                listed.extend(objects.into_iter().filter(|object| Some(&object.name) > after));
            }
            let per_dir = listed.len().div_ceil(dir_count - dirs.len()).max(1);
            let needed = limit.saturating_sub(listed.len()) / per_dir;
            concurrency = needed.clamp(CONCURRENT_DIRS_MIN, CONCURRENT_DIRS_MAX);
        }
        Ok(listed)
    }

    async fn objects_in(&self, dir: String) -> Result<Vec<Listed>> {
        let object = |entry: Entry| {
            Some(Listed {
                name: ObjectName::parse(&format!("{dir}/{}", entry.name))?,
                len: entry.file_len?,
                is_archived: false,
            })
        };
        Ok(self.entries(&dir).await?.into_iter().filter_map(object).collect())
    }

    pub async fn strays(&self, limit: usize) -> Result<Vec<String>> {
        let (mut strays, mut dirs) = (Vec::new(), vec![String::new()]);
        while strays.len() < limit
            && let Some(dir) = dirs.pop()
        {
            for entry in self.entries(&dir).await? {
                let path = format!("{dir}{}", entry.name);
                if entry.is_dir && is_layout_dir(&path) {
                    dirs.push(path + "/");
                } else if layout::is_stray(&path, entry.is_dir) {
                    strays.push(path);
                }
            }
        }
        strays.sort();
        strays.truncate(limit);
        Ok(strays)
    }

    /// Reports unlimited space if the server cannot measure it.
    pub async fn space(&self) -> Result<Space> {
        let unlimited = Space {
            total: u64::MAX,
            free: u64::MAX,
        };
        if !self.session.extensions.contains(Extensions::STATVFS) {
            return Ok(unlimited);
        }
        let stat = match self.session.statvfs(&self.root).await {
            Ok(stat) if stat.flag & READ_ONLY != 0 => {
                return Err(StoreError::NotWritable {
                    path: PathBuf::from(&*self.location),
                    reason: "its file system is mounted read-only, possibly because of disk errors".into(),
                });
            }
            Ok(stat) if stat.blocks > 0 => stat,
            Ok(_) | Err(Failure::Refused(..)) => return Ok(unlimited),
            Err(failure) => return Err(self.failed("checking", "the free space")(failure)),
        };
        Ok(Space {
            total: stat.blocks.saturating_mul(stat.frsize),
            free: stat.bavail.min(stat.blocks).saturating_mul(stat.frsize),
        })
    }

    pub async fn entries(&self, dir: &str) -> Result<Vec<Entry>> {
        let subject = if dir.is_empty() {
            "the store's directory"
        } else {
            dir
        };
        let entries = self.session.entries(&self.path(dir)).boxed().await;
        entries.map_err(self.failed("listing", subject))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    pub fn failed(&self, action: &str, subject: &str) -> impl FnOnce(Failure) -> StoreError {
        move |failure| StoreError::Remote {
            location: self.location.to_string(),
            reason: match failure {
                Failure::Broken(reason) => reason,
                refusal => format!("{action} {subject} failed: {refusal}"),
            },
        }
    }

    fn offline(&self, reason: String) -> StoreError {
        let path = PathBuf::from(&*self.location);
        StoreError::Offline { path, reason }
    }

    pub fn unusable(&self, reason: String) -> StoreError {
        let path = PathBuf::from(&*self.location);
        StoreError::Conflict { path, reason }
    }
}

/// The directory of a path that is relative to the store.
fn parent_of(name: &str) -> &str {
    name.rsplit_once('/').map_or("", |(parent, _)| parent)
}
